"""Decides which index metadata a restore writes. This module performs no I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from proxy import errors
from proxy.metastore import documents
from proxy.metastore.checkpoints import position_order
from proxy.metastore.documents import Fields
from proxy.metastore.index_metadata import STRUCT_NAME, LockedIndex
from proxy.metastore.source_secrets import redact_source

# These have no credentials, and disabling them would stop ingestion.
_BUILT_IN_SOURCE_TYPES: Final = ("ingest", "ingest-api", "ingest-cli")


class MergedMetadata(NamedTuple):
    """The document to store, and what the operator should know about it."""

    text: str
    notes: list[str]


class _Source(msgspec.Struct):
    source_type: str = ""
    enabled: bool = True
    params: object = None


class _IndexConfig(msgspec.Struct):
    index_uri: str | None = None


class _Metadata(msgspec.Struct):
    index_config: _IndexConfig


def creation_time(text: str) -> int:
    """Return the Unix time at which an index was created, given its rendered metadata."""
    return documents.decode(
        documents.decode(text, Fields, STRUCT_NAME)["create_timestamp"], int, STRUCT_NAME
    )


def has_same_storage(first: str, second: str) -> bool:
    """Return whether two indexes keep their split files in the same place."""
    first_config = documents.decode(first, _Metadata, STRUCT_NAME).index_config
    return first_config == documents.decode(second, _Metadata, STRUCT_NAME).index_config


def merge_metadata(
    saved_text: str, target_text: str | None, *, is_redacted: bool, keeps_newer_work: bool
) -> MergedMetadata:
    """Combine the file's metadata with the target's. Usually, the result is just the file's.

    Args:
        target_text: The metadata of the target's index with the same ID, if there is one.
        is_redacted: Whether the file lacks source credentials.
        keeps_newer_work: Whether to keep the target's further positions and additional sources.

    Raises:
        JsonDeserializeError: A document that has to be merged is malformed, or in a newer format.
    """
    try:
        saved = LockedIndex("", saved_text, creation_time(saved_text))
        target = None if target_text is None else LockedIndex("", target_text, 0)
    except errors.JsonDeserializeError:
        if is_redacted or keeps_newer_work:
            raise
        return MergedMetadata(saved_text, [])

    notes = []
    target_sources = {} if target is None else target.sources
    for source_id, source in saved.sources.items() if is_redacted else ():
        saved.sources[source_id] = _with_credentials(source, target_sources.get(source_id))
        if _parse(source).enabled and not _parse(saved.sources[source_id]).enabled:
            notes.append(
                f"source `{source_id}` is disabled, because the file has no credentials: update "
                "its parameters, then enable it"
            )
    if target is not None:
        notes += _describe_replaced(saved, target, is_redacted=is_redacted)
        if keeps_newer_work:
            _keep_newer_work(saved, target)
        for source_id in sorted(target.sources.keys() - saved.sources.keys()):
            notes.append(f"source `{source_id}` is removed, because the file lacks it")
    return MergedMetadata(saved.to_json(), notes)


def _describe_replaced(saved: LockedIndex, target: LockedIndex, *, is_redacted: bool) -> list[str]:
    notes = []
    if _plain(target.config) != _plain(saved.config):
        notes.append("its config in the target is replaced by the file's")
    if is_redacted:
        # Its sources keep the target's parameters.
        return notes
    for source_id in sorted(target.sources.keys() & saved.sources.keys()):
        if _parse(target.sources[source_id]) != _parse(saved.sources[source_id]):
            notes.append(f"source `{source_id}` is replaced by the file's")
    return notes


def _keep_newer_work(saved: LockedIndex, target: LockedIndex) -> None:
    for source_id, source in target.sources.items():
        saved.sources.setdefault(source_id, source)
    for source_id, target_positions in target.checkpoint.items():
        positions = saved.checkpoint.setdefault(source_id, {})
        for partition, position in target_positions.items():
            positions[partition] = max(position, positions.get(partition, ""), key=position_order)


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


def _plain(fields: Fields) -> object:
    return documents.decode(documents.encode(fields), object, STRUCT_NAME)
