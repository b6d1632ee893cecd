"""The `restore` command."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

import click

from proxy.cli.progress import ProgressDisplay
from proxy.config import config_path, load_config
from proxy.postgres import Database
from proxy.restore import BackupError
from proxy.restore.backup_file import BackupFile
from proxy.restore.export import open_backup
from proxy.restore.plan import IndexPlan, RestorePlan
from proxy.restore.restorer import Restorer, plan_contents
from proxy.server.audit import AuditOutcome
from proxy.server.audit import log as audit_log
from proxy.status.text import format_duration, format_table
from proxy.telemetry.logs import configure_logs

_COLUMNS: Final = ("INDEX", "ADD SPLITS", "ADD DOCUMENTS", "REMOVE SPLITS", "REMOVE DOCUMENTS")
_FORCE_WARNING: Final = "warning: with --force, documents may be duplicated"
# A row that the janitor has deleted looks like one that was lost.
_JANITOR_WARNING: Final = (
    "warning: splits that Quickwit has deleted since the last sync come back without their files"
)
_STOP_WARNING: Final = (
    "warning: if Quickwit can reach the target, stop its indexers, control plane and janitor "
    "before restoring, as docs/recovery.md describes"
)
_DELETION_ADVICE: Final = (
    "Quickwit will delete documents, even after a forced restore: unless that is intended, stop "
    "its janitor now, and restore the file into an empty database instead"
)
_NEXT_STEP: Final = (
    "Next, continue with docs/recovery.md. If Quickwit was using the target during this restore, "
    "first stop it as described there, and restore again."
)


async def restore_backup(
    name: str,
    config_file: str | None,
    index_ids: Collection[str],
    *,
    is_confirmed: bool,
    force: bool,
    allow_incomplete: bool,
) -> int:
    """Print the plan, and run it if confirmed. Without a target, only check and list the file."""
    if name == "-" and sys.stdin.isatty():
        raise click.UsageError("standard input is a terminal: redirect it from the backup")
    config = load_config(config_path(config_file), is_node=False)
    database = None
    if is_confirmed or "metastore_uri" in config.origins:
        config = load_config(config_path(config_file), services=["metastore"])
        database = Database(config.database_uri, config.pool, read_only=False, needs_primary=True)
    with ProgressDisplay() as display, open_backup(name, Path(config.data_dir)) as file:
        configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets)
        # The progress display already reports these.
        logging.getLogger("proxy.postgres.migrations").setLevel(logging.WARNING)
        backup = file.header.backup
        if backup.unreadable_tables and not allow_incomplete:
            raise BackupError(
                f"{file.name} is not a complete backup ({backup.describe_unreadable()}): use "
                "another replica node's cache, or add --allow-incomplete"
            )
        if database is None:
            plan = await plan_contents(file, display.update, index_ids)
            display.print("\n".join(_plan_lines(file, plan, "none")))
            display.print("\nThe file is intact. Set QW_METASTORE_URI to plan a restore.")
            return _exit_status(plan.indexes)

        restorer = Restorer(file, database, display.update)
        plan = await restorer.plan(index_ids)
        display.print("\n".join(_plan_lines(file, plan, str(database.uri))))
        if not plan.creates_schema:
            display.print(_STOP_WARNING)
            if any(index.added.splits for index in plan.indexes):
                display.print(_JANITOR_WARNING)
        if plan.needs_force:
            display.print(_FORCE_WARNING)
        if plan.needs_force and not force:
            raise BackupError(
                "nothing was changed, because of the conflicts above: check the file and the URI, "
                "then select other indexes with --index, or add --force"
            )
        if not is_confirmed:
            display.print("\nNothing was changed. Add --yes to restore.")
            return _exit_status(plan.indexes)
        audit_fields = {
            "file": name if name == "-" else str(Path.cwd() / name),
            "synced_at": backup.complete_until.isoformat(),
            "database": str(database.uri),
            "forced": force,
        }
        restored = await _apply(restorer, plan, display, audit_fields)
        has_indexes = await restorer.build_indexes()
    _report_result(plan, restored, has_indexes=has_indexes)
    return 0


def _report_result(plan: RestorePlan, restored: list[IndexPlan], *, has_indexes: bool) -> None:
    """Print a summary, and raise `BackupError` unless all of the file's documents are safe."""
    added = sum(index.added.splits for index in restored)
    removed = sum(index.removed.splits for index in restored)
    has_deletions = any(index.deletions for index in restored)
    click.echo()
    if not has_deletions:
        click.echo(_NEXT_STEP)
    click.echo(
        f"Restored {len(restored):,} of {len(plan.indexes):,} indexes: {added:,} splits added, "
        f"{removed:,} removed."
    )
    if not has_indexes:
        click.echo("Run `metastore-proxy migrate` as the tables' owner to build the sync indexes.")
    if has_deletions:
        raise BackupError(_DELETION_ADVICE)
    if len(restored) < len(plan.indexes) or any(map(describe_omission, restored)):
        raise BackupError("some indexes or splits were not restored, for the reasons given above")


