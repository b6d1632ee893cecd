"""Splits for the tests of this package: rows made by the database, and lists of them."""

from __future__ import annotations

import json
from contextlib import aclosing
from typing import Any

from proxy.metastore.list_splits import list_splits
from proxy.postgres import Database
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.support.documents import ULID_TEXT, Document, compact, split_metadata, split_query

UID = f"web-logs:{ULID_TEXT}"


def numbered(count: int) -> list[str]:
    """Return so many split IDs, in ascending order."""
    return [f"{number:07}" for number in range(count)]


async def fill(
    database: Database, split_ids: list[str], state: str = "Published", **metadata: Any
) -> None:
    """Insert an index with splits that are alike but for their IDs."""
    await database.execute(
        "INSERT INTO indexes (index_uid, index_id, index_metadata_json)"
        " VALUES ($1, 'web-logs', '{}')",
        UID,
    )
    await database.execute(
        "INSERT INTO splits (index_uid, split_id, split_state, tags, node_id, split_metadata_json)"
        " SELECT $1, id, $2, '{}', 'n', replace($3, '<id>', id) FROM unnest($4::text[]) AS id",
        UID,
        state,
        compact(split_metadata("<id>", **metadata)),
        split_ids,
    )


def list_request(**filters: Any) -> pb.ListSplitsRequest:
    """Return a request for a list of splits."""
    return pb.ListSplitsRequest(query_json=compact(split_query(**filters)))


def splits_in(message: bytes, **options: Any) -> Any:
    """Return the splits in a serialized message. `options` are those of `json.loads`."""
    return json.loads(pb.ListSplitsResponse.FromString(message).splits_serialized_json, **options)


async def listed(database: Database, **filters: Any) -> list[Document]:
    """Return the splits that a query finds, in the order of the answer."""
    async with aclosing(list_splits(database, list_request(**filters))) as messages:
        return [split async for each in messages for split in splits_in(each)]


async def states(database: Database) -> dict[str, str]:
    """Return the state of every split in the database."""
    return {
        row[0]: row[1] for row in await database.fetch("SELECT split_id, split_state FROM splits")
    }
