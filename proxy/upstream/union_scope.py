"""Determines which of the databases in `proxy.databases` a request needs."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Collection, Sequence
from functools import lru_cache

from proxy.ids import index_id_of
from proxy.metastore.index_patterns import IndexPatterns
from proxy.upstream.upstream import Upstream


def needed_for_ids(upstreams: Sequence[Upstream], index_ids: Collection[str]) -> list[Upstream]:
    """Return the databases whose `indexes` list admits any of these index IDs."""
    return [upstream for upstream in upstreams if any(map(upstream.admits, index_ids))]


def needed_for_uids(
    upstreams: Sequence[Upstream], index_uids: Collection[str] | None
) -> list[Upstream]:
    """Return the databases that may have any of these indexes, or all of them for None.

    An index does not move. If the caches have all of the UIDs, however stale they are, the
    databases whose caches have none are therefore not needed.
    """
    if index_uids is None:
        return list(upstreams)
    admitting = needed_for_ids(upstreams, set(map(index_id_of, index_uids)))
    needed = []
    missing = set(index_uids)
    for upstream in admitting:
        cached = None if upstream.cache is None else upstream.cache.index_uids
        found = [] if cached is None else visible_uids(upstream, cached.intersection(index_uids))
        missing.difference_update(found)
        if cached is None or found:
            needed.append(upstream)
    return admitting if missing else needed


def needed_for_patterns(upstreams: Sequence[Upstream], patterns: IndexPatterns) -> list[Upstream]:
    """Return the databases whose `indexes` list may admit an ID that a request's patterns match."""
    patterns = patterns.widened()
    exact_ids = patterns.exact_ids
    return [
        upstream
        for upstream in upstreams
        if any(map(upstream.admits, exact_ids)) or can_overlap(patterns, upstream.index_patterns)
    ]


def visible_uids(upstream: Upstream, index_uids: Collection[str]) -> list[str]:
    """Return the UIDs whose ID a database's `indexes` list admits."""
    return [uid for uid in index_uids if upstream.admits(index_id_of(uid))]


def can_overlap(request: IndexPatterns, indexes: Sequence[str]) -> bool:
    """Return whether a request's wildcard patterns may match an ID that an `indexes` list admits.

    Exclusions count only if one of them covers a whole pattern, so the result errs toward True.
    """
    requested = [_to_glob(pattern) for pattern in request.included if "*" in pattern]
    admitted = [pattern for pattern in indexes if not pattern.startswith("-")]
    exclusions = [pattern[1:] for pattern in indexes if pattern.startswith("-")]
    exclusions += map(_to_glob, request.excluded)
    requested = [pattern for pattern in requested if not _is_covered(pattern, exclusions)]
    admitted = [pattern for pattern in admitted if not _is_covered(pattern, exclusions)]
    return any(_intersects(first, second) for first in requested for second in admitted)


def _to_glob(pattern: str) -> str:
    """Next to a `*` in a request, `_` matches any character. In `indexes`, it is literal."""
    return pattern.replace("_", "?") if "*" in pattern else pattern


def _is_covered(pattern: str, exclusions: Sequence[str]) -> bool:
    """Return whether one exclusion matches every ID that a pattern does."""
    return any(_compile(exclusion.replace("?", "[!*]")).match(pattern) for exclusion in exclusions)


def _intersects(wildcard: str, other: str) -> bool:
    """Return whether any ID matches both a pattern that contains `*` and one without `?`."""
    if "*" not in other:
        return _compile(wildcard).match(other) is not None
    # Each `*` can absorb the middle of the other pattern, so only the ends have to agree.
    starts = zip(wildcard.partition("*")[0], other.partition("*")[0], strict=False)
    ends = zip(wildcard.rpartition("*")[2][::-1], other.rpartition("*")[2][::-1], strict=False)
    return all(first in ("?", second) for first, second in (*starts, *ends))


@lru_cache(maxsize=256)
def _compile(glob: str) -> re.Pattern[str]:
    """Compile a pattern from a request. `fnmatch` itself would keep 32,768, of up to 10 KB each."""
    return re.compile(fnmatch.translate(glob))
