"""Decides whether a streamed response is still arriving, whatever its node's polls say."""

from __future__ import annotations

from typing import Final

# Long enough for a node that is short of CPU to miss one poll.
MIN_SILENCE_SECONDS: Final = 2.5
# Messages differ in size, and other calls may start to share the link.
_SILENCE_PER_LONGEST_WAIT: Final = 4


class StreamProgress:
    """The arrival times of one attempt's response, in monotonic seconds.

    gRPC reveals only whole messages, and on a slow link each takes seconds. How long a stream may
    be silent therefore depends on how long its earlier messages took.

    A working node can still appear frozen if a list of splits arrives at less than about
    0.3 Mbit/s, or if any other response takes over a second. The latter includes the first message
    of a list from Quickwit's own replica node. The read then restarts on another node, unless no
    other node is left.
    """

    def __init__(self, max_silence: float) -> None:
        """Track an attempt that counts as stalled after at most `max_silence` seconds."""
        self._max_silence = max_silence
        self._headers_at: float | None = None
        self._message_at: float | None = None
        self._longest_wait = 0.0

    def record_headers(self, now: float) -> None:
        """Record the arrival of the response headers."""
        self._headers_at = now

    def record_message(self, now: float) -> None:
        """Record the arrival of a whole message."""
        # The time before the headers is the query's, and says nothing about the link.
        waiting_since = self._headers_at if self._message_at is None else self._message_at
        if waiting_since is not None:
            self._longest_wait = max(self._longest_wait, now - waiting_since)
        self._message_at = now

    def is_receiving(self, now: float, *, is_node_responsive: bool) -> bool:
        """Return whether the next message is probably on its way."""
        if self._message_at is not None:
            silence = max(MIN_SILENCE_SECONDS, _SILENCE_PER_LONGEST_WAIT * self._longest_wait)
            return now - self._message_at < min(silence, self._max_silence)
        # The first message follows the headers, and delays the polls behind it. If those get
        # through, the link is free, and the node has sent only early headers.
        if self._headers_at is None or is_node_responsive:
            return False
        return now - self._headers_at < self._max_silence
