"""Random queries for splits find what the model finds, in the order that they ask for."""

from __future__ import annotations

import json
from random import Random
from typing import Any

import pytest

from tests.contract.twin import Twin
from tests.support.documents import (
    OPEN_RANGE,
    Document,
    compact,
    immature,
    index_config,
    parquet_query,
    parquet_split,
    split_metadata,
    split_query,
    tag,
    uid_text,
)
from tests.support.metastore import Metastore
from tests.support.model import FAMILIES, STATES, Split

pytestmark = pytest.mark.background

QUERIES = 250
NODES = ["node-1", "node-2"]
TAGS = ["a", "b", "c", "d$", "e'"]
NAMES = [f"split-{number:02}" for number in range(60)]
KEYS = ["service", "env", "datacenter", "region", "host"]
SORTS = ["None", "Staleness", "IndexUid", "MaturityTimestamp"]


class Dice(Random):
    """Draws values that collide often, so that every bound has ties on it."""

    def some(self, values: list[Any], most: int = 3) -> list[Any]:
        """Return a few of the values."""
        return self.sample(values, self.randrange(min(most, len(values)) + 1))

    def often(self, default: Any, value: Any) -> Any:
        """Return mostly the default, lest nothing is ever found."""
        return value if self.randrange(4) == 0 else default

    def bound(self, value: Any = None) -> Any:
        """Return an end of a range."""
        value = self.randrange(-1, 25) if value is None else value
        return self.choice(["Unbounded", {"Included": value}, {"Excluded": value}])

    def range(self) -> Document:
        """Return a range."""
        return self.often(OPEN_RANGE, {"start": self.bound(), "end": self.bound()})

    def moment(self) -> list[int]:
        """Return a datetime as nine integers, with an offset."""
        hours = self.randrange(3)
        nanoseconds = self.choice([0, 999_999_999])
        return [1970, 1, hours, 0, self.randrange(25), nanoseconds, hours, 0, 0]

    def maturity(self) -> Document:
        """Return that of a split: mature, ripe soon after the epoch, or in centuries."""
        return self.choice([{"type": "mature"}, immature(self.randrange(20_000)), immature(10**13)])

    def tags(self, depth: int = 0) -> Document:
        """Return a filter on tags."""
        if depth and self.randrange(3):
            return tag(self.choice([*TAGS, "unknown"]), self.randrange(2) == 0)
        return {
            self.choice(["And", "Or"]): [self.tags(depth + 1) for _ in range(self.randrange(4))]
        }


async def set_times(twin: Twin, table: str, known: dict[Any, Split], dice: Dice) -> None:
    """Give splits any state and times, in the database and in the model."""
    rows = []
    for split in known.values():
        split.state = dice.choice(STATES)
        split.created, split.updated = dice.randrange(40) / 2, dice.randrange(40) / 2
        split.published = None if split.state == "Staged" else dice.randrange(20)
        rows.append((*split.key, split.state, split.created, split.updated, split.published))
    await next(twin.nodes).sql.executemany(
        f"""
        UPDATE {table} SET split_state = $3,
            create_timestamp = to_timestamp($4::float8) AT TIME ZONE 'UTC',
            update_timestamp = to_timestamp($5::float8) AT TIME ZONE 'UTC',
            publish_timestamp = to_timestamp($6::float8) AT TIME ZONE 'UTC'
        WHERE index_uid = $1 AND split_id = $2
        """,
        rows,
    )


async def create_indexes(twin: Twin) -> list[Any]:
    return [
        (await twin.call("CreateIndex", index_config_json=compact(index_config(name)))).index_uid
        for name in ("beta", "alpha")
    ]


