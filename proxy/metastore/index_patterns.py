"""Index ID patterns, as used by ListIndexesMetadata and ListIndexStats.

A leading `-` makes a pattern an exclusion, and `*` matches any sequence of characters. Quickwit
passes patterns that contain `*` to LIKE unescaped, so in those `_` matches any single character.
"""

from __future__ import annotations

import string
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, Self

from proxy import ids
from proxy.errors import Internal
from proxy.metastore.statements import WhereClause, statement

# Exact IDs are looked up, whereas wildcards and exclusions may be tested against every index.
# Lists beyond these thresholds are therefore matched by `pattern_matching` instead of a query.
MAX_SCANNING_PATTERNS: Final = 100
MAX_SCANNING_CHARS: Final = 4096
# The part of a pattern after its first `*` is also tested at every position in the index ID.
MAX_BACKTRACKING_CHARS: Final = 128
# Each `_` before a pattern's first `*` costs one index lookup for every character it can match.
MAX_EXPANDED_UNDERSCORES: Final = 8
# Fewer are expanded if the prefixes could exceed this size, which no other limit would count.
MAX_PREFIX_CHARS: Final = 256 * 1024
_OTHER_ID_CHARS: Final = string.ascii_letters + string.digits + "-."


@dataclass(frozen=True)
class IndexPatterns:
    """Selects the index IDs that match any `included` pattern and no `excluded` pattern.

    Attributes:
        admits: A further test of each ID. Readers apply it before they examine the metadata, so
            that a hidden index cannot fail a list. It is not part of `to_where_clause`.
    """

    included: Sequence[str]
    excluded: Sequence[str] = ()
    admits: Callable[[str], bool] | None = None

    @classmethod
    def parse(cls, patterns: Sequence[str], operation: str) -> Self:
        """Validate the patterns in a request.

        As in Quickwit, a bare `*` without exclusions skips validation of the other patterns.

        Args:
            operation: The operation to name in error messages.

        Raises:
            Internal: A pattern is invalid, or none is an inclusion. Quickwit uses the same error.
        """
        included = [pattern for pattern in patterns if not pattern.startswith("-")]
        excluded = [pattern[1:] for pattern in patterns if pattern.startswith("-")]
        if "*" in included and not excluded:
            return cls(["*"])
        message = f"failed to build `{operation}` SQL query"
        if not included:
            raise Internal(message, "The list of index id patterns may not be empty.")
        for pattern in (*included, *excluded):
            if problem := ids.index_pattern_problem(pattern):
                raise Internal(message, problem)
        return cls(included, excluded)

    @property
    def is_cheap(self) -> bool:
        """Whether a query can afford to test every index against these patterns."""
        return _is_cheap([*self.wildcards, *self.excluded])

    @property
    def needs_custom_plan(self) -> bool:
        """Whether to avoid a generic plan, which may compare each index with every exact ID."""
        return len(self.included) > MAX_SCANNING_PATTERNS

    @property
    def exact_ids(self) -> list[str]:
        """The inclusions that have no wildcard."""
        return [pattern for pattern in self.included if "*" not in pattern]

    @property
    def wildcards(self) -> list[str]:
        """The inclusions that have a wildcard."""
        return [pattern for pattern in self.included if "*" in pattern]

    def widened(self) -> IndexPatterns:
        """Return cheap patterns that match at least the same IDs."""
        if self.is_cheap:
            return self
        wildcards = self.wildcards
        length = MAX_SCANNING_CHARS // MAX_SCANNING_PATTERNS
        while not _is_cheap(wildcards):
            prefixes = {pattern[:length].partition("*")[0] for pattern in wildcards}
            wildcards = [f"{prefix}*" for prefix in prefixes]
            length //= 2
        excluded = self.excluded if _is_cheap([*wildcards, *self.excluded]) else ()
        return IndexPatterns([*self.exact_ids, *wildcards], excluded)

    def prefixes(self) -> list[str]:
        """Return prefixes such that each ID that matches `wildcards` starts with exactly one."""
        stems = {pattern.partition("*")[0] for pattern in self.wildcards}
        chars_per_underscore = len(_OTHER_ID_CHARS) * sum(
            len(stem) for stem in stems if "_" in stem
        )
        underscores = min(
            MAX_EXPANDED_UNDERSCORES, MAX_PREFIX_CHARS // max(1, chars_per_underscore)
        )
        expansions = (_expand_prefix(stem, underscores) for stem in stems)
        prefixes: list[str] = []
        for prefix in sorted(chain.from_iterable(expansions)):
            if not prefixes or not prefix.startswith(prefixes[-1]):
                prefixes.append(prefix)
        return prefixes

    def to_where_clause(self) -> WhereClause:
        """Build the equivalent conditions on the `index_id` column."""
        where = WhereClause()
        if "*" not in self.included:
            where.conditions.append(self._is_included(where))
        if self.excluded:
            where.conditions.append(f"NOT {_matches_any(self.excluded, where)}")
        return where

    def _is_included(self, where: WhereClause) -> str:
        if not any("_" in pattern.partition("*")[0] for pattern in self.wildcards):
            # PostgreSQL finds the same prefixes by itself.
            return _matches_any(self.included, where)
        wildcard_matches = statement(
            "indexes/with_prefixes",
            prefixes=where.bind(self.prefixes()),
            conditions=_matches_any(self.wildcards, where),
        )
        return f"index_id = ANY({where.bind(self.exact_ids)}::text[] || {wildcard_matches})"


def _expand_prefix(stem: str, max_underscores: int) -> Iterator[str]:
    """Yield prefixes that cover the matches of a pattern, given its part before the first `*`.

    A `_` nearly always stands for itself, so only that case is followed past the next one:
    `a_b_c*` yields `a-b`, `a.b` and so on, then `a_b-c`, `a_b.c` and so on, and finally `a_b_c`.
    """
    prefix, *literals = stem.split("_")
    for literal in literals[:max_underscores]:
        for character in _OTHER_ID_CHARS:
            yield f"{prefix}{character}{literal}"
        prefix = f"{prefix}_{literal}"
    yield prefix


def _is_cheap(patterns: Sequence[str]) -> bool:
    return (
        len(patterns) <= MAX_SCANNING_PATTERNS
        and sum(len(pattern) for pattern in patterns) <= MAX_SCANNING_CHARS
        and sum(len(pattern.partition("*")[2]) for pattern in patterns) <= MAX_BACKTRACKING_CHARS
    )


def _matches_any(patterns: Sequence[str], where: WhereClause) -> str:
    exact_ids = [pattern for pattern in patterns if "*" not in pattern]
    conditions = [f"index_id = ANY({where.bind(exact_ids)}::text[])"]
    # PostgreSQL can use an index for individual LIKE conditions, but not for `LIKE ANY (array)`.
    for pattern in patterns:
        if "*" in pattern:
            conditions.append(f"index_id LIKE {where.bind(pattern.replace('*', '%'))}::text")
    return f"({' OR '.join(conditions)})"
