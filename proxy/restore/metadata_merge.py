"""Decides which index metadata a restore writes. This module performs no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from proxy import errors
from proxy.config.values import parse_duration
from proxy.metastore import documents
from proxy.metastore.checkpoints import position_order
from proxy.metastore.documents import Fields
from proxy.metastore.index_metadata import STRUCT_NAME, LockedIndex
from proxy.metastore.source_secrets import redact_source

# These have no credentials, and disabling them would stop ingestion.
_BUILT_IN_SOURCE_TYPES: Final = ("ingest", "ingest-api", "ingest-cli")


class MergedMetadata(NamedTuple):
    """The document to store, notes for the operator, and the sources that it moves back."""

    text: str
    notes: list[str]
    rewound_sources: set[str]


class _Source(msgspec.Struct):
    source_type: str = ""
    enabled: bool = True
    params: object = None


class _Retention(msgspec.Struct):
    period: str = "an unknown period"


class _IndexConfig(msgspec.Struct):
    index_uri: str | None = None
    retention: _Retention | None = None


class _Metadata(msgspec.Struct):
    index_config: _IndexConfig = msgspec.field(default_factory=_IndexConfig)
    checkpoint: dict[str, object] = {}


def creation_time(text: str) -> int:
    """Return the Unix time at which an index was created, given its rendered metadata."""
    return documents.decode(
        documents.decode(text, Fields, STRUCT_NAME)["create_timestamp"], int, STRUCT_NAME
    )


def has_positions(text: str) -> bool:
    """Return whether any of an index's sources has a checkpoint."""
    return any(documents.decode(text, _Metadata, STRUCT_NAME).checkpoint.values())


def has_same_storage(first: str, second: str) -> bool:
    """Return whether two indexes keep their split files in the same place."""
    return _config(first).index_uri == _config(second).index_uri


def retention_seconds(text: str) -> float:
    """Return an index's retention period, which is infinite if it is absent or not understood."""
    retention = _config(text).retention
    try:
        return math.inf if retention is None else parse_duration(retention.period, is_limited=False)
    except ValueError:
        return math.inf


def merge_metadata(
    saved_text: str, target_text: str | None, *, is_redacted: bool
) -> MergedMetadata:
    """Combine the file's metadata with the target's. Usually, the result is just the file's.

    Checkpoints are always the file's, because a further position is safe only if all of its splits
    are present.

    Args:
        target_text: The metadata of the target's index with the same ID, if there is one.
        is_redacted: Whether the file lacks source credentials.

    Raises:
        JsonDeserializeError: A document that has to be merged is malformed, or in a newer format.
    """
    keeps_retention = target_text is not None and _may_expire_sooner(saved_text, target_text)
    notes = []
    if target_text is not None and keeps_retention:
        notes.append(
            f"it keeps the target's retention period ({_period(target_text)}) instead of the "
            f"file's ({_period(saved_text)})"
        )
    elif _config(saved_text).retention is not None:
        notes.append(f"Quickwit will delete splits past its retention of {_period(saved_text)}")
    try:
        saved = LockedIndex("", saved_text, creation_time(saved_text))
        target = None if target_text is None else LockedIndex("", target_text, 0)
    except errors.JsonDeserializeError:
        if is_redacted or target_text not in (None, saved_text):
            raise
        return MergedMetadata(saved_text, notes, set())

    if is_redacted:
        notes += _add_credentials(saved, {} if target is None else target.sources)
    if target is None:
        return MergedMetadata(saved.to_json(), notes, set())
    if keeps_retention:
        saved.config["retention"] = target.config.get("retention", documents.raw(None))
    notes += _describe_replaced(saved, target)
    rewound_sources = {name for name in saved.sources if _is_ahead(target, saved, name)}
    for source_id in sorted(target.sources.keys() - saved.sources.keys()):
        # Sources have no timestamps, so only the operator knows whether it was added or deleted.
        source = target.sources[source_id]
        saved.checkpoint[source_id] = {}
        if _parse(source).source_type not in _BUILT_IN_SOURCE_TYPES:
            fields = documents.decode(source, Fields, STRUCT_NAME)
            source = documents.raw({**fields, "enabled": False})
            notes.append(
                f"source `{source_id}` is only in the target, so it is disabled and loses its "
                "checkpoint: enable or delete it"
            )
        saved.sources[source_id] = source
    return MergedMetadata(saved.to_json(), notes, rewound_sources)