async def test_splits(metastores: list[Metastore]) -> None:
    twin, dice = Twin(metastores), Dice(11)
    uids = await create_indexes(twin)
    for uid in uids:
        documents = []
        for name in dice.sample(NAMES, 50):
            start = dice.randrange(20)
            documents.append(
                split_metadata(
                    name,
                    node_id=dice.choice(NODES),
                    tags=sorted(dice.some(TAGS)),
                    time_range=dice.choice(
                        [None, {"start": start, "end": start + dice.randrange(5)}]
                    ),
                    delete_opstamp=dice.randrange(9),
                    create_timestamp=0,
                    maturity=dice.choice(
                        [{"type": "mature"}, immature(dice.randrange(1, 20_000)), immature(10**13)]
                    ),
                )
            )
        text = compact(documents)
        await twin.call("StageSplits", index_uid=uid, split_metadata_list_serialized_json=text)
    await set_times(twin, "splits", twin.model.splits, dice)

    texts = [*map(uid_text, uids)]
    for _ in range(QUERIES):
        filters = {
            "index_uids": dice.often(None, dice.some(texts)),
            "node_id": dice.often(None, dice.choice([*NODES, "node"])),
            "split_states": dice.often([], dice.some([*STATES])),
            "tags": dice.often(None, dice.tags()),
            "max_time_range_end": dice.often(None, dice.randrange(25)),
            "time_range": dice.range(),
            "mature": dice.often("Unbounded", dice.bound(dice.moment())),
            "update_timestamp": dice.range(),
            "create_timestamp": dice.range(),
            "delete_opstamp": dice.range(),
            "after_split": dice.often(None, [dice.choice(texts), dice.choice(NAMES)]),
            "included_split_ids": dice.often([], dice.some(NAMES, 40)),
            "excluded_split_ids": dice.often([], dice.some(NAMES, 40)),
            "sort_by": dice.choice(SORTS),
            "limit": dice.often(None, dice.randrange(60)),
            "offset": dice.often(None, dice.randrange(60)),
        }
        await twin.list_splits(**filters)

    for opstamp, count in ((0, 9), (4, 9), (9, 3), (2**63, 2**64 - 1)):
        answer = await metastores[0].call(
            "ListStaleSplits", index_uid=uids[0], delete_opstamp=opstamp, num_splits=count
        )
        stale = split_query(
            index_uids=texts[:1],
            split_states=["Published"],
            delete_opstamp=OPEN_RANGE | {"end": {"Excluded": opstamp}},
            mature={"Included": [2026, 1, 0, 0, 0, 0, 0, 0, 0]},
            sort_by="Staleness",
            limit=count,
        )
        twin.compare_list(stale, json.loads(answer.splits_serialized_json))


@pytest.mark.parametrize("family", FAMILIES)
async def test_metrics_and_sketch_splits(metastores: list[Metastore], family: str) -> None:
    twin, dice = Twin(metastores), Dice(11)
    uid, other = await create_indexes(twin)
    documents = []
    for name in NAMES:
        start = dice.randrange(20)
        window = {"window_start": dice.randrange(-5, 20), "window_duration_secs": 5}
        documents.append(
            parquet_split(
                name,
                uid_text(dice.choice([uid, uid, uid, other])),
                time_range={"start_secs": start, "end_secs": start + dice.randrange(5)},
                metric_names=dice.some(TAGS),
                low_cardinality_tags={key: dice.some(TAGS) for key in dice.some(KEYS)},
                created_at={"secs_since_epoch": 0, "nanos_since_epoch": 0},
                maturity=dice.choice(
                    [{"type": "mature"}, immature(dice.randrange(1, 20_000)), immature(10**13)]
                ),
                sort_fields=dice.choice(["", "ts|host"]),
                **dice.choice([{}, window]),
            )
        )
    texts = [*map(compact, documents)]
    await twin.call(f"Stage{family}Splits", index_uid=uid, splits_metadata_json=texts)
    await set_times(twin, f"{family.lower()}_splits", twin.model.parquet[family], dice)

    for _ in range(QUERIES):
        tags = {f"tag_{key}": dice.choice(TAGS) for key in dice.often([], dice.some(KEYS, 2))}
        query = parquet_query(
            uid_text(uid),
            split_states=dice.often([], dice.some([*STATES])),
            time_range=dice.range(),
            metric_names=dice.often([], dice.some(TAGS)),
            sort_fields=dice.often(None, dice.choice(["", "ts|host", "ts"])),
            delete_opstamp=dice.range(),
            update_timestamp=dice.range(),
            create_timestamp=dice.range(),
            mature=dice.often("Unbounded", dice.bound(dice.moment())),
            limit=dice.often(None, dice.randrange(30)),
            after_split_id=dice.often(None, dice.choice(NAMES)),
            max_time_range_end=dice.often(None, dice.randrange(25)),
            **tags,
        )
        await twin.call(f"List{family}Splits", index_uid=uid, query_json=compact(query))