async def _apply(
    restorer: Restorer, plan: RestorePlan, display: ProgressDisplay, audit_fields: dict[str, object]
) -> list[IndexPlan]:
    """Run a plan, write the audit entry even if that fails, and return the restored indexes."""
    restored: list[IndexPlan] = []
    outcome = AuditOutcome.UNKNOWN
    try:
        async for result in restorer.apply(plan):
            if result.error is None:
                restored.append(result)
            else:
                display.print(f"error: {describe_omission(result)}")
        outcome = AuditOutcome.FAILED if plan.indexes and not restored else AuditOutcome.SUCCEEDED
    finally:
        fields = {
            "rpc": "Restore",
            "resource": " ".join(f"index/{item.index.index_uid}" for item in restored) or None,
            "outcome": outcome.value,
            **audit_fields,
            "skipped_indexes": len(plan.indexes) - len(restored),
        }
        audit_log.info("audit", extra=fields)
    return restored


def describe_age(file: BackupFile) -> str:
    """Say up to when a cache is known to be complete, by its database's clock."""
    complete_until = file.header.backup.complete_until
    age = format_duration(time.time() - complete_until.timestamp())
    text = f"last synced {age} ago ({complete_until:%Y-%m-%d %H:%M:%S} UTC)"
    metadata_complete_until = file.header.backup.metadata_complete_until or complete_until
    if metadata_complete_until < complete_until.replace(microsecond=0):
        difference = format_duration((complete_until - metadata_complete_until).total_seconds())
        text += f"; shards and other metadata are up to {difference} older"
    return text


def describe_omission(plan: IndexPlan) -> str | None:
    """Say which part of an index cannot be restored, if any."""
    if plan.error is not None:
        return f"index `{plan.index.index_id}` is skipped: {plan.error}"
    if plan.malformed_splits:
        return (
            f"index `{plan.index.index_id}`: {plan.malformed_splits:,} of its splits are left out, "
            "because they were malformed in the original database"
        )
    return None


def _exit_status(indexes: list[IndexPlan]) -> int:
    return 1 if any(index.deletions or describe_omission(index) for index in indexes) else 0


def _plan_lines(file: BackupFile, plan: RestorePlan, target: str) -> Iterator[str]:
    yield f"File:    {file.name}, {describe_age(file)}"
    yield f"Target:  {target}"
    if plan.creates_schema:
        yield "         It is empty, so the schema will be created."
    yield ""
    rows: list[tuple[str, ...]] = [_COLUMNS]
    for index in plan.indexes:
        added = index.added
        removed = index.removed
        counts = (added.splits, added.documents, removed.splits, removed.documents)
        rows.append((index.index.index_id, *(f"{count:,}" for count in counts)))
    yield from format_table(rows)
    if messages := list(_messages(file, plan)):
        yield ""
        yield from messages


def _messages(file: BackupFile, plan: RestorePlan) -> Iterator[str]:
    """Yield the most important messages last, where a long plan leaves them on the screen."""
    for index in plan.indexes:
        yield from (f"note: index `{index.index.index_id}`: {note}" for note in index.notes)
    yield from (f"note: {note}" for note in plan.notes)
    if file.header.backup.is_redacted:
        yield "note: the file is from a search-only node, so it has no credentials"
    if plan.is_unusual_owner:
        yield (
            "warning: this user is a superuser or does not own the database, so other users may be "
            "unable to read the new tables: connect as their usual owner"
        )
    for table in file.header.backup.unreadable_tables:
        yield f"warning: the file's `{table}` table is missing or outdated"
    for index in plan.indexes:
        yield from (f"conflict: index `{index.index.index_id}`: {item}" for item in index.conflicts)
        if omission := describe_omission(index):
            yield f"error: {omission}"
        yield from (f"error: index `{index.index.index_id}`: {item}" for item in index.deletions)
    if any(index.deletions for index in plan.indexes):
        yield f"error: {_DELETION_ADVICE}"
    if plan.is_other_cluster:
        yield (
            "conflict: the target has none of the file's indexes, so it may belong to another "
            "Quickwit cluster, whose merges would delete their files"
        )
