"""Gives the slots of the fallback limit to waiting reads, in the order of the reads' arrival.

A slot that becomes free is reserved for the oldest waiting read immediately, so no other read can
take the slot before that one has resumed. A read that cannot use its slot passes it on by leaving.
If reads only looked for a free slot now and then, new reads would overtake them, and some would be
rejected although the primary nodes keep up.

A waiting read must also notice that something else can serve it, such as a replica node that has
returned. That depends on the read's own limits and failures, so each read has to rank its
candidates itself. If all of them did so periodically, a long queue would take quadratic time.
They take turns instead.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeAlias

_TURN_INTERVAL_SECONDS: Final = 0.1
_TURNS_PER_INTERVAL: Final = 100
# What has made one read leave probably applies to others. With more than one turn for each, a
# queue of any length moves to a replica node without waiting for further intervals.
_TURNS_PER_DEPARTURE: Final = 2

# A read's place in the queue, which the read keeps even if it leaves and joins again.
Ticket: TypeAlias = int


class FallbackQueue:
    """The reads of one client that are waiting for a slot, or have one but are not using it yet."""

    def __init__(self, unused_slots: Callable[[], float]) -> None:
        """Create an empty queue.

        Args:
            unused_slots: Returns the fallback limit minus the fallback reads in flight.
        """
        self._unused_slots = unused_slots
        self._numbers = itertools.count()
        self._waiting: set[Ticket] = set()
        self._reserved: set[Ticket] = set()
        # A heap of the waiting tickets. It also has some that have left, which are skipped.
        self._order: list[Ticket] = []
        # The reads in `wait`, in the order of their next turns.
        self._sleepers: OrderedDict[Ticket, asyncio.Event] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        """Return the number of reads that are waiting for a slot."""
        return len(self._waiting)

    @property
    def reserved_slots(self) -> int:
        """The number of slots that are reserved for a read."""
        return len(self._reserved)

    def new_ticket(self) -> Ticket:
        """Return a place behind all earlier reads."""
        return next(self._numbers)

    def has_slot(self, ticket: Ticket) -> bool:
        """Return whether a slot is reserved for a read."""
        return ticket in self._reserved

    async def wait(self, ticket: Ticket, timeout: float) -> None:
        """Wait for a slot, for a turn to rank the candidates, or for `timeout` seconds.

        The read keeps its place or its slot until `leave` is called, even if this is canceled.
        """
        woken = asyncio.Event()
        self._sleepers[ticket] = woken
        try:
            self._join(ticket)
            self._update_timer()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await woken.wait()
        finally:
            self._sleepers.pop(ticket, None)
            self._update_timer()

    def reserve(self, ticket: Ticket) -> None:
        """Let a read whose attempt has just ended keep its slot, in case the read is retried."""
        self._stop_waiting(ticket)
        self._reserved.add(ticket)

    def leave(self, ticket: Ticket) -> None:
        """Give up a read's place or its reserved slot. Idempotent."""
        if ticket in self._reserved:
            self._reserved.remove(ticket)
            self.assign_slots()
        elif ticket in self._waiting:
            self._stop_waiting(ticket)
            self._give_turns(_TURNS_PER_DEPARTURE)

    def assign_slots(self) -> None:
        """Reserve any free slots for the oldest waiting reads, and wake those reads."""
        while self._waiting and len(self._reserved) < self._unused_slots():
            ticket = heapq.heappop(self._order)
            if ticket in self._waiting:
                self.reserve(ticket)
                if woken := self._sleepers.pop(ticket, None):
                    woken.set()

    def _join(self, ticket: Ticket) -> None:
        """Have a slot reserved for a read, once the older reads have theirs. Idempotent."""
        if ticket in self._waiting:
            return
        self._reserved.discard(ticket)
        self._waiting.add(ticket)
        heapq.heappush(self._order, ticket)
        self.assign_slots()

    def _stop_waiting(self, ticket: Ticket) -> None:
        self._waiting.discard(ticket)
        # While the primary nodes hang, nothing else removes the tickets of reads that have left.
        if len(self._order) > 2 * len(self._waiting):
            self._order = sorted(self._waiting)

    def _give_turns(self, count: int) -> None:
        """Wake the reads that have slept the longest, so that they rank their candidates again."""
        for _ in range(min(count, len(self._sleepers))):
            _, woken = self._sleepers.popitem(last=False)
            woken.set()

    def _update_timer(self) -> None:
        """Run the timer for as long as a read is sleeping."""
        if self._sleepers and self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(_TURN_INTERVAL_SECONDS, self._on_timer)
        elif not self._sleepers and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        self._give_turns(_TURNS_PER_INTERVAL)
        self._update_timer()
