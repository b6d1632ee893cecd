"""Plans and runs the restore of a whole database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import msgspec

from proxy.cache.records import IDENTITY_KEY, BackupTable
from proxy.postgres import Database, migrations
from proxy.postgres.connector import close_quietly
from proxy.postgres.migrations import DeferredOutcome, MigrationProgress
from proxy.postgres.schema import inspect_schema, translate_schema_errors
from proxy.restore import BackupError
from proxy.restore.backup_file import BackupFile, ProgressCallback
from proxy.restore.index_restore import IndexRestore
from proxy.restore.plan import IndexPlan, RestorePlan
from proxy.restore.target import Target, to_postgres_time

APPLICATION_NAME: Final = "metastore-proxy-restore"


class _KeyValue(msgspec.Struct):
    value: str


class _Template(msgspec.Struct):
    index_template_json: str


class Restorer:
    """Restores a checked file. Each index is atomic, and a second run completes the first.

    The methods raise `BackupError` if the file is damaged, `errors.Connection` if the database is
    unreachable, and `errors.Internal` if it rejects a statement.
    """

    def __init__(
        self, file: BackupFile, database: Database, *, force: bool, on_progress: ProgressCallback
    ) -> None:
        """Initialize the restorer.

        Args:
            database: The primary database. Its pool need not be open.
            force: Also restore the indexes in which the target has newer work.
        """
        self._file = file
        self._database = database
        self._force = force
        self._on_progress = on_progress

    async def plan(self) -> RestorePlan:
        """Compare the whole file with the database, without changing anything."""
        schema = await inspect_schema(self._database)
        if schema.problem is not None and not schema.is_empty:
            raise BackupError(f"cannot restore into this database: {schema.problem.detail}")
        plan = RestorePlan(creates_schema=schema.is_empty)
        indexes = self._file.indexes()
        on_splits = self._counter("comparing splits", sum(index.split_count for index in indexes))
        async with self._connect() as connected:
            target = None if plan.creates_schema else connected
            for index in indexes:
                comparison = IndexRestore(
                    self._file, index, target, writes=False, force=self._force, on_splits=on_splits
                )
                plan.indexes.append(await comparison.run())
            if target is not None:
                await self._compare_clusters(plan, target)
            self._compare_templates(plan, {} if target is None else await target.templates())
        return plan

    async def apply(self, plan: RestorePlan) -> AsyncIterator[IndexPlan]:
        """Restore the indexes that the plan does not skip, and yield the result of each."""
        if plan.creates_schema:
            await migrations.apply(self._database, on_progress=self._show_migration)
        indexes = [item.index for item in plan.indexes if not item.is_skipped(force=self._force)]
        on_splits = self._counter("restoring splits", sum(index.split_count for index in indexes))
        async with self._connect() as target:
            await self._restore_shared_state(plan, target)
            for index in indexes:
                restore = IndexRestore(
                    self._file, index, target, writes=True, force=self._force, on_splits=on_splits
                )
                yield await restore.run()
            self._on_progress("updating statistics", 0, None)
            async with target.transaction(writes=True):
                await target.analyze()

    async def build_indexes(self) -> bool:
        """Build any missing optional indexes, which is fastest last. Return False on failure."""
        outcome = await migrations.apply_deferred(self._database, on_progress=self._show_migration)
        return outcome is not DeferredOutcome.FAILED

    async def _compare_clusters(self, plan: RestorePlan, target: Target) -> None:
        stored = await target.index_names()
        saved_ids = {item.index.index_id for item in plan.indexes}
        plan.other_index_ids = [name.index_id for name in stored if name.index_id not in saved_ids]
        synced_at = to_postgres_time(self._file.header.backup.complete_until)
        saved_uids = {item.index.index_uid for item in plan.indexes}
        is_older = any(name.created_at <= synced_at for name in stored)
        is_related = any(name.index_uid in saved_uids for name in stored)
        is_unrelated = is_older and not is_related
        saved_identity = self._saved_identity()
        stored_identity = await target.identity()
        if saved_identity is None or stored_identity is None:
            # An identity is generated on the first request for it, which Quickwit 0.9 never sends.
            if is_unrelated:
                plan.notes.append(
                    "the target has indexes, but none of the file's, so it may belong to another "
                    "cluster: check the URI"
                )
        elif saved_identity != stored_identity:
            # A database that came back empty also has a new identity.
            plan.is_other_cluster = is_unrelated
            if not is_unrelated:
                plan.notes.append("the target's cluster identity is replaced by the file's")

    def _compare_templates(self, plan: RestorePlan, stored: dict[str, str]) -> None:
        saved = self._file.rows(BackupTable.INDEX_TEMPLATES)
        # Templates have no timestamps, so only the indexes can show that the target has moved on.
        may_replace = self._force or not any(item.conflicts for item in plan.indexes)
        for template_id, row in sorted(saved.items()):
            text = msgspec.json.decode(row, type=_Template).index_template_json
            if template_id not in stored:
                plan.template_ids.append(template_id)
                plan.notes.append(f"template `{template_id}` is added")
            elif stored[template_id] != text and may_replace:
                plan.template_ids.append(template_id)
                plan.notes.append(f"template `{template_id}` is replaced by the file's")
            elif stored[template_id] != text:
                plan.notes.append(f"template `{template_id}` may be newer, and is left alone")
        for template_id in sorted(stored.keys() - saved.keys()):
            plan.notes.append(f"template `{template_id}` is only in the target, and is left alone")

    async def _restore_shared_state(self, plan: RestorePlan, target: Target) -> None:
        """Run before the indexes, so that no split is ever ahead of the delete task sequence."""
        templates = self._file.rows(BackupTable.INDEX_TEMPLATES)
        identity = self._saved_identity()
        max_opstamp = max((item.max_opstamp for item in plan.indexes), default=0)
        async with target.transaction(writes=True):
            await target.advance_opstamps(max_opstamp)
            await target.put_templates(templates[key] for key in plan.template_ids)
            if identity is not None and not plan.is_other_cluster:
                await target.set_identity(identity)

    def _saved_identity(self) -> str | None:
        row = self._file.rows(BackupTable.KV).get(IDENTITY_KEY)
        return None if row is None else msgspec.json.decode(row, type=_KeyValue).value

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

    def _counter(self, step: str, total: int) -> Callable[[int], None]:
        completed = 0

        def add(count: int) -> None:
            nonlocal completed
            completed += count
            self._on_progress(step, completed, total)

        return add

    def _show_migration(self, progress: MigrationProgress) -> None:
        step = "building indexes" if progress.step.startswith("index") else "creating the schema"
        self._on_progress(step, progress.completed, progress.total)
