"""The database that a cluster's primary nodes write to."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PrimaryDatabase:
    """What the primary nodes report about their database. Quickwit's own nodes report nothing.

    Attributes:
        identity: The `<system identifier>/<database OID>` that most of them use, or empty.
        timeline: The newest timeline of that database, or 0 if unknown.
        has_heartbeat: Whether a live primary node reports writing a heartbeat to it.
    """

    identity: str = ""
    timeline: int = 0
    has_heartbeat: bool = False

    def is_other(self, identity: str) -> bool:
        """Return whether an identity is known to belong to a different database."""
        return bool(identity and self.identity) and identity != self.identity

    def supersedes(self, timeline: int) -> bool:
        """Return whether a promotion is known to have replaced the primary on `timeline`."""
        return 0 < timeline < self.timeline
