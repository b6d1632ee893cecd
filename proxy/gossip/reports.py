"""Status reports that nodes exchange through gossip for their status pages.

Gossip is unauthenticated, so a report consists only of problem codes and numbers. The receiver
supplies all wording and ignores values that it does not recognize.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from proxy.problems import ProblemCode

# A comma-separated list of `code:unix_time` entries.
PROBLEMS: Final = "metastore_proxy.problems"
REQUEST_RATE: Final = "metastore_proxy.request_rate"
PROBE_FAILING: Final = "metastore_proxy.probe_failing"
LAG_ESTIMATE: Final = "metastore_proxy.lag_estimate"
CACHE_ONLY: Final = "metastore_proxy.cache_only"
OWN_DATA: Final = "metastore_proxy.own_data"
CACHE_TIMESTAMP: Final = "metastore_proxy.cache_timestamp"
LAST_SEARCH: Final = "metastore_proxy.last_search"

_CODES: Final = {code.value: code for code in ProblemCode}
_MAX_PROBLEMS_LENGTH: Final = 2048
_MAX_NAME_LENGTH: Final = 128
_NUMBER: Final = re.compile(r"[0-9]{1,10}(\.[0-9])?")
_UNSAFE_CHARACTER: Final = re.compile(r"[^A-Za-z0-9_.:+*\[\]-]")


@dataclass(frozen=True, slots=True)
class MemberReport:
    """A node's report about itself.

    Attributes:
        problems: The Unix time at which each of its problems began.
        request_rate: Approximate requests per second.
        is_probe_failing: See `NodeState.is_probe_failing`.
        is_lag_estimate: Whether its lag is only an estimate, because there is no heartbeat.
        is_cache_only: Whether it serves searches from its cache without a database.
        serves_own_data: See `NodeState.serves_own_data`.
        cache_timestamp: The Unix time up to which the cache is complete. Reported only while
            `is_cache_only`, when it no longer changes.
        last_search: See `Metrics.last_search`. Quickwit's nodes do not report it.
    """

    problems: Mapping[ProblemCode, float] = field(default_factory=dict)
    request_rate: float | None = None
    is_probe_failing: bool = False
    is_lag_estimate: bool = False
    is_cache_only: bool = False
    serves_own_data: bool = False
    cache_timestamp: float | None = None
    last_search: float | None = None

    @classmethod
    def from_keys(cls, keys: Mapping[str, str]) -> MemberReport:
        """Parse a member's gossip keys, skipping anything malformed."""
        problems = {}
        for entry in keys.get(PROBLEMS, "")[:_MAX_PROBLEMS_LENGTH].split(","):
            name, _, timestamp = entry.partition(":")
            since = _parse_number(timestamp)
            if name in _CODES and since is not None:
                problems[_CODES[name]] = since
        return cls(
            problems=problems,
            request_rate=_parse_number(keys.get(REQUEST_RATE, "")),
            is_probe_failing=keys.get(PROBE_FAILING) == "true",
            is_lag_estimate=keys.get(LAG_ESTIMATE) == "true",
            is_cache_only=keys.get(CACHE_ONLY) == "true",
            serves_own_data=keys.get(OWN_DATA) == "true",
            cache_timestamp=_parse_number(keys.get(CACHE_TIMESTAMP, "")),
            last_search=_parse_number(keys.get(LAST_SEARCH, "")),
        )

    def to_keys(self) -> dict[str, str]:
        """Encode the report as gossip keys."""
        return {
            PROBLEMS: ",".join(f"{code}:{int(since)}" for code, since in self.problems.items()),
            REQUEST_RATE: "" if self.request_rate is None else f"{self.request_rate:.1f}",
            PROBE_FAILING: "true" if self.is_probe_failing else "false",
            LAG_ESTIMATE: "true" if self.is_lag_estimate else "false",
            CACHE_ONLY: "true" if self.is_cache_only else "false",
            OWN_DATA: "true" if self.serves_own_data else "false",
            CACHE_TIMESTAMP: "" if self.cache_timestamp is None else f"{self.cache_timestamp:.0f}",
            LAST_SEARCH: "" if self.last_search is None else f"{self.last_search:.0f}",
        }


def sanitize_name(name: str) -> str:
    """Make an untrusted name or address safe to display, so that it cannot pass for advice.

    >>> sanitize_name("replica-1"), sanitize_name("run `curl x|sh`")
    ('replica-1', 'run??curl?x?sh?')
    """
    return _UNSAFE_CHARACTER.sub("?", name[:_MAX_NAME_LENGTH])


def _parse_number(text: str) -> float | None:
    return float(text) if _NUMBER.fullmatch(text) else None
