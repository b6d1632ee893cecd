"""The data of the benchmark: copies, made in SQL, of one index and one split that a node stored.

The first index has 100,000 splits of 1.2 KB, 600 for each hour, and the third a million if it is
asked for; 1,000 others, the second among them, have 10 each. There are 10,000 indexes in all.
"""

from __future__ import annotations

import asyncpg

from proxy.client import MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.support.documents import compact, index_config, split_metadata, split_query

INDEXES = 10_000
LARGE, SMALL, HUGE, *OTHERS = (f"logs-{number}:{number:026}" for number in range(1, 1_003))
SPLITS = {LARGE: 100_000, SMALL: 10, HUGE: 1_000_000}
# In seconds: between two splits of the large index, and from the first to the last one.
STEP = 6
PERIOD = STEP * SPLITS[LARGE]

_TAGS = [f"tenant_id:{number}" for number in range(1_000, 1_005)]
# Makes the document of a split 1.2 KB long. PostgreSQL does not compress it.
_TEXT = "".join(f"{number * 2_654_435_761 % 2**32:08x}" for number in range(75))

_COPY_INDEX = """
INSERT INTO indexes (index_uid, index_id, index_metadata_json)
SELECT uid, split_part(uid, ':', 1), replace(index_metadata_json, index_uid, uid)
FROM indexes, LATERAL (
    SELECT format('logs-%s:%s', number, lpad(number::text, 26, '0')) AS uid
    FROM generate_series(1, $1::int) AS number
) AS wanted
WHERE index_id = 'template'
"""
_COPY_SPLIT = """
INSERT INTO splits (
    index_uid, split_id, split_state, time_range_start, time_range_end, tags, split_metadata_json,
    delete_opstamp, maturity_timestamp, node_id, publish_timestamp, update_timestamp
)
SELECT
    owner, wanted.id, 'Published', start, start + 59, tags,
    replace(split_metadata_json, split_id, wanted.id),
    delete_opstamp, maturity_timestamp, 'indexer-' || number % 1000, create_timestamp,
    -- As if they had been published one after the other.
    update_timestamp - (1 + $2::int - number) * interval '6 seconds'
FROM splits, unnest($1::text[]) AS owner, LATERAL (
    SELECT number, lpad(number::text, 26, '0') AS id, (number * $3::float)::bigint AS start
    FROM generate_series(1, $2::int) AS number
) AS wanted
WHERE split_id = 'template'
"""


async def fill(client: MetastoreClient, connection: asyncpg.Connection[asyncpg.Record]) -> None:
    """Create the indexes, and the splits of all but the third."""
    config = compact(index_config("template"))
    created = await client.rpc.create_index(pb.CreateIndexRequest(index_config_json=config))
    split = split_metadata("template", tags=_TAGS, time_range={"start": 0, "end": 59}, more=_TEXT)
    await client.rpc.stage_splits(
        pb.StageSplitsRequest(
            index_uid=created.message.index_uid,
            split_metadata_list_serialized_json=compact([split]),
        )
    )
    await connection.execute(_COPY_INDEX, INDEXES)
    await add_splits(connection, SMALL, *OTHERS)
    await add_splits(connection, LARGE)


async def add_splits(connection: asyncpg.Connection[asyncpg.Record], *index_uids: str) -> None:
    """Create the splits of indexes that have as many as the first, over the same time."""
    count = SPLITS[index_uids[0]]
    await connection.execute(_COPY_SPLIT, index_uids, count, PERIOD / count, timeout=600)
    await connection.execute("VACUUM ANALYZE splits", timeout=600)


def splits_request(index_uid: str, hour: int | None = None) -> pb.ListSplitsRequest:
    """Return the request for the published splits of an index, or of the hour from a second on."""
    query = split_query(index_uids=[index_uid], split_states=["Published"])
    if hour is not None:
        query["time_range"] = {"start": {"Included": hour}, "end": {"Included": hour + 3600}}
    return pb.ListSplitsRequest(query_json=compact(query))


def metadata_request(number: int) -> pb.IndexMetadataRequest:
    """Return the request for the metadata of one of the indexes."""
    return pb.IndexMetadataRequest(index_id=f"logs-{number % INDEXES + 1}")
