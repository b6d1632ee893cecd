"""The subcommand `migrate`: create or complete the schema, or report what it lacks."""

from __future__ import annotations

import sys
from argparse import Namespace

from proxy.config import config_path, load_config
from proxy.postgres import Database, migrations
from proxy.postgres.migrations import DeferredOutcome
from proxy.postgres.schema import MigrationState, inspect_schema
from proxy.telemetry.logs import configure_logs


async def run(options: Namespace) -> int:
    """Apply the migrations, or with `--check` only report on them."""
    config = load_config(config_path(options.config), services=["metastore"])
    configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets)
    is_check = options.check
    database = Database(
        config.database_uri, config.pool, read_only=is_check, needs_primary=not is_check
    )
    if is_check:
        return await _report(database)
    lock = not config.postgres.skip_migration_locking
    applied = await migrations.apply(database, lock=lock, from_0_8=options.from_0_8)
    sys.stdout.write(f"required migrations: {len(applied)} applied\n")
    outcome = await migrations.apply_deferred(database)
    sys.stdout.write(f"deferred migrations: {outcome.value}\n")
    return int(outcome is DeferredOutcome.FAILED)


async def _report(database: Database) -> int:
    states = (await inspect_schema(database)).migrations
    lacks_required = False
    for one in states:
        is_deferred = not one.is_required
        lacks_required |= not is_deferred and one.state is not MigrationState.APPLIED
        track = "deferred" if is_deferred else "required"
        sys.stdout.write(f"{one.version:>4}  {one.state.value:<8}  {track}  {one.description}\n")
    if lacks_required:
        sys.stderr.write("the schema is not complete: run `metastore-proxy migrate`\n")
    return int(lacks_required)