def _may_expire_sooner(saved_text: str, target_text: str) -> bool:
    if _config(saved_text).retention is None or saved_text == target_text:
        return False
    # A period that is not understood may be shorter.
    return not retention_seconds(target_text) <= retention_seconds(saved_text) < math.inf


def _describe_replaced(saved: LockedIndex, target: LockedIndex) -> list[str]:
    """Name every setting that changes, but not its values, which may be credentials."""
    notes = [
        f"`{path}` in its config is replaced by the file's"
        for key in sorted(saved.config.keys() | target.config.keys())
        for path in _differences(_plain(saved.config.get(key)), _plain(target.config.get(key)), key)
    ]
    for source_id, source in sorted(saved.sources.items()):
        if source_id not in target.sources:
            notes.append(f"source `{source_id}` is only in the file, and is added")
        elif paths := list(_differences(_plain(source), _plain(target.sources[source_id]))):
            names = ", ".join(f"`{path}`" for path in paths)
            notes.append(f"source `{source_id}` is replaced by the file's, which changes {names}")
    return notes


def _differences(first: object, second: object, *path: str) -> Iterator[str]:
    """Yield the dotted paths at which two JSON values differ. An absent member equals null."""
    if isinstance(first, dict) and isinstance(second, dict):
        for key in sorted(first.keys() | second.keys()):
            yield from _differences(first.get(key), second.get(key), *path, key)
    elif first != second:
        yield ".".join(path)


def _is_ahead(target: LockedIndex, saved: LockedIndex, source_id: str) -> bool:
    saved_positions = saved.checkpoint.get(source_id, {})
    return any(
        position_order(position) > position_order(saved_positions.get(partition, ""))
        for partition, position in target.checkpoint.get(source_id, {}).items()
    )


def _add_credentials(saved: LockedIndex, target_sources: Fields) -> list[str]:
    notes = []
    for source_id, source in saved.sources.items():
        saved.sources[source_id] = _with_credentials(source, target_sources.get(source_id))
        if _parse(source).enabled and not _parse(saved.sources[source_id]).enabled:
            notes.append(
                f"source `{source_id}` is disabled, because the file has no credentials: update "
                "its parameters, then enable it"
            )
    return notes


def _with_credentials(redacted: msgspec.Raw, target: msgspec.Raw | None) -> msgspec.Raw:
    """Give a redacted source the target's parameters, or disable it if they may not be right."""
    saved = _parse(redacted)
    if saved.source_type in _BUILT_IN_SOURCE_TYPES:
        return redacted
    fields = documents.decode(redacted, Fields, STRUCT_NAME)
    is_usable = False
    if target is not None:
        # A disabled source may come from an earlier run, and have no credentials either.
        is_usable = _parse(redact_source(target)) == _Source(saved.source_type, True, saved.params)
        target_fields = documents.decode(target, Fields, STRUCT_NAME)
        for key in ("source_type", "params"):
            fields.pop(key, None)
            if key in target_fields:
                fields[key] = target_fields[key]
    fields["enabled"] = documents.raw(saved.enabled and is_usable)
    return documents.raw(fields)


def _parse(source: msgspec.Raw) -> _Source:
    return documents.decode(source, _Source, STRUCT_NAME)


def _config(text: str) -> _IndexConfig:
    return documents.decode(text, _Metadata, STRUCT_NAME).index_config


def _period(text: str) -> str:
    retention = _config(text).retention
    return "unlimited" if retention is None else retention.period


def _plain(value: msgspec.Raw | None) -> object:
    return None if value is None else documents.decode(value, object, STRUCT_NAME)
