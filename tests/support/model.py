"""An in-memory reference model of the metastore, used as a test oracle.

Timestamps are logical: each one is the sequence number of the call that set it.
"""

from __future__ import annotations

import json
import math
import operator
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from google.protobuf.message import Message

from proxy.proto.quickwit import common_pb2, ingest_pb2
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.support.documents import OPEN_RANGE, Document, compact, uid_message, uid_text
from tests.support.metastore import checkpoint_delta, index, source, splits

STATES = ("Staged", "Published", "MarkedForDeletion")
FAMILIES = ("Metrics", "Sketch")
EMPTY_RESPONSE = pb.EmptyResponse()


class ExpectedError(Exception):
    """An error that the metastore is expected to return.

    Attributes:
        variant: The name of the error variant.
        entities: The acceptable entities. There are several if the evaluation order is unspecified,
            and none if the variant has no entity.
    """

    def __init__(self, variant: str, *entities: Document) -> None:
        super().__init__(variant, *entities)
        self.variant = variant
        self.entities = entities


@dataclass
class ModelSplit:
    """A split of any kind, with its staged document, state and timestamps."""

    index_uid: str
    document: Document
    created: float
    updated: float
    state: str = "Staged"
    published: float | None = None

    @property
    def key(self) -> tuple[str, str]:
        """The primary key: index UID and split ID."""
        return self.index_uid, self.document["split_id"]


def is_ordered_token(token: str) -> bool:
    """Return whether a publish token has the form `<ULID>-<node ID>`."""
    plan_id, _, node_id = token.partition("-")
    return len(plan_id) == 26 and node_id != "" and "/" not in node_id


def position_key(position: str) -> tuple[int, str]:
    """Return the sort key of a checkpoint position."""
    if position == "":
        return 0, position
    if not position.startswith("~"):
        return 1, position
    if position == "~":
        return 2, position
    return 3, position


def snake_case(rpc: str) -> str:
    """Convert an RPC name to snake_case case."""
    return re.sub("(?<!^)(?=[A-Z])", "_", rpc).lower()


def is_like(text: str, pattern: str) -> bool:
    """Match a pattern in which `*` is any sequence of characters and `_` any single one."""
    return bool(
        re.fullmatch(pattern.replace(".", "[.]").replace("*", ".*").replace("_", "."), text)
    )


def tokenizers(mapping: Document) -> list[Document]:
    """Return a doc mapping's tokenizers with their defaults filled in."""
    return [
        {"filters": [], "prefix_only": False, **tokenizer} for tokenizer in mapping["tokenizers"]
    ]


