"""Prints the plan of `reopen-shards`, runs it, and confirms the result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from proxy import errors
from proxy.addresses import Target
from proxy.cli.reopen import target
from proxy.cli.reopen.cluster import Cluster
from proxy.cli.reopen.plan import Plan, find_behind_by_node, make_plan
from proxy.cli.terminal import print_lines
from proxy.config import config_path, load_config
from proxy.ids import index_id_of
from proxy.postgres import Database
from proxy.server.audit import AuditOutcome
from proxy.server.audit import log as audit_log
from proxy.status.text import format_table
from proxy.telemetry.logs import configure_logs


async def reopen_shards(node: Target | None, config_file: str | None, *, is_confirmed: bool) -> int:
    """Print the plan, and run it if confirmed. Return 1 if a queue may still be at risk."""
    config = load_config(config_path(config_file), services=["metastore"])
    configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets)
    database = Database(config.database_uri, config.pool, read_only=False, needs_primary=True)
    print_lines(*(f"warning: {warning}" for warning in database.uri.warnings), err=True)
    cluster = await Cluster.discover(
        node or Target(config.local_address, config.grpc_listen_port), config
    )
    plan = await make_plan(cluster, database)
    print_lines(f"Target:    {database.uri}", f"Indexers:  {', '.join(plan.indexers) or 'none'}")
    if plan.repairs:
        print_lines("", *_repair_lines(plan))
        if is_confirmed:
            await _apply(plan, database)
            await _confirm(plan, cluster)
            print_lines("", f"Reopened {len(plan.repairs):,} shard(s).")
        else:
            print_lines("", "Nothing was changed. Add --yes to reopen these shards.")
    if omissions := list(_omissions(plan)):
        print_lines("", *(f"error: {omission}" for omission in omissions), err=True)
        raise errors.Unavailable("the control plane can still discard queues: see docs/failover.md")
    if is_confirmed or not plan.repairs:
        print_lines("", "The database lists every queue. Continue with docs/failover.md.")
    return 0


def _repair_lines(plan: Plan) -> list[str]:
    rows = [("INDEX", "SHARD", "INDEXER", "ROW", "QUEUED", "LOST")]
    for shard, repair in plan.repairs.items():
        rows.append(
            (
                index_id_of(shard.index_uid),
                shard.shard_id,
                repair.queue.leader_id,
                "missing" if repair.stored is None else "behind",
                "unknown" if repair.queued_documents is None else f"{repair.queued_documents:,}",
                f"{repair.lost_documents:,}",
            )
        )
    return format_table(rows)


def _omissions(plan: Plan) -> Iterator[str]:
    if not plan.indexers and not plan.absent_indexers:
        yield "gossip lists no indexer: check that --node is a member of Quickwit's cluster"
    for node_id, reason in sorted(plan.absent_indexers.items()):
        yield f"indexer `{node_id}` has not listed its queues: {reason}"
    queued: Counter[str] = Counter()
    for orphan in plan.orphans:
        queued[orphan.queue.index_uid] += orphan.queued_documents or 0
    for index_uid, documents in queued.items():
        yield (
            f"the database lacks index `{index_uid}` or its `_ingest-source`, so at least "
            f"{documents:,} queued document(s) cannot be saved"
        )


async def _apply(plan: Plan, database: Database) -> None:
    """Write the rows, and the audit entry even if that fails."""
    # If the connection is lost, the commit may have succeeded.
    outcome = AuditOutcome.UNKNOWN
    try:
        await target.reopen(database, [repair.queue for repair in plan.repairs.values()])
        outcome = AuditOutcome.SUCCEEDED
    finally:
        fields = {
            "rpc": "ReopenShards",
            "outcome": outcome.value,
            "database": str(database.uri),
            "shards": len(plan.repairs),
        }
        audit_log.info("audit", extra=fields)


async def _confirm(plan: Plan, cluster: Cluster) -> None:
    """Raise `Unavailable` unless the rows have reached Quickwit. Two copies can look alike."""
    queues = {shard: repair.queue for shard, repair in plan.repairs.items()}
    for node_id, shards in (await find_behind_by_node(cluster, queues)).items():
        if shards:
            raise errors.Unavailable(
                f"the rows were written, but primary node `{node_id}` lacks {len(shards):,} of "
                "them: check that it uses the same database, and run the command again"
            )
