"""A valid example request for every RPC, and the data that those requests refer to."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from proxy.proto.quickwit import common_pb2, ingest_pb2
from tests.support.documents import (
    DOC_MAPPING_UID,
    INGEST,
    ULID_TEXT,
    Document,
    compact,
    delta,
    immature,
    index_config,
    parquet_query,
    parquet_split,
    shard_ids,
    source_config,
    split_metadata,
    split_query,
    uid_text,
)
from tests.support.model import FAMILIES

# The reads that a replica node serves by default.
SIX_READS = (
    "IndexMetadata",
    "IndexesMetadata",
    "ListIndexesMetadata",
    "ListSplits",
    "ListMetricsSplits",
    "ListSketchSplits",
)


def template(template_id: str) -> str:
    """Return the JSON of an index template that matches `logs-*`."""
    fields = {"template_id": template_id, "index_id_patterns": ["logs-*"]}
    return compact({"version": "0.9", **fields, "doc_mapping": {}, "priority": 1})


def requests(uid: common_pb2.IndexUid, empty_index_uid: common_pb2.IndexUid) -> dict[str, Document]:
    """Return the fields of a valid request for each RPC, by RPC name."""
    index_uid = uid_text(uid)
    config = index_config()
    config["doc_mapping"] |= {"doc_mapping_uid": ULID_TEXT, "max_num_partitions": 7}
    index_fields = {"index_uid": uid}
    source_fields = {**index_fields, "source_id": "source"}
    parts = ("doc_mapping", "indexing_settings", "ingest_settings", "search_settings")
    publish = {
        **index_fields,
        "staged_split_ids": ["staged"],
        "replaced_split_ids": ["published"],
        "index_checkpoint_delta_json_opt": delta("kafka-a", p=("", "1")),
        "publish_token_opt": ULID_TEXT,
    }
    open_subrequest = {
        **source_fields,
        "subrequest_id": 1,
        "shard_id": ingest_pb2.ShardId(shard_id=b"s2"),
        "ingester_id": "ingester-1",
        "follower_id": "ingester-2",
        "doc_mapping_uid": DOC_MAPPING_UID,
        "publish_token": ULID_TEXT,
    }
    bounds = {"start": {"Included": 1}, "end": {"Excluded": 2}}
    ranges = ("time_range", "delete_opstamp", "update_timestamp", "create_timestamp")
    numeric_filters = {"limit": 10, "max_time_range_end": 9, **dict.fromkeys(ranges, bounds)}
    query = split_query(
        index_uids=[index_uid], node_id="n", after_split=[index_uid, "a"], **numeric_filters
    )
    examples: dict[str, Document] = {
        "CreateIndex": {
            "index_config_json": compact(index_config("new")),
            "source_configs_json": [compact(source_config())],
        },
        "UpdateIndex": {
            **index_fields,
            **{f"{part}_json": compact(config[part]) for part in parts},
            "retention_policy_json_opt": '{"period":"30 days","schedule":"daily"}',
        },
        "IndexMetadata": {**index_fields, "index_id": "web-logs"},
        "IndexesMetadata": {"subrequests": [{**index_fields, "index_id": "web-logs"}]},
        "ListIndexesMetadata": {"index_id_patterns": ["web-*"]},
        "DeleteIndex": {"index_uid": empty_index_uid},
        "ListIndexStats": {"index_id_patterns": ["web-*"]},
        "ListSplits": {"query_json": compact(query)},
        "StageSplits": {
            **index_fields,
            "split_metadata_list_serialized_json": compact(
                [split_metadata("new", time_range={"start": 1, "end": 2}, maturity=immature(9))]
            ),
        },
        "PublishSplits": publish,
        "MarkSplitsForDeletion": {**index_fields, "split_ids": ["staged"]},
        "DeleteSplits": {**index_fields, "split_ids": ["marked"]},
        "ListStaleSplits": {**index_fields, "delete_opstamp": 1, "num_splits": 10},
        "UpdateSplitsDeleteOpstamp": {**index_fields, "split_ids": ["staged"], "delete_opstamp": 1},
        "AddSource": {**index_fields, "source_config_json": compact(source_config("new"))},
        "UpdateSource": {
            **index_fields,
            "source_config_json": compact(source_config(num_pipelines=2)),
        },
        "ToggleSource": {**index_fields, "source_id": "kafka-a", "enable": True},
        "DeleteSource": source_fields,
        "ResetSourceCheckpoint": source_fields,
        "LastDeleteOpstamp": index_fields,
        "CreateDeleteTask": {
            **index_fields,
            "start_timestamp": 1,
            "end_timestamp": 2,
            "query_ast": "{}",
        },
        "ListDeleteTasks": {**index_fields, "opstamp_start": 1},
        "OpenShards": {"subrequests": [open_subrequest]},
        "AcquireShards": {
            **source_fields,
            "shard_ids": shard_ids("s1"),
            "publish_token": ULID_TEXT,
        },
        "DeleteShards": {**source_fields, "shard_ids": shard_ids("s1"), "force": True},
        "PruneShards": {**source_fields, "max_age_secs": 1000, "max_count": 1, "interval_secs": 1},
        "ListShards": {"subrequests": [{**source_fields, "shard_state": 1}]},
        "CreateIndexTemplate": {"index_template_json": template("new"), "overwrite": True},
        "GetIndexTemplate": {"template_id": "stored"},
        "FindIndexTemplateMatches": {"index_ids": ["logs-1"]},
        "ListIndexTemplates": {},
        "DeleteIndexTemplates": {"template_ids": ["stored"]},
        "GetClusterIdentity": {},
    }
    for family in FAMILIES:
        document = parquet_split("new", index_uid, row_keys_proto=[1], window_start=60)
        list_query = parquet_query(index_uid, after_split_id="a", tag_env="x", **numeric_filters)
        examples |= {
            f"Stage{family}Splits": {**index_fields, "splits_metadata_json": [compact(document)]},
            f"Publish{family}Splits": publish,
            f"List{family}Splits": {**index_fields, "query_json": compact(list_query)},
            f"Mark{family}SplitsForDeletion": {**index_fields, "split_ids": ["staged"]},
            f"Delete{family}Splits": {**index_fields, "split_ids": ["marked"]},
        }
    return examples


async def populate_metastore(call: Callable[..., Awaitable[Any]]) -> dict[str, Document]:
    """Populate an empty metastore and return the example requests.

    Args:
        call: Invokes an RPC as `call(rpc_name, **fields)`.
    """
    sources = [compact(source_config(enabled=False)), compact(INGEST)]
    configs = [compact(index_config(index_id)) for index_id in ("web-logs", "empty")]
    created = await call("CreateIndex", index_config_json=configs[0], source_configs_json=sources)
    uid = created.index_uid
    index_fields = {"index_uid": uid}
    split_ids = ("staged", "published", "marked")
    splits_json = compact(list(map(split_metadata, split_ids)))
    await call("StageSplits", **index_fields, split_metadata_list_serialized_json=splits_json)
    for family in FAMILIES:
        documents = [compact(parquet_split(name, uid_text(uid))) for name in split_ids]
        await call(f"Stage{family}Splits", **index_fields, splits_metadata_json=documents)
    for family in ("", *FAMILIES):
        await call(f"Publish{family}Splits", **index_fields, staged_split_ids=split_ids[1:])
        await call(f"Mark{family}SplitsForDeletion", **index_fields, split_ids=["marked"])
    await call("CreateDeleteTask", **index_fields, query_ast="{}")
    await call("CreateIndexTemplate", index_template_json=template("stored"))
    await call("GetClusterIdentity")
    empty_index = await call("CreateIndex", index_config_json=configs[1])
    examples = requests(uid, empty_index.index_uid)
    (open_subrequest,) = examples["OpenShards"]["subrequests"]
    await call("OpenShards", subrequests=[{**open_subrequest, "shard_id": shard_ids("s1")[0]}])
    return examples