class Model:
    """The state of a metastore, with one method per RPC that returns the expected response."""

    def __init__(self) -> None:
        self.now = 0
        # Index metadata by UID. Unlike on the wire, `sources` is keyed by source ID.
        self.indexes: dict[str, Document] = {}
        self.splits: dict[tuple[str, str], ModelSplit] = {}
        self.parquet: dict[str, dict[str, ModelSplit]] = {family: {} for family in FAMILIES}
        # Keyed by index UID, source ID and shard ID.
        self.shards: dict[tuple[str, str, str], ingest_pb2.Shard] = {}
        self.tasks: dict[int, pb.DeleteQuery] = {}
        self.templates: dict[str, Document] = {}
        self._family = ""

    def call(self, rpc: str, request: Any, response: Any) -> Message:
        """Apply a request and return the expected response.

        Server-generated values, namely UIDs and opstamps, are copied from the actual `response`.
        """
        self.now += 1
        self._actual_response = response
        self._family = next((family for family in FAMILIES if family in rpc), "")
        name = rpc.replace(self._family, "Parquet") if self._family else rpc
        result: Message = getattr(self, snake_case(name))(request)
        return result

    # Indexes

    def index(self, uid: common_pb2.IndexUid) -> Document:
        """Return the metadata of an index."""
        if uid_text(uid) not in self.indexes:
            raise ExpectedError("NotFound", index(uid.index_id))
        return self.indexes[uid_text(uid)]

    def _uid_of(self, index_id: str) -> str | None:
        return next((uid for uid in self.indexes if uid.partition(":")[0] == index_id), None)

    def _metadata(self, uid: str) -> Document:
        metadata = self.indexes[uid]
        return {**metadata, "sources": list(metadata["sources"].values())}

    def create_index(self, request: pb.CreateIndexRequest) -> Message:
        config = json.loads(request.index_config_json)
        sources: dict[str, Document] = {}
        for source_config in map(json.loads, request.source_configs_json):
            if source_config["source_id"] in sources:
                raise ExpectedError(
                    "AlreadyExists", source(source_config["source_id"], config["index_id"])
                )
            sources[source_config["source_id"]] = source_config
        if self._uid_of(config["index_id"]):
            raise ExpectedError("AlreadyExists", index(config["index_id"]))
        uid = uid_text(self._actual_response.index_uid)
        self.indexes[uid] = {
            "version": "0.9",
            "index_uid": uid,
            "index_config": config,
            "checkpoint": {source_id: {} for source_id in sources},
            "sources": sources,
        }
        text = compact(self._metadata(uid))
        return pb.CreateIndexResponse(index_uid=uid_message(uid), index_metadata_json=text)

    def update_index(self, request: pb.UpdateIndexRequest) -> Message:
        config = self.index(request.index_uid)["index_config"]
        new = json.loads(request.doc_mapping_json)
        current = config["doc_mapping"]
        if new | {"doc_mapping_uid": ""} != current | {"doc_mapping_uid": ""}:
            new_tokenizers = tokenizers(new)
            if (
                new["doc_mapping_uid"] == current["doc_mapping_uid"]
                or new["timestamp_field"] != current["timestamp_field"]
                or any(tokenizer not in new_tokenizers for tokenizer in tokenizers(current))
            ):
                raise ExpectedError("InvalidArgument")
            config["doc_mapping"] = new
        for part in ("indexing_settings", "ingest_settings", "search_settings"):
            config[part] = json.loads(getattr(request, f"{part}_json"))
        config["retention"] = json.loads(request.retention_policy_json_opt or "null")
        return self._metadata_response(uid_text(request.index_uid))

    def _metadata_response(self, uid: str) -> Message:
        text = compact(self._metadata(uid))
        return pb.IndexMetadataResponse(index_metadata_serialized_json=text)

    def delete_index(self, request: pb.DeleteIndexRequest) -> Message:
        uid = self.index(request.index_uid)["index_uid"]
        if any(split.index_uid == uid for split in self.parquet["Metrics"].values()):
            raise ExpectedError("Db")
        del self.indexes[uid]
        self.splits = {key: split for key, split in self.splits.items() if key[0] != uid}
        self.shards = {key: shard for key, shard in self.shards.items() if key[0] != uid}
        self.tasks = {
            opstamp: task for opstamp, task in self.tasks.items() if uid_text(task.index_uid) != uid
        }
        sketches = self.parquet["Sketch"].items()
        self.parquet["Sketch"] = {key: split for key, split in sketches if split.index_uid != uid}
        return EMPTY_RESPONSE

    def index_metadata(self, request: pb.IndexMetadataRequest) -> Message:
        if request.HasField("index_uid"):
            return self._metadata_response(self.index(request.index_uid)["index_uid"])
        if not request.HasField("index_id"):
            raise ExpectedError("Internal")
        uid = self._uid_of(request.index_id)
        if uid is None:
            raise ExpectedError("NotFound", index(request.index_id))
        return self._metadata_response(uid)

    def indexes_metadata(self, request: pb.IndexesMetadataRequest) -> Message:
        response = pb.IndexesMetadataResponse()
        uids = set()
        for subrequest in request.subrequests:
            if subrequest.HasField("index_id"):
                uid = self._uid_of(subrequest.index_id)
                failure = pb.IndexMetadataFailure(
                    index_id=subrequest.index_id, reason=pb.INDEX_METADATA_FAILURE_REASON_NOT_FOUND
                )
            elif subrequest.HasField("index_uid"):
                uid = uid_text(subrequest.index_uid)
                failure = pb.IndexMetadataFailure(
                    index_uid=subrequest.index_uid,
                    reason=pb.INDEX_METADATA_FAILURE_REASON_NOT_FOUND,
                )
            else:
                uid = None
                failure = pb.IndexMetadataFailure(reason=pb.INDEX_METADATA_FAILURE_REASON_INTERNAL)
            if uid in self.indexes:
                uids.add(uid)
            else:
                response.failures.append(failure)
        if request.subrequests:
            response.indexes_metadata_json_zstd = self._metadata_of(uids)
        return response

    def _metadata_of(self, uids: Iterable[Any]) -> bytes:
        # Left uncompressed, because the comparison accepts both forms.
        return compact([self._metadata(uid) for uid in uids]).encode()

    def _matching_uids(self, patterns: Iterable[str]) -> list[str]:
        included = [pattern for pattern in patterns if pattern[:1] != "-"]
        excluded = [pattern[1:] for pattern in patterns if pattern[:1] == "-"]
        if "*" in included and not excluded:
            return list(self.indexes)
        for pattern in [*included, *excluded]:
            is_valid = (
                re.fullmatch(r"[a-zA-Z*][a-zA-Z0-9\-_.*]{0,254}", pattern) and "**" not in pattern
            )
            if not is_valid or ("*" not in pattern and len(pattern) < 3):
                raise ExpectedError("Internal")
        if not included:
            raise ExpectedError("Internal")

        def matches_any(index_id: str, candidates: list[str]) -> bool:
            # A pattern without a wildcard must match exactly.
            return any(
                index_id == pattern or ("*" in pattern and is_like(index_id, pattern))
                for pattern in candidates
            )

        ids = {uid: uid.partition(":")[0] for uid in self.indexes}
        return [
            uid
            for uid, name in ids.items()
            if matches_any(name, included) and not matches_any(name, excluded)
        ]

    def list_indexes_metadata(self, request: pb.ListIndexesMetadataRequest) -> Message:
        metadata_json = self._metadata_of(self._matching_uids(request.index_id_patterns))
        return pb.ListIndexesMetadataResponse(indexes_metadata_json_zstd=metadata_json)

    def list_index_stats(self, request: pb.ListIndexStatsRequest) -> Message:
        response = pb.ListIndexStatsResponse()
        for uid in self._matching_uids(request.index_id_patterns):
            stats = response.index_stats.add(index_uid=uid_message(uid))
            for state, field in zip(
                STATES, ("staged", "published", "marked_for_deletion"), strict=True
            ):
                in_state = [
                    split
                    for split in self.splits.values()
                    if (split.index_uid, split.state) == (uid, state)
                ]
                size = sum(split.document["footer_offsets"]["end"] for split in in_state)
                counts = pb.SplitStats(num_splits=len(in_state), total_size_bytes=size)
                getattr(stats, field).CopyFrom(counts)
        return response

    # Sources

    def _index_with_source(self, uid: common_pb2.IndexUid, source_id: str) -> Document:
        metadata = self.index(uid)
        if source_id not in metadata["sources"]:
            raise ExpectedError("NotFound", source(source_id, uid.index_id))
        return metadata

    def add_source(self, request: pb.AddSourceRequest) -> Message:
        metadata = self.index(request.index_uid)
        config = json.loads(request.source_config_json)
        if config["source_id"] in metadata["sources"]:
            raise ExpectedError(
                "AlreadyExists", source(config["source_id"], request.index_uid.index_id)
            )
        metadata["sources"][config["source_id"]] = config
        metadata["checkpoint"].setdefault(config["source_id"], {})
        return EMPTY_RESPONSE

    def update_source(self, request: pb.UpdateSourceRequest) -> Message:
        config = json.loads(request.source_config_json)
        metadata = self._index_with_source(request.index_uid, config["source_id"])
        metadata["sources"][config["source_id"]] = config
        return EMPTY_RESPONSE

    def toggle_source(self, request: pb.ToggleSourceRequest) -> Message:
        metadata = self._index_with_source(request.index_uid, request.source_id)
        metadata["sources"][request.source_id]["enabled"] = request.enable
        return EMPTY_RESPONSE

    def delete_source(self, request: pb.DeleteSourceRequest) -> Message:
        metadata = self._index_with_source(request.index_uid, request.source_id)
        del metadata["sources"][request.source_id]
        metadata["checkpoint"].pop(request.source_id, None)
        source_key = (metadata["index_uid"], request.source_id)
        self.shards = {key: shard for key, shard in self.shards.items() if key[:2] != source_key}
        return EMPTY_RESPONSE

    def reset_source_checkpoint(self, request: pb.ResetSourceCheckpointRequest) -> Message:
        self.index(request.index_uid)["checkpoint"].pop(request.source_id, None)
        return EMPTY_RESPONSE

    # Splits

    def stage_splits(self, request: pb.StageSplitsRequest) -> Message:
        documents = json.loads(request.split_metadata_list_serialized_json)
        uid = uid_text(request.index_uid)
        ids = [document["split_id"] for document in documents]
        staged = self._stageable_ids({key: self.splits.get((uid, key)) for key in ids}, ids)
        if ids:
            self.index(request.index_uid)
        if len(staged) < len(ids):
            raise ExpectedError("FailedPrecondition", splits(*set(ids) - set(staged)))
        for document in documents:
            document["node_id"] = document["node_id"].partition("/")[0]
            document["tags"] = sorted(set(document["tags"]))
            split = ModelSplit(uid, document | {"index_uid": uid}, self.now, self.now)
            self.splits[split.key] = split
        return EMPTY_RESPONSE

    @staticmethod
    def _stageable_ids(existing: dict[str, ModelSplit | None], ids: list[str]) -> list[str]:
        """Return the IDs that are new or still staged."""
        stageable = [
            key for key in ids if (split := existing[key]) is None or split.state == "Staged"
        ]
        if len(set(stageable)) < len(stageable):
            raise ExpectedError("Db")
        return stageable

    def publish_splits(self, request: pb.PublishSplitsRequest) -> Message:
        uid = uid_text(request.index_uid)
        advance = self._prepare_delta(request)
        staged = set(request.staged_split_ids)
        replaced = set(request.replaced_split_ids)
        requested = {key: self.splits.get((uid, key)) for key in staged | replaced}
        missing = [key for key, split in requested.items() if split is None]
        if missing:
            raise ExpectedError("NotFound", splits(*missing))
        existing = {key: split for key, split in requested.items() if split is not None}
        for ids, state in ((staged, "Staged"), (replaced, "Published")):
            in_wrong_state = [key for key in ids if existing[key].state != state]
            if in_wrong_state:
                raise ExpectedError("FailedPrecondition", splits(*in_wrong_state))
        advance()
        for split in existing.values():
            split.state = "Published" if split.state == "Staged" else "MarkedForDeletion"
            split.updated = self.now
            split.published = self.now
        return EMPTY_RESPONSE

    def _prepare_delta(self, request: Any) -> Callable[[], object]:
        """Validate a publish request's checkpoint delta, and return a function that applies it."""
        metadata = self.index(request.index_uid)
        if not request.HasField("index_checkpoint_delta_json_opt"):
            return lambda: None
        delta = json.loads(request.index_checkpoint_delta_json_opt)
        source_id = delta["source_id"]
        intervals = delta["source_delta"]["per_partition"]
        config = self._index_with_source(request.index_uid, source_id)["sources"][source_id]
        if config["source_type"] == "ingest" or "notifications" in (config.get("params") or ()):
            return self._prepare_shard_delta(request, source_id, intervals)
        positions = metadata["checkpoint"].get(source_id, {})
        if any(
            position_key(positions.get(key, "")) > position_key(interval["from"])
            for key, interval in intervals.items()
        ):
            entity = checkpoint_delta(source_id, request.index_uid.index_id)
            raise ExpectedError("FailedPrecondition", entity)
        new_positions = positions | {key: interval["to"] for key, interval in intervals.items()}
        return lambda: metadata["checkpoint"].update(
            {source_id: new_positions} if intervals else {}
        )

    def _prepare_shard_delta(
        self, request: Any, source_id: str, intervals: dict[str, dict[str, str]]
    ) -> Callable[[], None]:
        if not request.HasField("publish_token_opt"):
            raise ExpectedError("InvalidArgument")
        queue = f"{uid_text(request.index_uid)}/{source_id}"
        shards = self.shards_of(request.index_uid, source_id)
        if not shards.keys() >= intervals.keys():
            raise ExpectedError("NotFound", {"shard": {"queue_id": queue}})
        affected = {key: shards[key] for key in intervals}
        token = request.publish_token_opt
        with_token = [key for key, shard in affected.items() if shard.HasField("publish_token")]
        not_owned = {
            key for key in affected if key not in with_token or affected[key].publish_token != token
        }
        if not_owned and not is_ordered_token(token):
            raise ExpectedError("InvalidArgument")
        if not_owned:
            entities = [{"queue_id": f"{queue}/{key}"} for key in not_owned]
            raise ExpectedError("InvalidPublishToken", *entities)
        for key, shard in affected.items():
            if position_key(shard.publish_position_inclusive.position.decode()) > position_key(
                intervals[key]["from"]
            ):
                raise ExpectedError("InvalidArgument")

        def apply() -> None:
            for key, shard in affected.items():
                shard.publish_position_inclusive.position = intervals[key]["to"].encode()
                if intervals[key]["to"][:1] == "~":
                    shard.shard_state = ingest_pb2.SHARD_STATE_CLOSED

        return apply

    def _existing_splits(
        self, request: Any, *, is_any_incarnation: bool = False
    ) -> list[ModelSplit]:
        """Return the requested splits that exist. If there are none, the index must exist."""
        uid = uid_text(request.index_uid)
        existing = [
            self.splits[uid, key] for key in set(request.split_ids) if (uid, key) in self.splits
        ]
        if not existing and not (is_any_incarnation and self._uid_of(request.index_uid.index_id)):
            self.index(request.index_uid)
        return existing

    def mark_splits_for_deletion(self, request: pb.MarkSplitsForDeletionRequest) -> Message:
        self._mark(self._existing_splits(request, is_any_incarnation=True))
        return EMPTY_RESPONSE

    def _mark(self, targets: Iterable[ModelSplit]) -> None:
        for split in targets:
            if split.state != "MarkedForDeletion":
                split.state = "MarkedForDeletion"
                split.updated = self.now

    def delete_splits(self, request: pb.DeleteSplitsRequest) -> Message:
        targets = self._existing_splits(request)
        self._check_marked(targets)
        for split in targets:
            del self.splits[split.key]
        return EMPTY_RESPONSE

    @staticmethod
    def _check_marked(targets: Iterable[ModelSplit]) -> None:
        unmarked = [split.key[1] for split in targets if split.state != "MarkedForDeletion"]
        if unmarked:
            raise ExpectedError("FailedPrecondition", splits(*unmarked))

    def update_splits_delete_opstamp(self, request: pb.UpdateSplitsDeleteOpstampRequest) -> Message:
        for split in self._existing_splits(request) if request.split_ids else []:
            if split.document["delete_opstamp"] != request.delete_opstamp:
                split.document["delete_opstamp"] = request.delete_opstamp
                split.updated = self.now
        return pb.UpdateSplitsDeleteOpstampResponse()

    # Metrics and sketch splits

    def stage_parquet_splits(self, request: pb.StageMetricsSplitsRequest) -> Message:
        table = self.parquet[self._family]
        documents = {
            document["split_id"]: document
            for document in map(json.loads, request.splits_metadata_json)
        }
        ids = [json.loads(text)["split_id"] for text in request.splits_metadata_json]
        staged = self._stageable_ids({key: table.get(key) for key in ids}, ids)
        for key in staged:
            if documents[key]["index_uid"] not in self.indexes:
                raise ExpectedError("NotFound", index(request.index_uid.index_id))
        for key in staged:
            old = table.get(key)
            uid = old.index_uid if old else documents[key]["index_uid"]
            table[key] = ModelSplit(uid, documents[key], old.created if old else self.now, self.now)
        if len(staged) < len(ids):
            # The remaining splits are staged despite the error.
            raise ExpectedError("FailedPrecondition", splits(*set(ids) - set(staged)))
        return EMPTY_RESPONSE

    def publish_parquet_splits(self, request: pb.PublishMetricsSplitsRequest) -> Message:
        advance = self._prepare_delta(request)
        for split_ids, state in (
            (request.staged_split_ids, "Staged"),
            (request.replaced_split_ids, "Published"),
        ):
            in_state = [
                split
                for split in self._existing_parquet(request, split_ids)
                if split.state == state
            ]
            if len(in_state) < len(split_ids):
                variant = "NotFound" if state == "Staged" else "FailedPrecondition"
                raise ExpectedError(variant, splits(*split_ids))
        advance()
        for split in self._existing_parquet(request, request.replaced_split_ids):
            split.state = "MarkedForDeletion"
            split.updated = self.now
        for split in self._existing_parquet(request, request.staged_split_ids):
            split.state = "Published"
            split.updated = self.now
            split.published = self.now
        return EMPTY_RESPONSE

    def _existing_parquet(self, request: Any, split_ids: Iterable[str]) -> list[ModelSplit]:
        candidates = [self.parquet[self._family].get(key) for key in set(split_ids)]
        uid = uid_text(request.index_uid)
        return [split for split in candidates if split is not None and split.index_uid == uid]

    def mark_parquet_splits_for_deletion(self, request: Any) -> Message:
        self._mark(self._existing_parquet(request, request.split_ids))
        return EMPTY_RESPONSE

    def delete_parquet_splits(self, request: Any) -> Message:
        targets = self._existing_parquet(request, request.split_ids)
        self._check_marked(targets)
        for split in targets:
            del self.parquet[self._family][split.key[1]]
        return EMPTY_RESPONSE

    def list_parquet_splits(self, request: Any) -> Message:
        query = json.loads(request.query_json)
        matches = [
            compact({"state": split.state, "metadata": split.document})
            for _, split in sorted(self.parquet[self._family].items())
            if matches_parquet_query(query, split)
        ]
        return pb.ListMetricsSplitsResponse(splits_serialized_json=matches[: query["limit"]])

    # Delete tasks

    def create_delete_task(self, request: pb.DeleteQuery) -> Message:
        self.index(request.index_uid)
        opstamp = self._actual_response.opstamp
        assert opstamp > max(self.tasks, default=0)
        self.tasks[opstamp] = request
        return pb.DeleteTask(opstamp=opstamp, delete_query=request)

    def _tasks(self, uid: common_pb2.IndexUid) -> dict[int, pb.DeleteQuery]:
        return {opstamp: task for opstamp, task in self.tasks.items() if task.index_uid == uid}

    def list_delete_tasks(self, request: pb.ListDeleteTasksRequest) -> Message:
        tasks = [
            pb.DeleteTask(opstamp=opstamp, delete_query=task)
            for opstamp, task in self._tasks(request.index_uid).items()
            if opstamp > request.opstamp_start
        ]
        return pb.ListDeleteTasksResponse(delete_tasks=tasks)

    def last_delete_opstamp(self, request: pb.LastDeleteOpstampRequest) -> Message:
        last = max(self._tasks(request.index_uid), default=0)
        return pb.LastDeleteOpstampResponse(last_delete_opstamp=last)

    # Shards

    def open_shards(self, request: pb.OpenShardsRequest) -> Message:
        response = pb.OpenShardsResponse()
        for subrequest in request.subrequests:
            if uid_text(subrequest.index_uid) not in self.indexes or not subrequest.HasField(
                "doc_mapping_uid"
            ):
                # Shards from earlier subrequests remain open.
                raise ExpectedError("Db")
            key = (
                uid_text(subrequest.index_uid),
                subrequest.source_id,
                subrequest.shard_id.shard_id.decode(),
            )
            new = ingest_pb2.Shard(
                index_uid=subrequest.index_uid,
                source_id=subrequest.source_id,
                shard_id=subrequest.shard_id,
                ingester_id=subrequest.ingester_id,
                follower_id=subrequest.follower_id if subrequest.HasField("follower_id") else None,
                shard_state=ingest_pb2.SHARD_STATE_OPEN,
                publish_position_inclusive=ingest_pb2.Position(),
                publish_token=subrequest.publish_token
                if subrequest.HasField("publish_token")
                else None,
                doc_mapping_uid=subrequest.doc_mapping_uid,
                update_timestamp=self.now,
            )
            shard = self.shards.setdefault(key, new)
            response.subresponses.add(subrequest_id=subrequest.subrequest_id, open_shard=shard)
        return response

    def acquire_shards(self, request: pb.AcquireShardsRequest) -> Message:
        response = pb.AcquireShardsResponse()
        token = request.publish_token
        for shard in self._shards(request, {message.shard_id for message in request.shard_ids}):
            current_token = shard.publish_token
            are_ordered = is_ordered_token(token) and is_ordered_token(current_token)
            if not are_ordered or current_token <= token:
                shard.publish_token = token
                response.acquired_shards.append(shard)
        return response

    def shards_of(self, uid: common_pb2.IndexUid, source_id: str) -> dict[str, ingest_pb2.Shard]:
        """Return the shards of a source by ID."""
        source_key = uid_text(uid), source_id
        return {key[2]: shard for key, shard in self.shards.items() if key[:2] == source_key}

    def _shards(self, request: Any, ids: set[bytes] | None = None) -> list[ingest_pb2.Shard]:
        source_key = uid_text(request.index_uid), request.source_id
        shards = [shard for key, shard in sorted(self.shards.items()) if key[:2] == source_key]
        return [shard for shard in shards if ids is None or shard.shard_id.shard_id in ids]

    def delete_shards(self, request: pb.DeleteShardsRequest) -> Message:
        ids = [shard_id.shard_id for shard_id in request.shard_ids]
        retained = {
            shard.shard_id.shard_id
            for shard in self._shards(request, set(ids))
            if not request.force and shard.publish_position_inclusive.position[:1] != b"~"
        }
        for shard_id in set(ids) - retained:
            self.shards.pop(
                (uid_text(request.index_uid), request.source_id, shard_id.decode()), None
            )
        if not ids:
            return pb.DeleteShardsResponse()
        return pb.DeleteShardsResponse(
            index_uid=request.index_uid,
            source_id=request.source_id,
            successes=[
                shard_id for shard_id in request.shard_ids if shard_id.shard_id not in retained
            ],
            failures=[
                ingest_pb2.ShardId(shard_id=shard_id)
                for shard_id in dict.fromkeys(ids)
                if shard_id in retained
            ],
        )

    def list_shards(self, request: pb.ListShardsRequest) -> Message:
        response = pb.ListShardsResponse()
        # Subrequests for the same source are merged.
        states: dict[tuple[str, str], set[int]] = {}
        for subrequest in request.subrequests:
            states.setdefault((uid_text(subrequest.index_uid), subrequest.source_id), set()).add(
                subrequest.shard_state
            )
        for (uid, source_id), requested_states in states.items():
            index_uid = uid_message(uid)
            shards = self._shards(pb.ListShardsSubrequest(index_uid=index_uid, source_id=source_id))
            if requested_states <= set(ingest_pb2.ShardState.values()[1:]):
                shards = [shard for shard in shards if shard.shard_state in requested_states]
            response.subresponses.add(index_uid=index_uid, source_id=source_id, shards=shards)
        return response

    # Templates

    def create_index_template(self, request: pb.CreateIndexTemplateRequest) -> Message:
        template = json.loads(request.index_template_json)
        name = template["template_id"]
        if name in self.templates and not request.overwrite:
            raise ExpectedError("AlreadyExists", {"index_template": {"template_id": name}})
        self.templates[name] = template | {"text": request.index_template_json}
        return EMPTY_RESPONSE

    def get_index_template(self, request: pb.GetIndexTemplateRequest) -> Message:
        if request.template_id not in self.templates:
            raise ExpectedError(
                "NotFound", {"index_template": {"template_id": request.template_id}}
            )
        text = self.templates[request.template_id]["text"]
        return pb.GetIndexTemplateResponse(index_template_json=text)

    def list_index_templates(self, _: pb.ListIndexTemplatesRequest) -> Message:
        texts = [template["text"] for _, template in sorted(self.templates.items())]
        return pb.ListIndexTemplatesResponse(index_templates_json=texts)

    def delete_index_templates(self, request: pb.DeleteIndexTemplatesRequest) -> Message:
        for name in request.template_ids:
            self.templates.pop(name, None)
        return EMPTY_RESPONSE

    def find_index_template_matches(self, request: pb.FindIndexTemplateMatchesRequest) -> Message:
        response = pb.FindIndexTemplateMatchesResponse()
        for index_id in sorted(set(request.index_ids)):
            matches = []
            for name, template in self.templates.items():
                patterns = template["index_id_patterns"]
                excluded = [
                    is_like(index_id, pattern[1:]) for pattern in patterns if pattern[0] == "-"
                ]
                is_match = any(
                    is_like(index_id, pattern) for pattern in patterns if pattern[0] != "-"
                )
                # An ID is excluded only if it matches every negative pattern.
                if is_match and not (excluded and all(excluded)):
                    matches.append((-template["priority"], name, template["text"]))
            if matches:
                _, name, text = min(matches)
                response.matches.add(index_id=index_id, template_id=name, index_template_json=text)
        return response


