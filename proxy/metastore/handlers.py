"""The dispatch table for the 42 unary RPCs. `list_splits` serves the streaming "ListSplits"."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeAlias

from google.protobuf.message import Message

from proxy.metastore import (
    delete_tasks,
    identity,
    index_reads,
    indexes,
    list_splits,
    parquet_splits,
    publish,
    shards,
    sources,
    splits,
    templates,
)
from proxy.metastore.index_reads import DatabaseIndexReader, IndexReader
from proxy.metastore.ingest_queues import GapListener
from proxy.metastore.splits import SplitTable
from proxy.postgres import QueryRunner

# Each handler takes its RPC's request type, and returns None if the response has no fields.
UnaryHandler: TypeAlias = Callable[[QueryRunner, Any], Awaitable[Message | None]]


def build_handlers(
    *, max_message_size: int, redact_secrets: bool, on_gap: GapListener
) -> dict[str, UnaryHandler]:
    """Return the handlers by RPC name. See `Metastore` for the arguments."""

    def with_reader(handler: Callable[[IndexReader, Any], Awaitable[Message]]) -> UnaryHandler:
        def handle(database: QueryRunner, request: Message) -> Awaitable[Message]:
            return handler(DatabaseIndexReader(database, redact_secrets=redact_secrets), request)

        return handle

    def size_limited(handler: Callable[..., Awaitable[Message]]) -> UnaryHandler:
        return partial(handler, max_message_size=max_message_size)

    metrics = SplitTable.METRICS
    sketches = SplitTable.SKETCHES
    return {
        # Indexes
        "CreateIndex": indexes.create_index,
        "UpdateIndex": indexes.update_index,
        "DeleteIndex": indexes.delete_index,
        "ListIndexStats": indexes.list_index_stats,
        "IndexMetadata": with_reader(index_reads.index_metadata),
        "IndexesMetadata": with_reader(index_reads.indexes_metadata),
        "ListIndexesMetadata": with_reader(index_reads.list_indexes_metadata),
        # Sources
        "AddSource": sources.add_source,
        "UpdateSource": sources.update_source,
        "ToggleSource": sources.toggle_source,
        "DeleteSource": sources.delete_source,
        "ResetSourceCheckpoint": sources.reset_source_checkpoint,
        # Splits
        "StageSplits": splits.stage_splits,
        "PublishSplits": partial(publish.publish_splits, on_gap=on_gap),
        "MarkSplitsForDeletion": splits.mark_splits_for_deletion,
        "DeleteSplits": splits.delete_splits,
        "UpdateSplitsDeleteOpstamp": splits.update_splits_delete_opstamp,
        "ListStaleSplits": size_limited(list_splits.list_stale_splits),
        # Metrics splits
        "StageMetricsSplits": partial(parquet_splits.stage_splits, metrics),
        "PublishMetricsSplits": partial(parquet_splits.publish_splits, metrics, on_gap=on_gap),
        "ListMetricsSplits": size_limited(partial(parquet_splits.list_splits, metrics)),
        "MarkMetricsSplitsForDeletion": partial(parquet_splits.mark_splits_for_deletion, metrics),
        "DeleteMetricsSplits": partial(parquet_splits.delete_splits, metrics),
        # Sketch splits
        "StageSketchSplits": partial(parquet_splits.stage_splits, sketches),
        "PublishSketchSplits": partial(parquet_splits.publish_splits, sketches, on_gap=on_gap),
        "ListSketchSplits": size_limited(partial(parquet_splits.list_splits, sketches)),
        "MarkSketchSplitsForDeletion": partial(parquet_splits.mark_splits_for_deletion, sketches),
        "DeleteSketchSplits": partial(parquet_splits.delete_splits, sketches),
        # Delete tasks
        "CreateDeleteTask": delete_tasks.create_delete_task,
        "LastDeleteOpstamp": delete_tasks.last_delete_opstamp,
        "ListDeleteTasks": size_limited(delete_tasks.list_delete_tasks),
        # Shards
        "OpenShards": shards.open_shards,
        "AcquireShards": shards.acquire_shards,
        "DeleteShards": shards.delete_shards,
        "PruneShards": shards.prune_shards,
        "ListShards": shards.list_shards,
        # Index templates
        "CreateIndexTemplate": templates.create_index_template,
        "GetIndexTemplate": templates.get_index_template,
        "FindIndexTemplateMatches": size_limited(templates.find_index_template_matches),
        "ListIndexTemplates": size_limited(templates.list_index_templates),
        "DeleteIndexTemplates": templates.delete_index_templates,
        # Cluster
        "GetClusterIdentity": identity.get_cluster_identity,
    }
