"""Limits the CPU time that the gossip thread spends on incoming datagrams.

A small forged datagram can take a noticeable fraction of a second to process, and the gossip thread
competes with the event loop for the GIL.
"""

from __future__ import annotations

import math
from typing import Final

MAX_CPU_FRACTION: Final = 0.2
# Unused budget accumulates for this long, which lets a node join a large cluster at full speed.
BURST_WINDOW_SECONDS: Final = 5.0


class ReceiveThrottle:
    """A token bucket of CPU time.

    Attributes:
        resume_at: The monotonic time before which no further datagram should be read.
    """

    def __init__(self) -> None:
        self.resume_at = -math.inf

    def charge(self, cpu_seconds: float, now: float) -> None:
        """Account for the CPU time spent on one datagram."""
        start = max(self.resume_at, now - BURST_WINDOW_SECONDS)
        self.resume_at = start + cpu_seconds / MAX_CPU_FRACTION
