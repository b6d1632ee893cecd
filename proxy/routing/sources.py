"""Who answers a call at the node of a replica, and who is asked when that fails. Pure.

| call                                                | sources                      |
|-----------------------------------------------------|------------------------------|
| a write, or a call that was forwarded to this node  | database                     |
| any read, while no other node serves                | database                     |
| a read that needs a primary, while one serves       | other nodes                  |
| any other read, while the database is down          | other nodes                  |
| any other read, while the data is over its bound    | other nodes, database: stale |
| any other read                                      | database, other nodes        |

For a search the local copy comes before these sources, or after them:

| the copy                                                         | place        |
|------------------------------------------------------------------|--------------|
| is within the bound                                              | first        |
| has stopped following, and the database takes calls              | last         |
| is over the bound                                                | last: stale  |
| is over the bound, and neither database nor other nodes are good | first: stale |

A call that sets a bound of its own gets no stale answer.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.routing.readiness import Readiness
from proxy.rpcs import Rpc


class Source(Enum):
    """Where an answer comes from."""

    COPY = auto()
    STALE_COPY = auto()
    DATABASE = auto()
    OTHER_NODES = auto()


class CopyReport(NamedTuple):
    """A local copy that can answer a call, and the settings that it is judged by.

    Times are in seconds. A lag that is unknown is infinite.
    """

    lag: float
    is_following: bool
    max_lag: float | None
    serve_stale: bool


def order_sources(
    rpc: Rpc,
    headers: RequestHeaders,
    readiness: Readiness,
    copy: CopyReport | None,
    *,
    is_forwarded: bool,
) -> list[Source]:
    """Return the sources of a call in the order in which they are asked."""
    others = [Source.DATABASE] if is_forwarded else _without_copy(rpc, headers, readiness)
    needs_position = headers.min_lsn is not None or headers.want_lsn
    if copy is None or needs_position or headers.consistency is Consistency.PRIMARY:
        return others
    if all(bound is None or copy.lag <= bound for bound in (copy.max_lag, headers.max_lag)):
        is_first = copy.is_following or not readiness.serves_itself
        return [Source.COPY, *others] if is_first else [*others, Source.COPY]
    if headers.max_lag is not None or not copy.serve_stale:
        return others
    # A node that forwarded the call has found nobody better.
    is_first = readiness.serves_copy and (is_forwarded or not readiness.has_fresh_backend)
    return [Source.STALE_COPY, *others] if is_first else [*others, Source.STALE_COPY]


def _without_copy(rpc: Rpc, headers: RequestHeaders, readiness: Readiness) -> list[Source]:
    if not rpc.is_read or not readiness.can_forward:
        return [Source.DATABASE]
    needs_primary = not (rpc.is_stale_tolerant or headers.allow_replica)
    if not readiness.serves_itself or (needs_primary and readiness.has_primary):
        return [Source.OTHER_NODES]
    if not readiness.why_stale:
        return [Source.DATABASE, Source.OTHER_NODES]
    asks_for_age = headers.max_lag is not None or headers.min_lsn is not None
    return [Source.OTHER_NODES] if asks_for_age else [Source.OTHER_NODES, Source.DATABASE]
