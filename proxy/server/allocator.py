"""Tuning of glibc's memory allocator, and measurement of memory use."""

from __future__ import annotations

import ctypes
import mmap
from pathlib import Path
from typing import Final

_LIBC: Final = ctypes.CDLL(None)
_IS_GLIBC: Final = hasattr(_LIBC, "gnu_get_libc_version")
_MIN_REQUEST_BYTES_TO_TRIM: Final = 2 * 1024 * 1024

# `mallopt` parameters, from malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

_SETTINGS: Final = {
    # By default each gRPC thread gets its own arena, and each arena retains its receive buffers.
    _M_ARENA_MAX: 1,
    # By default this threshold grows to 32 MiB, so that large requests fragment the heap.
    # Ordinary response messages are smaller than this value, and still reuse heap memory.
    _M_MMAP_THRESHOLD: 2 * 1024 * 1024,
    # With a fixed mmap threshold this would stay at 128 KiB, and the heap would shrink too often.
    _M_TRIM_THRESHOLD: 16 * 1024 * 1024,
}


def configure_allocator() -> None:
    """Make glibc return the memory of large requests to the operating system.

    With the default settings, a series of large requests leaves hundreds of megabytes of freed
    memory resident. Call this before starting any threads. It has no effect without glibc.
    """
    if _IS_GLIBC:
        for parameter, value in _SETTINGS.items():
            _LIBC.mallopt(parameter, value)


def release_receive_buffers(request_bytes: int) -> None:
    """Return free heap pages to the operating system after a large request has been received.

    gRPC receives a request into many small buffers. Freeing them leaves holes in the middle of the
    heap, which glibc never releases on its own.
    """
    if _IS_GLIBC and request_bytes >= _MIN_REQUEST_BYTES_TO_TRIM:
        _LIBC.malloc_trim(ctypes.c_size_t(0))


def resident_bytes() -> int:
    """Return the resident size of this process without mapped files, or 0 if it is unavailable."""
    try:
        _, resident_pages, shared_pages, *_ = Path("/proc/self/statm").read_bytes().split()
    except OSError:
        return 0
    return (int(resident_pages) - int(shared_pages)) * mmap.PAGESIZE
