"""Tuning of the C library's memory allocator."""

from __future__ import annotations

import ctypes
import os
import sys
from typing import Final

# The `mallopt` parameter from glibc's malloc.h.
_M_ARENA_MAX: Final = -8
_MAX_ARENAS: Final = 1


def limit_malloc_arenas() -> None:
    """Make all threads share one glibc arena, unless `MALLOC_ARENA_MAX` is set.

    By default, each gRPC thread gets its own arena, which retains the buffers of the largest
    request that the thread has received. Resident memory then grows to many times the message
    size limit. Call this before starting any threads.
    """
    if sys.platform == "linux" and "MALLOC_ARENA_MAX" not in os.environ:
        # musl has neither arenas nor `mallopt`.
        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
        if mallopt is not None:
            mallopt(_M_ARENA_MAX, _MAX_ARENAS)
