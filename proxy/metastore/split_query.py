"""`ListSplitsQuery`: its JSON form, and the SQL that it means.

Facts: splits without a time range match any `time_range`, but never `max_time_range_end`. An empty
list of index UIDs selects nothing; an empty list elsewhere is no filter. An empty `And` or `Or` of
tags is true. Whole seconds are compared with columns of microsecond precision. `limit` alone does
not sort; `offset` adds `split_id` to the order.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Annotated, Final, Literal, cast

import msgspec

from proxy.errors import JsonDeserializeError
from proxy.metastore import documents
from proxy.postgres.queries import read_query
from proxy.proto.quickwit import metastore_pb2 as pb

STRUCT: Final = "quickwit_metastore::metastore::ListSplitsQuery"
I64_MAX: Final = 2**63 - 1
# So many splits are read sooner than a statement is planned.
FEW: Final = 200
# Unix seconds as a value for a timestamp column, which holds UTC without a zone.
_MOMENT: Final = "(to_timestamp($::bigint) AT TIME ZONE 'UTC')"
# Splits that are always mature have the epoch.
IS_MATURE: Final = f"maturity_timestamp <= GREATEST({_MOMENT}, 'epoch')"
IS_IMMATURE: Final = f"maturity_timestamp > {_MOMENT}"
# As deep as Quickwit's JSON reader goes.
_MAX_TAG_DEPTH: Final = 61
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

Unsigned = Annotated[int, msgspec.Meta(ge=0)]
SplitState = Literal["Staged", "Published", "MarkedForDeletion"]
_ORDERS: Final = {
    "None": [],
    "Staleness": ["delete_opstamp", "publish_timestamp"],
    "IndexUid": ["index_uid", "split_id"],
    "MaturityTimestamp": ["maturity_timestamp", "split_id"],
}

# Year, day of the year, hour, minute, second, nanosecond, and the offset's hours, minutes, seconds.
_Parts = tuple[int, int, int, int, int, int, int, int, int]


class OneOf(msgspec.Struct, forbid_unknown_fields=True):
    """A value of an enum as Quickwit writes it: an object with one key, the name of the variant."""

    def __post_init__(self) -> None:
        """Refuse an object with none of the keys, or with several."""
        variants = msgspec.structs.astuple(self)
        if variants.count(None) != len(variants) - 1:
            raise ValueError("Expected an object with one key")


class Limit(OneOf, rename="pascal"):
    """One end of a range: `{"Included": v}` or `{"Excluded": v}`, an integer or a datetime."""

    included: int | _Parts | str | None = None
    excluded: int | _Parts | str | None = None

    def __post_init__(self) -> None:
        """Turn a datetime into Unix seconds."""
        super().__post_init__()
        self.included, self.excluded = _seconds(self.included), _seconds(self.excluded)

    @property
    def value(self) -> int:
        """The value, whether it is included or not."""
        return cast("int", self.included if self.excluded is None else self.excluded)


Bound = Literal["Unbounded"] | Limit


class Range(msgspec.Struct):
    """Two bounds."""

    start: Bound
    end: Bound


ANY: Final = Range("Unbounded", "Unbounded")


class Tag(msgspec.Struct):
    """A tag that a split must have, or must not."""

    tag: str
    is_present: bool


class TagFilter(OneOf):
    """`TagFilterAst`: one tag, or several filters of which all or any must hold."""

    tag: Tag | None = msgspec.field(name="Tag", default=None)
    all_of: list[TagFilter] | None = msgspec.field(name="And", default=None)
    any_of: list[TagFilter] | None = msgspec.field(name="Or", default=None)


class ListSplitsQuery(msgspec.Struct, kw_only=True):
    """Which splits to list, and in which order."""

    split_states: list[SplitState]
    time_range: Range
    delete_opstamp: Range
    update_timestamp: Range
    create_timestamp: Range
    mature: Bound
    sort_by: Literal["None", "Staleness", "IndexUid", "MaturityTimestamp"]
    index_uids: list[str] | None = None
    node_id: str | None = None
    tags: TagFilter | None = None
    max_time_range_end: int | None = None
    after_split: tuple[str, str] | None = None
    included_split_ids: list[str] = []
    excluded_split_ids: list[str] = []
    limit: Unsigned | None = None
    offset: Unsigned | None = None

    def _conditions(self) -> Conditions:
        where = Conditions()
        where.add_any_of("index_uid", self.index_uids)
        where.add("node_id = $::text", self.node_id)
        where.add_any_of("split_state", self.split_states or None)
        where.add("split_id = ANY($::text[])", self.included_split_ids or None)
        where.add("split_id <> ALL($::text[])", self.excluded_split_ids or None)
        where.add("(index_uid, split_id) > (($::text[])[1], ($::text[])[2])", self.after_split)
        where.add("time_range_end <= $::bigint", self.max_time_range_end)
        where.add_range(
            self.time_range,
            "(time_range_end > $::bigint OR time_range_end IS NULL)",
            "(time_range_start < $::bigint OR time_range_start IS NULL)",
        )
        for column, bounds, value in (
            ("update_timestamp", self.update_timestamp, _MOMENT),
            ("create_timestamp", self.create_timestamp, _MOMENT),
            ("delete_opstamp", self.delete_opstamp, "$::bigint"),
        ):
            where.add_range(bounds, f"{column} > {value}", f"{column} < {value}")
        if isinstance(self.mature, Limit):
            where.add(IS_MATURE, self.mature.included)
            where.add(IS_IMMATURE, self.mature.excluded)
        if self.tags is not None:
            where.texts.append(where.tag_condition(self.tags))
        return where

    def to_sql_of_few(self) -> tuple[str, list[object]]:
        """Return the statement `splits/few` and its values. Over `FEW` rows are not all."""
        where = self._conditions()
        sql = read_query(__package__, "splits/few").replace(":wanted", " AND ".join(where.texts))
        if self.index_uids is not None:
            sql += f"WHERE {where.texts[0]}\n"
        # Without an order PostgreSQL may search the whole table for the first rows of an index.
        return (
            f"{sql}ORDER BY index_uid, split_id LIMIT {where.bind(FEW + 1)}::bigint",
            where.values,
        )

    def to_sql(self) -> tuple[str, list[object]]:
        """Return the SELECT of the rows that `list_splits.render_split` takes, and its values."""
        where = self._conditions()
        sql = read_query(__package__, "splits/list")
        if where.texts:
            sql += f"WHERE {' AND '.join(where.texts)}\n"
        order = [*_ORDERS[self.sort_by]]
        if self.offset is not None and "split_id" not in order:
            order.append("split_id")
        if order:
            # With the table's name: a bare one would mean the column of the answer.
            sql += f"ORDER BY {', '.join(f'splits.{column}' for column in order)}\n"
        if self.limit is not None:
            sql += f"LIMIT {where.bind(self.limit)}::bigint\n"
        if self.offset is not None:
            sql += f"OFFSET {where.bind(self.offset)}::bigint\n"
        return sql, where.values


def decode_query(request: pb.ListSplitsRequest) -> ListSplitsQuery:
    """Return the query of a request. `JsonDeserializeError` with the path of what is wrong."""
    return documents.decode(request.query_json, ListSplitsQuery, STRUCT)


class Conditions:
    """SQL conditions that must all hold, and the values of their placeholders."""

    def __init__(self) -> None:
        self.texts: list[str] = []
        self.values: list[object] = []

    def bind(self, value: object) -> str:
        """Return the placeholder of a value. No column holds a larger integer than `I64_MAX`."""
        self.values.append(min(value, I64_MAX) if isinstance(value, int) else value)
        return f"${len(self.values)}"

    def add(self, condition: str, value: object) -> None:
        """Add a condition in which `$` stands for the value; None is no condition."""
        if value is not None:
            self.texts.append(condition.replace("$", self.bind(value)))

    def add_any_of(self, column: str, values: Sequence[str] | None) -> None:
        """Add the condition that a column has one of the values; None is no condition."""
        if values is not None and len(values) == 1:
            # PostgreSQL plans better for a single value than for a list of one.
            self.add(f"{column} = $::text", values[0])
        else:
            self.add(f"{column} = ANY($::text[])", values)

    def add_range(self, bounds: Range, after_start: str, before_end: str) -> None:
        """Add a condition with `>` for the start of a range, and one with `<` for its end.

        For an included bound they become `>=` and `<=`.
        """
        for condition, bound in ((after_start, bounds.start), (before_end, bounds.end)):
            if isinstance(bound, Limit):
                self.add(condition, bound.excluded)
                self.add(condition.replace("<", "<=").replace(">", ">="), bound.included)

    def has_tags(self, tags: list[str], *, all_of: bool) -> str:
        """Return the condition that a split has all of some tags, or any of them."""
        return f"tags {'@>' if all_of else '&&'} {self.bind(tags)}::text[]"

    def tag_condition(self, node: TagFilter, depth: int = 0) -> str:
        """Return the condition of a filter on tags: few operators, however many tags it names."""
        if depth > _MAX_TAG_DEPTH:
            raise JsonDeserializeError(STRUCT, "Recursion limit exceeded - at `$.tags`")
        is_any = node.any_of is not None
        children = node.any_of or node.all_of or ([] if node.tag is None else [node])
        parts: list[str] = []
        present: list[str] = []
        absent: list[str] = []
        for child in children:
            if child.tag is None:
                parts.append(self.tag_condition(child, depth + 1))
            else:
                (present if child.tag.is_present else absent).append(child.tag.tag)
        if present:
            parts.append(self.has_tags(present, all_of=not is_any))
        if absent:
            parts.append(f"NOT {self.has_tags(absent, all_of=is_any)}")
        return f"({(' OR ' if is_any else ' AND ').join(parts)})" if parts else "TRUE"


def _seconds(value: int | _Parts | str | None) -> int | None:
    """Return the whole Unix seconds of a datetime, and anything else as it is."""
    if isinstance(value, str):
        # `2026-08-21 18:59:03.12 +00:00:00`, which Quickwit would write with another feature set.
        moment = datetime.fromisoformat(value.replace(" +", "+").replace(" -", "-"))
        return (moment - _EPOCH) // timedelta(seconds=1)
    if isinstance(value, tuple):
        year, day, hour, minute, second, _, *offset = value
        days = (datetime(year, 1, 1, tzinfo=UTC) - _EPOCH).days + day - 1
        clock = (hour - offset[0]) * 3600 + (minute - offset[1]) * 60 + second - offset[2]
        return days * 86_400 + clock
    return value
