"""Checks that a replica node's database is the one that the cluster's primary nodes use.

Quickwit's nodes do not report their database, so the check compares index UIDs, which are random.
See "The cluster check" in `docs/internals/routing.md`.
"""

from __future__ import annotations

import asyncio
import time
from enum import Enum, auto
from typing import Final

import asyncpg

from proxy import errors
from proxy.backoff import next_backoff
from proxy.client.quickwit_probe import PROBE_INDEX_ID
from proxy.ids import index_id_of
from proxy.postgres import Database
from proxy.postgres.health import read_index_uids
from proxy.problems import Problem, ProblemCode
from proxy.replication.monitor import DatabaseMonitor
from proxy.upstream.primary_nodes import PrimaryNodes

INITIAL_BACKOFF_SECONDS: Final = 0.25
MAX_BACKOFF_SECONDS: Final = 5.0
_SAMPLE_SIZE: Final = 5
_SAMPLE_TIMEOUT_SECONDS: Final = 5.0
_LIST_TIMEOUT_SECONDS: Final = 30.0
_POLL_INTERVAL_SECONDS: Final = 0.05

_COMPARING: Final = Problem(ProblemCode.STARTING, "comparing the database with the primary node's")
# The server is up, but has no metastore for this URI. Any other error may be an outage.
_WRONG_URI_ERRORS: Final = (
    asyncpg.InsufficientPrivilegeError,
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.UndefinedColumnError,
    asyncpg.UndefinedTableError,
)


class _Verdict(Enum):
    """The result of one comparison.

    Attributes:
        PENDING: Another comparison is needed.
        MATCH: The database has one of the primary nodes' indexes.
        MISMATCH: It has none of them.
        NO_EVIDENCE: The primary nodes have no indexes, or none has ever responded.
        OUTAGE: The database is unreachable.
    """

    PENDING = auto()
    MATCH = auto()
    MISMATCH = auto()
    NO_EVIDENCE = auto()
    OUTAGE = auto()


class ClusterCheck:
    """Withholds a database from a new node while it lacks all of the primary nodes' indexes.

    A usable database passes if it has one of those indexes, or if there are none to compare with.
    In the second case, the check continues, but a node that has been ready only reports a mismatch.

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
        self._has_cache_file = has_cache_file
        self._database = database
        self._monitor = monitor
        self._primaries = primaries
        # The latest response. It is kept while no primary node responds, so a rejection stands.
        self._cluster_uids: frozenset[str] = frozenset()
        self._verdict = _Verdict.PENDING

    @property
    def blocks_readiness(self) -> bool:
        """Whether a new node must stay unready. In an outage, it can forward searches instead."""
        if self._verdict is _Verdict.MISMATCH:
            return not self._has_cache_file
        if self.passed.is_set() or self._verdict is _Verdict.OUTAGE:
            return False
        # Otherwise a node that cannot use its database would become ready by forwarding, as soon as
        # a primary node appears and before the next comparison.
        return self._verdict is _Verdict.PENDING or bool(self._primaries.addresses)

    async def run(self) -> None:
        """Compare until the database and a primary node have an index in common."""
        self._publish()
        await self._primaries.discover()
        backoff = 0.0
        while True:
            self._verdict = await self._compare()
            if self._verdict is _Verdict.MATCH:
                self.passed.set()
                self._publish()
                return
            self._publish()
            backoff = next_backoff(backoff, INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
            retry_at = time.monotonic() + backoff
            if self._verdict is _Verdict.NO_EVIDENCE:
                await self._pass_when_usable(retry_at)
            await asyncio.sleep(retry_at - time.monotonic())

    async def _pass_when_usable(self, deadline: float) -> None:
        """Let the database pass once nothing else is wrong with it, if that happens in time."""
        while not self.passed.is_set() and time.monotonic() < deadline:
            if self._monitor.report.problem is _COMPARING:
                self.passed.set()
                self._publish()
            else:
                await asyncio.sleep(_POLL_INTERVAL_SECONDS)

    async def _compare(self) -> _Verdict:
        earlier_uids = self._cluster_uids
        if not earlier_uids and not self._primaries.addresses:
            return _Verdict.NO_EVIDENCE
        own_uids = await self._read_own_uids()
        if own_uids is None:
            return _Verdict.MISMATCH if self._verdict is _Verdict.MISMATCH else _Verdict.OUTAGE

        # Asking for a few indexes usually spares the primary node from listing all of them.
        sample = [index_id_of(uid) for uid in sorted(own_uids)[:_SAMPLE_SIZE]] or [PROBE_INDEX_ID]
        sampled_uids = await self._primaries.list_index_uids(sample, _SAMPLE_TIMEOUT_SECONDS)
        if sampled_uids is not None:
            if own_uids & sampled_uids:
                return _Verdict.MATCH
            listed_uids = await self._primaries.list_index_uids(["*"], _LIST_TIMEOUT_SECONDS)
            if listed_uids is None and not earlier_uids:
                return _Verdict.PENDING
            self._cluster_uids = earlier_uids if listed_uids is None else listed_uids

        if not self._cluster_uids:
            return _Verdict.NO_EVIDENCE
        if own_uids & self._cluster_uids:
            return _Verdict.MATCH
        # An index that is in only the latest response may not have been replicated yet.
        return _Verdict.MISMATCH if earlier_uids & self._cluster_uids else _Verdict.PENDING

    async def _read_own_uids(self) -> frozenset[str] | None:
        """Return the index UIDs that the node can see in its database, or None in an outage."""
        try:
            return await read_index_uids(self._database)
        except errors.MetastoreError as error:
            # The database monitor reports the error.
            return frozenset() if isinstance(error.__cause__, _WRONG_URI_ERRORS) else None

    def _publish(self) -> None:
        is_withheld = not self.passed.is_set()
        problem = _COMPARING if is_withheld else None
        if self._verdict is _Verdict.MISMATCH:
            detail = (
                f"the primary node has indexes such as `{min(self._cluster_uids)}`, but this node "
                f"finds none of them in {self._database.uri}: set `metastore_read_replica_uri` to "
                "the database and schema of Quickwit's `metastore_uri`"
            )
            problem = Problem(ProblemCode.WRONG_DATABASE, detail)
        self._monitor.record_cluster_check(problem, is_withheld=is_withheld)
