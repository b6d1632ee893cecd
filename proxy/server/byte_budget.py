"""Limits the bytes that concurrent calls hold in memory."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from proxy import errors

# A connection must leave this many times its own usage free in the shared half of the budget.
_HEADROOM_FACTOR: Final = 3


class ByteBudget:
    """A number of bytes, from which calls make reservations.

    grpcio cannot discard a message that the caller does not read, so a connection may never return
    its bytes. To keep it from starving the others, half of the budget is set aside for connections
    that hold nothing, and a connection's share of the other half shrinks as that half fills up.

    Attributes:
        capacity: The size of the budget in bytes.
        used: The bytes reserved, which can exceed the capacity.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.used = 0
        self._used_by_connection: Counter[str | None] = Counter()
        # The size that each reservation is waiting for, and the event that grants it. Oldest first.
        self._waiters: dict[Reservation, tuple[int, asyncio.Event]] = {}

    def has_waiters(self) -> bool:
        """Return whether any call is waiting for bytes."""
        return bool(self._waiters)

    def has_room(self, reservation: Reservation, size: int) -> bool:
        """Return whether a reservation may take `size` bytes now, in place of what it has."""
        used = self.used - reservation.size
        held = self._used_by_connection[reservation.connection] - reservation.size
        if held and reservation.connection is not None:
            headroom = 0 if reservation.is_from_node else _HEADROOM_FACTOR * held
            return used + size + headroom <= self.capacity // 2
        return used + min(size, self.capacity) <= self.capacity

    async def acquire(self, reservation: Reservation, size: int, timeout: float) -> None:
        """Wait for room, then reserve `size` bytes. Smaller sizes may overtake larger ones.

        Raises:
            TooManyRequests: There was no room within `timeout` seconds.
        """
        if self.has_room(reservation, size):
            self.resize(reservation, size)
            return
        granted = asyncio.Event()
        self._waiters[reservation] = (size, granted)
        try:
            async with asyncio.timeout(timeout):
                await granted.wait()
        except TimeoutError:
            raise errors.TooManyRequests from None
        finally:
            del self._waiters[reservation]

    def resize(self, reservation: Reservation, size: int) -> None:
        """Set the size of a reservation, even if that exceeds the budget."""
        change = size - reservation.size
        reservation.size = size
        self.used += change
        self._used_by_connection[reservation.connection] += change
        if not self._used_by_connection[reservation.connection]:
            del self._used_by_connection[reservation.connection]

    def release(self, reservation: Reservation, *, keep: int = 0) -> None:
        """Pass all but `keep` bytes of a reservation on to waiting calls. Idempotent."""
        self.resize(reservation, min(keep, reservation.size))
        for waiter, (size, granted) in self._waiters.items():
            if not granted.is_set() and self.has_room(waiter, size):
                self.resize(waiter, size)
                granted.set()


class Reservation:
    """One call's part of a `ByteBudget`.

    Attributes:
        connection: The caller's address, or None if the budget is not divided among connections.
        is_from_node: Whether the connection carries the calls of another node's many callers. It
            may use the whole shared half, so that one stalled caller does not block the others.
        size: The reserved bytes.
    """

    def __init__(self, connection: str | None = None, *, is_from_node: bool = False) -> None:
        self.connection = connection
        self.is_from_node = is_from_node
        self.size = 0