# Split queries. Timestamp filters apply to the model's logical timestamps.


def satisfies(bound: Any, value: float, compare: Callable[[Any, Any], Any]) -> bool:
    """Return whether a value satisfies a bound. `compare` is `operator.ge` or `operator.le`."""
    if bound == "Unbounded":
        return True
    ((kind, limit),) = bound.items()
    return bool(compare(value, limit)) and (kind == "Included" or value != limit)


def within(bounds: Document, start: float, end: float | None = None) -> bool:
    """Return whether a value lies within the bounds, or a range overlaps them."""
    last = start if end is None else end
    return satisfies(bounds["start"], last, operator.ge) and satisfies(
        bounds["end"], start, operator.le
    )


def has_tags(ast: Any, tags: Iterable[str]) -> bool:
    """Evaluate a tag filter. An empty `And` or `Or` is true."""
    ((kind, content),) = ast.items()
    if kind == "Tag":
        return (content["tag"] in tags) is bool(content["is_present"])
    results = [has_tags(child, tags) for child in content]
    return not results or (all(results) if kind == "And" else any(results))


def maturity(split: ModelSplit) -> int:
    """Return when a split becomes mature, in Unix seconds."""
    document = split.document
    created = document["created_at" if "created_at" in document else "create_timestamp"]
    created = created["secs_since_epoch"] if isinstance(created, dict) else created
    period = document["maturity"].get("maturation_period_millis")
    return 0 if period is None else created + period // 1000


