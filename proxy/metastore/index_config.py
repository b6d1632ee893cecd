"""Index configs: what CreateIndex relies on, and how UpdateIndex changes a stored one.

Callers have validated what they send. Checked here is only what the metastore uses; all else is
stored as it came, so that options of newer Quickwit versions survive.

Facts: a config tagged 0.7 or 0.8 has the nil doc mapping UID in the eyes of every reader, whatever
it says. Doc mappings are compared without their UIDs: an equal one leaves the stored one alone.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import msgspec

from proxy import ids
from proxy.errors import InvalidArgument, JsonDeserializeError
from proxy.metastore import documents
from proxy.metastore.documents import Fields
from proxy.metastore.index_metadata import CURRENT_VERSION, Version
from proxy.proto.quickwit import metastore_pb2 as pb

STRUCT: Final = "quickwit_config::index_config::IndexConfig"
_DOC_MAPPING_STRUCT: Final = "quickwit_doc_mapper::doc_mapping::DocMapping"
# Options that Quickwit leaves out when they are not set; it spells out all others.
_OMITTED_OPTIONS: Final = frozenset({"partition_key", "description"})


class _IndexConfig(msgspec.Struct):
    version: Version
    index_id: str
    index_uri: str
    doc_mapping: Fields


@dataclass(frozen=True)
class IndexUpdate:
    """The parts of an index config that UpdateIndex replaces; `settings` has them by key."""

    doc_mapping: Fields
    doc_mapping_uid: str
    settings: dict[str, msgspec.Raw]


def decode_new(text: str) -> tuple[str, Fields]:
    """Return the index ID and the config to store for a new index.

    `JsonDeserializeError` if it lacks what the metastore relies on. A doc mapping without a UID
    gets a random one.
    """
    known = documents.decode(text, _IndexConfig, STRUCT)
    problem = ids.identifier_problem("index", known.index_id)
    if problem:
        raise JsonDeserializeError(STRUCT, problem)
    config = documents.decode(text, Fields, STRUCT)
    if known.version == CURRENT_VERSION:
        _ensure_uid(known.doc_mapping, STRUCT)
        config["doc_mapping"] = documents.raw(known.doc_mapping)
    return known.index_id, config


def decode_update(request: pb.UpdateIndexRequest) -> IndexUpdate:
    """Return what a request changes. `JsonDeserializeError` for a part that is no object.

    A doc mapping without a UID gets a random one.
    """
    doc_mapping = documents.decode(request.doc_mapping_json, Fields, _DOC_MAPPING_STRUCT)
    settings = {
        "indexing_settings": _settings(request.indexing_settings_json, "IndexingSettings"),
        "ingest_settings": _settings(request.ingest_settings_json, "IngestSettings"),
        "search_settings": _settings(request.search_settings_json, "SearchSettings"),
        "retention": documents.raw(None),
    }
    if request.HasField("retention_policy_json_opt"):
        settings["retention"] = _settings(request.retention_policy_json_opt, "RetentionPolicy")
    return IndexUpdate(doc_mapping, _ensure_uid(doc_mapping, _DOC_MAPPING_STRUCT), settings)


def _settings(text: str, struct: str) -> msgspec.Raw:
    return documents.raw(documents.decode(text, Fields, f"quickwit_config::index_config::{struct}"))


def apply_update(config: Fields, update: IndexUpdate) -> None:
    """Replace the parts of a stored config.

    `InvalidArgument` for a doc mapping that cannot follow the current one.
    """
    new, current = _parse(documents.raw(update.doc_mapping)), _parse(config["doc_mapping"])
    del new["doc_mapping_uid"]
    current_uid = current.pop("doc_mapping_uid", ids.NIL_ULID)
    if _parse(config["version"]) != CURRENT_VERSION:
        current_uid = ids.NIL_ULID
    has_same_uid = update.doc_mapping_uid == current_uid
    config.update(update.settings)
    if new == current or (has_same_uid and _spells_out(new, current)):
        return
    if has_same_uid:
        raise InvalidArgument(
            "new doc mapping UID should differ from the current one: the doc mapping has changed, "
            f"but its `doc_mapping_uid` is still `{current_uid}`"
        )
    if new.get("timestamp_field") != current.get("timestamp_field"):
        raise InvalidArgument(
            "updating timestamp field is not allowed: the current one is "
            f"`{current.get('timestamp_field')}`, the new one is `{new.get('timestamp_field')}`"
        )
    kept = _tokenizers(new)
    missing = [item for item in _tokenizers(current) if item not in kept]
    if missing:
        raise InvalidArgument(
            "updating tokenizers is allowed only by adding new ones: the new doc mapping lacks "
            f"`{documents.encode(missing)}`"
        )
    config["doc_mapping"] = documents.raw(update.doc_mapping)
    # Under an older tag every reader would take the UID for nil.
    config["version"] = documents.raw(CURRENT_VERSION)


def _tokenizers(doc_mapping: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the tokenizers of a doc mapping with the defaults that some versions leave out."""
    found = documents.raw(doc_mapping.get("tokenizers", []))
    return [
        {"filters": [], "prefix_only": False, **each}
        for each in documents.decode(found, list[dict[str, Any]], _DOC_MAPPING_STRUCT)
    ]


def _spells_out(new: Any, current: Any) -> bool:
    """Whether `new` says the same as `current`, and at most names more options.

    An older version has stored fewer of them. The caller sends their defaults: it took the mappings
    for equal, or else it would have given the new one a UID of its own.
    """
    if isinstance(new, dict) and isinstance(current, dict):
        added = new.keys() - current.keys()
        return added.isdisjoint(_OMITTED_OPTIONS) and all(
            _spells_out(new.get(key), value) for key, value in current.items()
        )
    if isinstance(new, list) and isinstance(current, list):
        return len(new) == len(current) and all(map(_spells_out, new, current))
    return bool(new == current)


def _ensure_uid(doc_mapping: Fields, struct_name: str) -> str:
    """Return the UID of a doc mapping, after giving it a random one if it has none."""
    if "doc_mapping_uid" not in doc_mapping:
        doc_mapping["doc_mapping_uid"] = documents.raw(ids.new_ulid())
    uid = documents.decode(doc_mapping["doc_mapping_uid"], str, struct_name)
    try:
        return ids.encode_ulid(ids.decode_ulid(uid))
    except ValueError as error:
        raise JsonDeserializeError(struct_name, f"field `doc_mapping_uid`: {error}") from error


def _parse(value: msgspec.Raw) -> Any:
    return documents.decode(value, object, STRUCT)
