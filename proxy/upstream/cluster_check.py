"""Checks that a replica node's database is the one that the cluster's primary nodes use.

Quickwit's nodes do not report their database, so the check compares index UIDs, which are random.
See "The cluster check" in `docs/internals/routing.md`.
"""

from __future__ import annotations

import asyncio
from typing import Final

import asyncpg

from proxy import errors
from proxy.backoff import next_backoff
from proxy.ids import index_id_of
from proxy.postgres import Database
from proxy.postgres.health import read_index_uids
from proxy.problems import Problem, ProblemCode
from proxy.replication.monitor import DatabaseMonitor
from proxy.upstream.primary_nodes import PrimaryNodes

INITIAL_BACKOFF_SECONDS: Final = 0.25
MAX_BACKOFF_SECONDS: Final = 5.0
_SAMPLE_SIZE: Final = 5

_COMPARING: Final = Problem(ProblemCode.STARTING, "comparing the database with the primary node's")
# The server is up, but has no metastore for this URI. Any other error may be an outage.
_WRONG_URI_ERRORS: Final = (
    asyncpg.InsufficientPrivilegeError,
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.UndefinedColumnError,
    asyncpg.UndefinedTableError,
)


class ClusterCheck:
    """Withholds a database from a new node while it lacks all of the primary nodes' indexes.

    A database passes if it has one of those indexes, or if there are none to compare with. In the
    second case, the check continues, but a later mismatch is only reported.

    Attributes:
        passed: Set once the node may use the database. The cache file is not created earlier, so a
            node that starts with one has passed before.
    """

    def __init__(
        self,
        database: Database,
        monitor: DatabaseMonitor,
        primaries: PrimaryNodes,
        *,
        has_cache_file: bool,
    ) -> None:
        self.passed = asyncio.Event()
        if has_cache_file:
            self.passed.set()
        self._database = database
        self._monitor = monitor
        self._primaries = primaries
        # The latest response. It is kept while no primary node responds, so a rejection stands.
        self._cluster_uids: frozenset[str] | None = None
        self._mismatch: Problem | None = None
        self._is_database_down = False

    @property
    def blocks_readiness(self) -> bool:
        """Whether a new node must stay unready. In an outage, it can forward searches instead."""
        if self.passed.is_set():
            return False
        return self._mismatch is not None or not self._is_database_down

    async def run(self) -> None:
        """Compare until the database and a primary node have an index in common."""
        self._publish()
        await self._primaries.discover()
        backoff = 0.0
        while not await self._shares_an_index():
            if not self._cluster_uids:
                self.passed.set()
            self._publish()
            backoff = next_backoff(backoff, INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
            await asyncio.sleep(backoff)
        self._mismatch = None
        self.passed.set()
        self._publish()

    async def _shares_an_index(self) -> bool:
        """Compare once, and record what was found."""
        earlier_uids = self._cluster_uids
        if not earlier_uids and not self._primaries.addresses:
            return False
        own_uids = await self._read_own_uids()
        self._is_database_down = own_uids is None
        if own_uids is None and earlier_uids:
            return False

        # Asking for a few indexes usually spares the primary node from listing all of them.
        sample = [index_id_of(uid) for uid in sorted(own_uids or ())[:_SAMPLE_SIZE]]
        if own_uids and own_uids & (await self._primaries.list_index_uids(sample) or set()):
            return True
        if (listed := await self._primaries.list_index_uids(["*"])) is not None:
            self._cluster_uids = listed
        if own_uids is None or self._cluster_uids is None:
            return False

        # An index that is in only the latest response may not have been replicated yet.
        expected_uids = self._cluster_uids & (earlier_uids or set())
        self._mismatch = self._describe_mismatch(expected_uids) if expected_uids else None
        return not own_uids.isdisjoint(self._cluster_uids)

    async def _read_own_uids(self) -> frozenset[str] | None:
        """Return the index UIDs that the node can see in its database, or None in an outage."""
        try:
            return await read_index_uids(self._database)
        except errors.MetastoreError as error:
            # The database monitor reports the error.
            return frozenset() if isinstance(error.__cause__, _WRONG_URI_ERRORS) else None

    def _describe_mismatch(self, expected_uids: frozenset[str]) -> Problem:
        detail = (
            f"the primary node has indexes such as `{min(expected_uids)}`, but this node finds "
            f"none of them in {self._database.uri}: set `metastore_read_replica_uri` to the "
            "database and schema of Quickwit's `metastore_uri`"
        )
        return Problem(ProblemCode.WRONG_DATABASE, detail)

    def _publish(self) -> None:
        if self.passed.is_set():
            self._monitor.record_cluster_check(self._mismatch, is_withheld=False)
        else:
            self._monitor.record_cluster_check(self._mismatch or _COMPARING, is_withheld=True)