def matches_maturity(bound: Any, split: ModelSplit) -> bool:
    """Apply the `mature` filter: `Included` selects mature splits and `Excluded` immature ones."""
    if bound == "Unbounded":
        return True
    ((kind, (year, day, hour, minute, second, _, offset, *_)),) = bound.items()
    start = datetime(year, 1, 1, hour, minute, second, tzinfo=UTC)
    moment = (start + timedelta(days=day - 1, hours=-offset)).timestamp()
    return (maturity(split) <= max(moment, 0)) is (kind == "Included")


def matches_query(query: Document, split: ModelSplit) -> bool:
    """Return whether a split matches a `ListSplitsQuery`."""
    document = split.document
    time_range = split.document["time_range"] or {}
    included = query.get("included_split_ids")
    latest = query["max_time_range_end"]
    return (
        (query["index_uids"] is None or split.index_uid in query["index_uids"])
        and query["node_id"] in (None, document["node_id"])
        and (not query["split_states"] or split.state in query["split_states"])
        and (not included or split.key[1] in included)
        and split.key[1] not in query["excluded_split_ids"]
        and (query["after_split"] is None or split.key > tuple(query["after_split"]))
        and (query["tags"] is None or has_tags(query["tags"], document["tags"]))
        # A split without a time range matches any `time_range`, but no `max_time_range_end`.
        and (not time_range or within(query["time_range"], time_range["start"], time_range["end"]))
        and (latest is None or (bool(time_range) and time_range["end"] <= latest))
        and matches_maturity(query["mature"], split)
        and within(query["update_timestamp"], split.updated)
        and within(query["create_timestamp"], split.created)
        and within(query["delete_opstamp"], document["delete_opstamp"])
    )


