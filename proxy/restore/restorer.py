"""Plans and runs the restore of a whole database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import Final

import asyncpg
import msgspec

from proxy.cache.records import IDENTITY_KEY, BackupTable
from proxy.postgres import Database, migrations
from proxy.postgres.connector import close_quietly
from proxy.postgres.errors import describe
from proxy.postgres.migrations import DeferredOutcome, ProgressCallback
from proxy.postgres.schema import inspect_schema, translate_schema_errors
from proxy.restore import BackupError
from proxy.restore.backup_file import BackupFile, SavedIndex
from proxy.restore.index_restore import IndexRestore
from proxy.restore.plan import IndexPlan, RestorePlan
from proxy.restore.target import Target, to_postgres_time

APPLICATION_NAME: Final = "metastore-proxy-restore"
_SCHEMA_ADVICE: Final = "finish loading the PostgreSQL backup, or restore into an empty database"
_ADVICE: Final[dict[type[Exception], str]] = {
    asyncpg.InvalidSchemaNameError: "set `search_path` to a schema that this user may use",
    asyncpg.ReadOnlySQLTransactionError: "use a writable primary database",
}


class _KeyValue(msgspec.Struct):
    value: str


class _Template(msgspec.Struct):
    index_template_json: str


async def plan_contents(
    file: BackupFile,
    on_progress: ProgressCallback,
    index_ids: Collection[str] = (),
    target: Target | None = None,
) -> RestorePlan:
    """Check a file, and plan the restore of some indexes, or by default of all its contents.

    Args:
        target: The database, or None to plan for an empty one.

    Raises:
        BackupError: The file is damaged, or lacks one of the indexes.
    """
    file.check(on_progress)
    indexes = [item for item in file.indexes() if not index_ids or item.index_id in index_ids]
    if unknown := set(index_ids).difference(index.index_id for index in indexes):
        raise BackupError(
            f"{file.name} has no index `{min(unknown)}`: omit --index to list its indexes"
        )
    plan = RestorePlan()
    if len(indexes) < len(file.indexes()):
        plan.notes.append(
            "Quickwit discards the queued documents of indexes and shards that the target lacks: "
            "restore every damaged index before it connects"
        )
    on_splits = _counter(on_progress, "checking splits", indexes)
    for index in indexes:
        dry_run = IndexRestore(file, index, target, writes=False, force=False, on_splits=on_splits)
        plan.indexes.append(await dry_run.run())
    if not index_ids:
        plan.identity = _saved_identity(file)
        _compare_templates(file, plan, {} if target is None else await target.templates())
    return plan


class Restorer:
    """Restores a file. Each index is atomic, and a second run completes the first.

    The methods raise `BackupError` if the file is damaged, `errors.Connection` if the database is
    unreachable, and `errors.Internal` if it rejects a statement.
    """

    def __init__(self, file: BackupFile, database: Database, on_progress: ProgressCallback) -> None:
        """Initialize the restorer with the primary database, whose pool need not be open."""
        self._file = file
        self._database = database
        self._on_progress = on_progress

    async def plan(self, index_ids: Collection[str]) -> RestorePlan:
        """Like `plan_contents`, but also check that the database would accept the restore."""
        schema = await inspect_schema(self._database)
        if schema.problem is not None and not schema.is_empty:
            raise BackupError(f"cannot restore into this database: {schema.problem.detail}")
        async with self._connect() as target:
            await _rehearse(target, creates_schema=schema.is_empty)
            plan = await plan_contents(
                self._file, self._on_progress, index_ids, None if schema.is_empty else target
            )
            plan.creates_schema = schema.is_empty
            if schema.is_empty:
                plan.is_unusual_owner = not await target.is_usual_owner()
            else:
                await self._compare_clusters(plan, target)
        return plan

    async def apply(self, plan: RestorePlan) -> AsyncIterator[IndexPlan]:
        """Restore the indexes that have no error, and yield the result of each.

        This accepts the plan's conflicts, but stops at an index that had none and now has some.
        """
        if plan.creates_schema:
            self._on_progress("creating the schema", 0, None)
            await migrations.apply(self._database)
        indexes = [item.index for item in plan.indexes if item.error is None]
        forced = {item.index for item in plan.indexes if item.conflicts}
        on_splits = _counter(self._on_progress, "restoring splits", indexes)
        async with self._connect() as target:
            await self._restore_shared_state(plan, target)
            for index in indexes:
                force = index in forced
                restore = IndexRestore(
                    self._file, index, target, writes=True, force=force, on_splits=on_splits
                )
                yield await restore.run()
            self._on_progress("updating statistics", 0, None)
            async with target.transaction(writes=True):
                await target.analyze()

    async def build_indexes(self) -> bool:
        """Build any missing optional indexes, which is fastest last. Return False on failure."""
        outcome = await migrations.apply_deferred(self._database, on_progress=self._on_progress)
        return outcome is not DeferredOutcome.FAILED

    async def _compare_clusters(self, plan: RestorePlan, target: Target) -> None:
        stored = await target.index_names()
        saved = self._file.indexes()
        saved_ids = {index.index_id for index in saved}
        plan.notes += [
            f"index `{name.index_id}` is only in the target, and is left alone"
            for name in stored
            if name.index_id not in saved_ids
        ]
        synced_at = to_postgres_time(self._file.header.backup.complete_until)
        saved_uids = {index.index_uid for index in saved}
        is_older = any(name.created_at <= synced_at for name in stored)
        is_related = any(name.index_uid in saved_uids for name in stored)
        # Different identities prove nothing, because a database that came back empty has a new one.
        identity = _saved_identity(self._file)
        stored_identity = await target.identity()
        has_same_identity = identity is not None and identity == stored_identity
        plan.is_other_cluster = is_older and not is_related and not has_same_identity
        if plan.is_other_cluster:
            plan.identity = None
        if plan.identity is not None and stored_identity not in (None, plan.identity):
            plan.notes.append("the cluster identity is replaced by the file's")

    async def _restore_shared_state(self, plan: RestorePlan, target: Target) -> None:
        """Run before the indexes, so that no split is ever ahead of the delete task sequence."""
        templates = self._file.rows(BackupTable.INDEX_TEMPLATES)
        max_opstamp = max((item.max_opstamp for item in plan.indexes), default=0)
        async with target.transaction(writes=True):
            await target.advance_opstamps(max_opstamp)
            await target.put_templates(templates[key] for key in plan.template_ids)
            if plan.identity is not None:
                await target.set_identity(plan.identity)

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Target]:
        connection = await self._database.connect(APPLICATION_NAME)
        try:
            with translate_schema_errors("the restore failed, and can be rerun", self._database):
                target = Target(connection, is_pooled=self._database.uri.is_pooled)
                await target.prepare()
                yield target
        finally:
            await close_quietly(connection)


async def _rehearse(target: Target, *, creates_schema: bool) -> None:
    if creates_schema and await target.has_tables():
        raise BackupError(f"the target has tables, but no migration records: {_SCHEMA_ADVICE}")
    try:
        await target.rehearse(creates_schema=creates_schema)
    except asyncpg.InsufficientPrivilegeError:
        # `translate_schema_errors` suggests the GRANT.
        raise
    except (
        asyncpg.SyntaxOrAccessError,
        asyncpg.InvalidSchemaNameError,
        asyncpg.ReadOnlySQLTransactionError,
    ) as error:
        advice = _ADVICE.get(type(error), _SCHEMA_ADVICE)
        raise BackupError(f"cannot write to the target ({describe(error)}): {advice}") from error


def _compare_templates(file: BackupFile, plan: RestorePlan, stored: dict[str, str]) -> None:
    saved = file.rows(BackupTable.INDEX_TEMPLATES)
    for template_id, row in sorted(saved.items()):
        if stored.get(template_id) != msgspec.json.decode(row, type=_Template).index_template_json:
            change = "replaced by the file's" if template_id in stored else "added"
            plan.template_ids.append(template_id)
            plan.notes.append(f"template `{template_id}` is {change}: check its retention")
    for template_id in sorted(stored.keys() - saved.keys()):
        plan.notes.append(f"template `{template_id}` is only in the target, and is left alone")


def _saved_identity(file: BackupFile) -> str | None:
    row = file.rows(BackupTable.KV).get(IDENTITY_KEY)
    return None if row is None else msgspec.json.decode(row, type=_KeyValue).value


def _counter(
    on_progress: ProgressCallback, step: str, indexes: Collection[SavedIndex]
) -> Callable[[int], None]:
    total = sum(index.split_count for index in indexes)
    completed = 0

    def add(count: int) -> None:
        nonlocal completed
        completed += count
        on_progress(step, completed, total)

    return add
