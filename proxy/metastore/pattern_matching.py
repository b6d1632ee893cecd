"""Matches long lists of index ID patterns on the node, within a limit on CPU time.

A query would test every index against every pattern, while it holds a connection or one of the
cache's threads. Here, an ID is tested only against the patterns whose rarest literal it contains.
"""

from __future__ import annotations

import asyncio
import fnmatch
import re
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterator, Sequence
from typing import Final, TypeAlias

from proxy.errors import InvalidArgument
from proxy.metastore.index_patterns import IndexPatterns

MAX_CPU_SECONDS: Final = 2.0
# Concurrent lists must be rejected before Quickwit times out after 10 s, and sends them again.
MAX_ELAPSED_SECONDS: Final = 6.0
# Requests take turns, so the delay that they add to other reads does not grow with their number.
_TURN: Final = asyncio.Lock()
_TURN_SECONDS: Final = 0.001
_LITERAL: Final = re.compile(r"[^*_]+")
_LINE: Final = re.compile(r".+")

# Returns the IDs that match, one per line. A list of strings would take several times the memory.
ListIds: TypeAlias = Callable[[IndexPatterns], Awaitable[str]]


async def simplify(patterns: IndexPatterns, list_ids: ListIds) -> IndexPatterns:
    """Return the patterns if a query can evaluate them cheaply, or else the IDs that they match.

    Raises:
        InvalidArgument: Matching takes more than `MAX_CPU_SECONDS` or `MAX_ELAPSED_SECONDS`.
    """
    if patterns.is_cheap:
        return patterns
    candidates = await list_ids(patterns.widened())
    matches: list[str] = []
    await _run_in_turns(_collect_matches(patterns, candidates, matches))
    return IndexPatterns(matches, admits=patterns.admits)


class _PatternSet:
    """Tests IDs against many patterns. Its methods yield after each short step of their work."""

    def __init__(self) -> None:
        self._exact_ids: set[str] = set()
        self._wildcards_by_literal: defaultdict[str, list[str]] = defaultdict(list)
        self._literal_lengths: set[int] = set()
        self._compiled: dict[str, re.Pattern[str]] = {}

    def add(self, patterns: Sequence[str]) -> Iterator[None]:
        """Add patterns to the set."""
        wildcards = set()
        frequencies: Counter[str] = Counter()
        for pattern in patterns:
            if "*" in pattern:
                wildcards.add(pattern)
                frequencies.update(_LITERAL.findall(pattern))
            else:
                self._exact_ids.add(pattern)
            yield
        for pattern in wildcards:
            literal = min(_LITERAL.findall(pattern), key=frequencies.__getitem__, default="")
            self._wildcards_by_literal[literal].append(pattern)
            self._literal_lengths.add(len(literal))
            yield

    def matches(self, index_id: str) -> Generator[None, None, bool]:
        """Return whether any pattern matches an ID."""
        if index_id in self._exact_ids:
            return True
        for length in self._literal_lengths:
            for start in range(len(index_id) - length + 1):
                for pattern in self._wildcards_by_literal.get(index_id[start : start + length], ()):
                    if self._compile(pattern).match(index_id):
                        return True
                    yield
            yield
        return False

    def _compile(self, pattern: str) -> re.Pattern[str]:
        if pattern not in self._compiled:
            # Unlike a plain `.*` for each `*`, this translation cannot backtrack exponentially.
            self._compiled[pattern] = re.compile(fnmatch.translate(pattern.replace("_", "?")))
        return self._compiled[pattern]


def _collect_matches(
    patterns: IndexPatterns, candidates: str, matches: list[str]
) -> Iterator[None]:
    included = _PatternSet()
    excluded = _PatternSet()
    yield from included.add(patterns.included)
    yield from excluded.add(patterns.excluded)
    for line in _LINE.finditer(candidates):
        index_id = line.group()
        if (yield from included.matches(index_id)) and not (yield from excluded.matches(index_id)):
            matches.append(index_id)
        yield


async def _run_in_turns(steps: Iterator[None]) -> None:
    cpu_seconds = 0.0
    started_at = time.monotonic()
    while cpu_seconds < MAX_CPU_SECONDS and time.monotonic() - started_at < MAX_ELAPSED_SECONDS:
        async with _TURN:
            await asyncio.sleep(0)
            cpu_before = time.thread_time()
            deadline = time.monotonic() + _TURN_SECONDS
            for _ in steps:
                if time.monotonic() > deadline:
                    break
            else:
                return
            cpu_seconds += time.thread_time() - cpu_before
    raise InvalidArgument(
        f"field `index_id_patterns` exceeds the limit of {MAX_CPU_SECONDS:g} s of CPU time for "
        f"matching, or {MAX_ELAPSED_SECONDS:g} s in total: use fewer patterns, or list exact "
        "index IDs"
    )