def sort_key(query: Document, split: ModelSplit) -> tuple[Any, ...]:
    """Return a split's sort key for a `ListSplitsQuery`."""
    keys: dict[str, tuple[Any, ...]] = {
        "None": (),
        # NULL comes last.
        "Staleness": (
            split.document["delete_opstamp"],
            math.inf if split.published is None else split.published,
        ),
        "IndexUid": split.key,
        "MaturityTimestamp": (maturity(split), split.key[1]),
    }
    return keys[query["sort_by"]] + (() if query["offset"] is None else (split.key[1],))


def matches_parquet_query(query: Document, split: ModelSplit) -> bool:
    """Return whether a split matches a `ListParquetSplitsQuery`."""
    document = split.document
    time_range = split.document["time_range"]
    start = time_range["start_secs"]
    end = time_range["end_secs"]
    if query["sort_fields"] is not None:
        if document.get("window_start") is None and query["time_range"] != OPEN_RANGE:
            return False
        start = document.get("window_start", 0)
        end = start + document["window_duration_secs"]
    names = query["metric_names"]
    latest = query["max_time_range_end"]
    return (
        query["index_uid"] == split.index_uid
        and (not query["split_states"] or split.state in query["split_states"])
        and (not names or not set(names).isdisjoint(document["metric_names"]))
        and all(
            query[f"tag_{key}"] in (None, *document["low_cardinality_tags"].get(key, ()))
            for key in ("service", "env", "datacenter", "region", "host")
        )
        and query["sort_fields"] in (None, document["sort_fields"])
        and (query["after_split_id"] is None or split.key[1] > query["after_split_id"])
        and within(query["time_range"], start, end)
        and (latest is None or time_range["end_secs"] <= latest)
        and matches_maturity(query["mature"], split)
        # Timestamps are rounded to the nearest second.
        and within(query["update_timestamp"], int(split.updated + 0.5))
        and within(query["create_timestamp"], int(split.created + 0.5))
        and within(query["delete_opstamp"], 0)
    )
