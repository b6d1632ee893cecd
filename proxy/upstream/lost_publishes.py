"""Reports the documents that indexers had published, and that the database no longer has."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from typing import Final

from proxy.gossip import Membership
from proxy.ids import index_id_of
from proxy.metastore.ingest_queues import ShardKey, count_records
from proxy.problems import Problem, ProblemCode
from proxy.state.loss_details import tabulate_losses

# Nothing shows that an operator has resent the documents.
REPORT_SECONDS: Final = 3600.0

log = logging.getLogger(__name__)


class LostPublishes:
    """The losses of one incident. A shard's next publish hides its loss, so they are remembered.

    The report also ends once all indexers of that time have stopped. A restore begins that way,
    and resending the documents that it brings back would duplicate them.
    """

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        # For each shard, the number of records up to the end of its latest loss.
        self._ends: dict[ShardKey, int] = {}
        self._documents: Counter[str] = Counter()
        self._indexers: set[tuple[str, int]] = set()
        self._expires_at = -math.inf
        self._problem: Problem | None = None

    @property
    def problem(self) -> Problem | None:
        """The current report, if any."""
        self._expire()
        if self._problem is None and self._documents:
            self._problem = self._describe()
        return self._problem

    def record(self, shard: ShardKey, stored: str, published: str) -> None:
        """Count and log the records after the `stored` position, up to the `published` one."""
        self._expire()
        end = count_records(published)
        documents = end - max(count_records(stored), self._ends.get(shard, 0))
        if documents <= 0:
            return
        fields = shard._asdict() | {"documents": documents}
        log.error("the database has lost published documents", extra=fields)
        self._ends[shard] = end
        self._documents[index_id_of(shard.index_uid)] += documents
        self._indexers = self._list_indexers()
        self._expires_at = time.monotonic() + REPORT_SECONDS
        self._problem = None

    def _expire(self) -> None:
        have_stopped = self._indexers and self._indexers.isdisjoint(self._list_indexers())
        if have_stopped or time.monotonic() >= self._expires_at:
            self._ends.clear()
            self._documents.clear()
            self._indexers.clear()
            self._problem = None

    def _list_indexers(self) -> set[tuple[str, int]]:
        view = self._membership.view
        members = () if view is None else view.members
        return {(member.node_id, member.generation) for member in members if member.is_indexer}

    def _describe(self) -> Problem:
        detail = f"{self._documents.total():,} document(s) of {len(self._ends):,} shard(s)"
        return Problem(ProblemCode.PUBLISHES_LOST, detail, table=tabulate_losses(self._documents))
