"""Tag filters: decoding, normalization and evaluation.

Quickwit turns each term `field:value` of a search into `Or[field! absent, field:value present]`,
and combines these pairs with arbitrarily nested `And` and `Or` nodes. It resolves negations before
sending the filter. A `terms` query can produce 65,536 pairs, so evaluation must not visit every
pair for every split.

As in Quickwit's PostgreSQL metastore, an empty `And` or `Or` matches every split.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from proxy.errors import InvalidArgument, JsonDeserializeError
from proxy.metastore.documents import StrictStruct

QUERY_STRUCT_NAME: Final = "quickwit_metastore::metastore::ListSplitsQuery"

# The deepest filter that Quickwit's JSON parser accepts.
_MAX_DEPTH: Final = 61
# Limits the time and memory of a translation. A conjunction of terms needs one group per term.
_MAX_GROUPS: Final = 100_000
_MAX_MEMOIZED_RESULTS: Final = 256


# Filters can have hundreds of thousands of nodes but no cycles, hence `gc=False`.
class TagCondition(StrictStruct, gc=False):
    """Requires a tag to be present or absent."""

    tag: str
    is_present: bool


class TagFilterAst(StrictStruct, gc=False):
    """A tag filter in its wire format. Exactly one attribute is set."""

    condition: TagCondition | None = msgspec.field(name="Tag", default=None)
    all_of: list[TagFilterAst] | None = msgspec.field(name="And", default=None)
    any_of: list[TagFilterAst] | None = msgspec.field(name="Or", default=None)

    def __post_init__(self) -> None:
        if (self.condition, self.all_of, self.any_of).count(None) != 2:
            raise ValueError("Expected an object with one key")


class TagGroup(msgspec.Struct, gc=False):
    """A normalized tag filter: a conjunction or disjunction of distinct operands.

    Attributes:
        requires_all: True for a conjunction, false for a disjunction.
        present: Operands that are true if the split has the tag.
        absent: Operands that are true if the split lacks the tag.
        subgroups: Nested groups. A group without any operands is an always-true conjunction.
    """

    requires_all: bool
    present: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()
    subgroups: tuple[TagGroup, ...] = ()

    def count_groups(self) -> int:
        """Return the number of groups in the filter, including this one."""
        return 1 + sum(subgroup.count_groups() for subgroup in self.subgroups)


def normalize(root: TagFilterAst) -> TagGroup:
    """Merge nested nodes that share an operator, and remove duplicate tags.

    A `terms` query of any size becomes a single group.

    Raises:
        JsonDeserializeError: The filter is nested more deeply than Quickwit allows.
        InvalidArgument: The normalized filter has too many groups.
    """
    return _build_group(root, 0, itertools.count(1))


def _build_group(root: TagFilterAst, depth: int, group_numbers: Iterator[int]) -> TagGroup:
    if next(group_numbers) > _MAX_GROUPS:
        raise InvalidArgument(
            f"`tags` in field `query_json` exceeds the limit of {_MAX_GROUPS} nested clauses"
        )
    requires_all = not root.any_of
    present: set[str] = set()
    absent: set[str] = set()
    subgroups: list[TagGroup] = []
    level = [root]
    while level:
        next_level: list[TagFilterAst] = []
        for node in level:
            if node.condition is not None:
                tags = present if node.condition.is_present else absent
                tags.add(node.condition.tag)
            elif depth > _MAX_DEPTH:
                reason = "Recursion limit exceeded - at `$.tags`"
                raise JsonDeserializeError(QUERY_STRUCT_NAME, reason)
            elif requires_all == (not node.any_of):
                next_level.extend(node.any_of or node.all_of or ())
            else:
                subgroups.append(_build_group(node, depth, group_numbers))
        level = next_level
        depth += 1
    return TagGroup(requires_all, tuple(present), tuple(absent), tuple(subgroups))


class _GroupCounter(msgspec.Struct, gc=False):
    """The evaluation state of a group, which is true when `needed` is zero or less."""

    needed: int
    parent: _GroupCounter | None

    def update(self, operand_is_true: bool) -> None:
        """Record that an operand has changed its value, and propagate the result."""
        was_true = self.needed <= 0
        self.needed += -1 if operand_is_true else 1
        if self.parent is not None and was_true != (self.needed <= 0):
            self.parent.update(operand_is_true)


class TagMatcher:
    """Evaluates one filter against many splits. Not thread-safe.

    Evaluation is incremental. Each group counts its true operands, and moving to the next split
    updates only the groups that mention a tag in which the two splits differ.
    """

    def __init__(self, root: TagGroup) -> None:
        self._require_present: defaultdict[str, list[_GroupCounter]] = defaultdict(list)
        self._require_absent: defaultdict[str, list[_GroupCounter]] = defaultdict(list)
        self._root = self._add_group(root, None)
        self._filter_tags = frozenset(self._require_present).union(self._require_absent)
        self._current_tags: frozenset[str] = frozenset()
        self._results: dict[frozenset[str], bool] = {}

    def matches(self, split_tags: Iterable[str]) -> bool:
        """Return whether a split with these tags passes the filter."""
        tags = self._filter_tags.intersection(split_tags)
        if tags not in self._results:
            if len(self._results) >= _MAX_MEMOIZED_RESULTS:
                self._results.clear()
            self._results[tags] = self._evaluate(tags)
        return self._results[tags]

    def _evaluate(self, tags: frozenset[str]) -> bool:
        for tag in tags ^ self._current_tags:
            is_present = tag in tags
            for counter in self._require_present.get(tag, ()):
                counter.update(is_present)
            for counter in self._require_absent.get(tag, ()):
                counter.update(not is_present)
        self._current_tags = tags
        return self._root.needed <= 0

    def _add_group(self, group: TagGroup, parent: _GroupCounter | None) -> _GroupCounter:
        """Create a group's counter, initialized for a split without tags."""
        operand_count = len(group.present) + len(group.absent) + len(group.subgroups)
        counter = _GroupCounter(operand_count if group.requires_all else 1, parent)
        for tag in group.present:
            self._require_present[tag].append(counter)
        for tag in group.absent:
            self._require_absent[tag].append(counter)
            counter.needed -= 1
        for subgroup in group.subgroups:
            if self._add_group(subgroup, counter).needed <= 0:
                counter.needed -= 1
        return counter
