"""Rendering of rows of the `splits` table as Quickwit's `Split` JSON.

A `Split` is the stored document merged with the row's state, index UID, delete opstamp and
timestamps. Column values always override the document, and no key may appear twice. Rendering
dominates the cost of long lists, so documents in a known layout are spliced without being parsed.
"""

from __future__ import annotations

import re
import struct
from typing import Final, get_args

import msgspec

from proxy import errors
from proxy.metastore import documents
from proxy.metastore.index_metadata import FormatVersion
from proxy.metastore.splits import SplitMetadata, normalize_keys
from proxy.metastore.statements import statement
from proxy.postgres.timestamps import POSTGRES_EPOCH_SECONDS

# The select list for a `SplitRow`, with and without the document.
SPLIT_SCALAR_COLUMNS: Final = statement("splits/columns")
SPLIT_ROW_COLUMNS: Final = f"{SPLIT_SCALAR_COLUMNS}, split_metadata_json"

# PostgreSQL's binary timestamps count microseconds since 2000-01-01.
_PACKED_TIMESTAMPS: Final = struct.Struct(">qqq")
_MINUS_INFINITY: Final = -(2**63)

_STATES: Final = {
    "Staged": "Staged",
    "Published": "Published",
    "MarkedForDeletion": "MarkedForDeletion",
    # Names written by old Quickwit versions.
    "New": "Staged",
    "ScheduledForDeletion": "MarkedForDeletion",
}

# `stage_splits` moves the keys that columns override to the front of the document.
_STAGED_PREFIX: Final = re.compile(
    r'\{"index_uid":"[^"]*+","create_timestamp":[0-9]++,"delete_opstamp":[0-9]++'
)
# The order and nesting of the keys are known only for these versions.
_QUICKWIT_PREFIXES: Final = tuple(
    f'{{"version":"{version}",' for version in get_args(FormatVersion)
)


class SplitRow(msgspec.Struct, gc=False):
    """The result of selecting `SPLIT_ROW_COLUMNS`, with the same names and order.

    Attributes:
        packed_timestamps: The update, create and publish timestamps in PostgreSQL's binary format.
    """

    split_state: str
    packed_timestamps: bytes
    index_uid: str
    delete_opstamp: int
    split_metadata_json: str


def render_split(row: SplitRow) -> str:
    """Render a row as a JSON object.

    Raises:
        JsonDeserializeError: The state is unknown, or the document is not split metadata.
    """
    state = _STATES.get(row.split_state)
    if state is None:
        raise errors.JsonDeserializeError("SplitState", f"unknown split state `{row.split_state}`")
    updated_us, created_us, published_us = _PACKED_TIMESTAMPS.unpack(row.packed_timestamps)
    updated = updated_us // 1_000_000 + POSTGRES_EPOCH_SECONDS
    created = created_us // 1_000_000 + POSTGRES_EPOCH_SECONDS
    published = "null"
    if published_us != _MINUS_INFINITY:
        published = published_us // 1_000_000 + POSTGRES_EPOCH_SECONDS
    members = _splice_columns(row, created) or _merge_columns(row, created)
    return (
        f'{{"split_state":"{state}","update_timestamp":{updated},'
        f'"publish_timestamp":{published},{members}'
    )


def _splice_columns(row: SplitRow, create_timestamp: int) -> str | None:
    """Substitute the column values into the document's text.

    Returns:
        The document without its opening brace, or None if its layout is not recognized.
    """
    text = row.split_metadata_json
    # `create_timestamp` must be the only timestamp key, or the result could have duplicate keys.
    if '"split_state"' in text or text.count('_timestamp"') != 1:
        return None
    if prefix := _STAGED_PREFIX.match(text):
        return (
            f'"index_uid":"{row.index_uid}","create_timestamp":{create_timestamp},'
            f'"delete_opstamp":{row.delete_opstamp}{text[prefix.end() :]}'
        )
    if not text.startswith(_QUICKWIT_PREFIXES):
        return None
    # Quickwit's layout. Quotes inside strings are escaped, so these patterns only match keys, and
    # any unknown keys come after them.
    before_uid, _, rest = text.partition('"index_uid":"')
    stored_uid, _, rest = rest.partition('",')
    before_timestamp, _, rest = rest.partition('"create_timestamp":')
    _, _, rest = rest.partition(",")
    before_opstamp, _, rest = rest.partition('"delete_opstamp":')
    _, _, rest = rest.partition(",")
    # Give up if a key is missing, or if the UID has escapes or is followed by whitespace.
    if not rest or '"' in stored_uid or "\\" in stored_uid:
        return None
    return (
        f'{before_uid[1:]}"index_uid":"{row.index_uid}",'
        f'{before_timestamp}"create_timestamp":{create_timestamp},'
        f'{before_opstamp}"delete_opstamp":{row.delete_opstamp},{rest}'
    )


def _merge_columns(row: SplitRow, create_timestamp: int) -> str:
    """Like `_splice_columns`, but parse and validate the document, so that any layout works."""
    stored = documents.decode(row.split_metadata_json, documents.Fields, "SplitMetadata")
    columns = {
        "index_uid": row.index_uid,
        "create_timestamp": create_timestamp,
        "delete_opstamp": row.delete_opstamp,
    }
    merged = documents.encode(normalize_keys(stored) | columns)
    if not documents.has_newer_version(stored):
        documents.decode(merged, SplitMetadata, "SplitMetadata")
    return merged.removeprefix("{")
