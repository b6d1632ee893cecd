"""The `restore` command."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from proxy.cli.progress import ProgressDisplay
from proxy.config import config_path, load_config
from proxy.postgres import Database
from proxy.restore import BackupError
from proxy.restore.backup_file import BackupFile
from proxy.restore.plan import IndexPlan, RestorePlan
from proxy.restore.restorer import Restorer
from proxy.server.audit import AuditOutcome
from proxy.server.audit import log as audit_log
from proxy.status.text import format_duration, format_table
from proxy.telemetry.logs import configure_logs

_COLUMNS: Final = ("INDEX", "ADD SPLITS", "ADD DOCUMENTS", "RETIRE SPLITS", "RETIRE DOCUMENTS", "")
_FORCE_WARNING: Final = (
    "Documents may be duplicated, and splits that Quickwit has deleted since the last sync come "
    "back without their files."
)


async def restore_backup(
    path: Path, config_file: str | None, *, is_confirmed: bool, force: bool, allow_incomplete: bool
) -> int:
    """Print the plan, and run it if confirmed. Return 1 if anything is, or would be, left out."""
    config = load_config(config_path(config_file), services=["metastore"])
    database = Database(config.database_uri, config.pool, read_only=False, needs_primary=True)
    with ProgressDisplay() as display, BackupFile.open(path) as file:
        configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets)
        # The progress display already reports these.
        logging.getLogger("proxy.postgres.migrations").setLevel(logging.WARNING)
        backup = file.header.backup
        if backup.unreadable_tables and not allow_incomplete:
            raise BackupError(
                f"{path} is not a complete backup ({backup.describe_unreadable()}): use another "
                "replica node's cache, or add --allow-incomplete"
            )
        file.check(display.update)
        restorer = Restorer(file, database, force=force, on_progress=display.update)
        plan = await restorer.plan()
        display.print(f"File:    {path}, {describe_age(file)}")
        display.print(f"Target:  {database.uri}")
        for line in _plan_lines(file, plan, force=force):
            display.print(line)
        if not is_confirmed:
            display.print("\nNothing was changed. Add --yes to restore.")
            is_blocked = plan.is_other_cluster and not force
            is_partial = any(_is_partial(index, force=force) for index in plan.indexes)
            return 1 if is_blocked or is_partial else 0
        if plan.is_other_cluster and not force:
            raise BackupError(
                "the target is the metastore of another Quickwit cluster: check the URI, or add "
                "--force to restore the indexes next to that cluster's"
            )
        restored = await _apply(restorer, plan, display, _audit_fields(file, database), force=force)
        has_indexes = await restorer.build_indexes()

    added = sum(index.added.splits for index in restored)
    retired = sum(index.retired.splits for index in restored)
    click.echo(
        f"\nRestored {len(restored):,} of {len(plan.indexes):,} indexes: {added:,} splits added, "
        f"{retired:,} retired."
    )
    if not has_indexes:
        click.echo("Run `metastore-proxy migrate` as the tables' owner to build the sync indexes.")
    if len(restored) < len(plan.indexes) or any(index.malformed_splits for index in restored):
        raise BackupError("some indexes or splits were not restored, for the reasons given above")
    return 0


async def _apply(
    restorer: Restorer,
    plan: RestorePlan,
    display: ProgressDisplay,
    audit_fields: dict[str, object],
    *,
    force: bool,
) -> list[IndexPlan]:
    """Run a plan, write the audit entry even if that fails, and return the restored indexes."""
    restored: list[IndexPlan] = []
    outcome = AuditOutcome.UNKNOWN
    try:
        async for result in restorer.apply(plan):
            if not result.is_skipped(force=force):
                restored.append(result)
                continue
            # The target has changed since the plan was printed.
            for line in _index_messages(result, force=force):
                display.print(line)
        outcome = AuditOutcome.FAILED if plan.indexes and not restored else AuditOutcome.SUCCEEDED
    finally:
        fields = {
            "rpc": "Restore",
            "resource": " ".join(f"index/{item.index.index_uid}" for item in restored) or None,
            "outcome": outcome.value,
            **audit_fields,
            "forced": force,
            "skipped_indexes": len(plan.indexes) - len(restored),
        }
        audit_log.info("audit", extra=fields)
    return restored


def _audit_fields(file: BackupFile, database: Database) -> dict[str, object]:
    return {
        "file": str(file.path.resolve()),
        "synced_at": file.header.backup.complete_until.isoformat(),
        "database": str(database.uri),
    }


def describe_age(file: BackupFile) -> str:
    """Say when a cache was last in sync with its database."""
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(file.synced_at))
    return f"last synced {format_duration(time.time() - file.synced_at)} ago ({timestamp} UTC)"


def _is_partial(index: IndexPlan, *, force: bool) -> bool:
    return index.is_skipped(force=force) or index.malformed_splits > 0


def _plan_lines(file: BackupFile, plan: RestorePlan, *, force: bool) -> Iterator[str]:
    if plan.creates_schema:
        yield "         It is empty, so the schema will be created."
    yield ""
    rows: list[tuple[str, ...]] = [_COLUMNS]
    for index in plan.indexes:
        added = index.added
        retired = index.retired
        counts = (added.splits, added.documents, retired.splits, retired.documents)
        status = "skipped" if index.is_skipped(force=force) else ""
        rows.append((index.index.index_id, *(f"{count:,}" for count in counts), status))
    yield from format_table(rows)

    messages = [line for index in plan.indexes for line in _index_messages(index, force=force)]
    messages += [
        f"note: index `{index_id}` is only in the target, and is left alone"
        for index_id in plan.other_index_ids
    ]
    messages += [f"note: {note}" for note in plan.notes]
    if plan.is_other_cluster:
        messages.append("warning: the target belongs to another cluster, so --force is required")
    backup = file.header.backup
    if backup.is_redacted:
        messages.append("note: the file is from a search-only node, so it has no credentials")
    messages += [
        f"warning: the file's `{table}` table is missing or outdated"
        for table in backup.unreadable_tables
    ]
    if messages:
        yield ""
        yield from messages


def _index_messages(plan: IndexPlan, *, force: bool) -> Iterator[str]:
    name = f"index `{plan.index.index_id}`"
    conflicts = "; ".join(plan.conflicts)
    if plan.error is not None:
        yield f"error: {name} is skipped: {plan.error}"
        return
    if conflicts and not force:
        yield f"error: {name} is skipped: {conflicts}. Add --force to restore it anyway."
        return
    if conflicts:
        yield f"warning: {name} is restored anyway: {conflicts}. {_FORCE_WARNING}"
    if plan.malformed_splits:
        yield (
            f"error: {name}: {plan.malformed_splits:,} of its splits are left out, because they "
            "were malformed in the original database"
        )
    for note in plan.notes:
        yield f"note: {name}: {note}"
