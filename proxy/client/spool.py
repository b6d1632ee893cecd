"""Holds a whole streamed response, so that a slow reader keeps nothing open on a node."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property, partial
from typing import IO, Final, TypeVar

import msgspec
import zstandard

from proxy import errors

T = TypeVar("T")

CHUNK_BYTES: Final = 4 * 1024 * 1024


class Spool:
    """Messages that are all appended, and then read once.

    Up to `CHUNK_BYTES` stay in memory. Each full chunk moves to a temporary file that has no name,
    so not even a crash leaves it behind. Chunks are compressed, because a container's temporary
    directory is often small, or counts toward its memory limit.
    """

    def __init__(self) -> None:
        self._messages: list[bytes] = []
        self._size = 0
        # The offset and length in bytes of each chunk in the file.
        self._chunks: list[tuple[int, int]] = []
        # Started on first use. The application may keep all of asyncio's default threads busy.
        self._thread = ThreadPoolExecutor(1, "metastore-client spool")

    async def append(self, message: bytes) -> None:
        """Add a message.

        Raises:
            Io: The temporary directory is full, missing or not writable.
        """
        self._messages.append(message)
        self._size += len(message)
        if self._size >= CHUNK_BYTES:
            await self._run(partial(self._write_chunk, self._messages))
            self._messages = []
            self._size = 0

    async def read(self) -> AsyncGenerator[bytes, None]:
        """Yield all messages in order."""
        for offset, length in self._chunks:
            for message in await self._run(partial(self._read_chunk, offset, length)):
                yield message
        for message in self._messages:
            yield message

    def close(self) -> None:
        """Delete the file, if there is one. Idempotent."""
        # After a cancellation, this waits for the one chunk that the thread may be working on.
        self._thread.shutdown()
        self._messages = []
        if "_file" in vars(self):
            # Closing repeats a write that has failed.
            with suppress(OSError):
                self._file.close()

    @cached_property
    def _file(self) -> IO[bytes]:
        return tempfile.TemporaryFile(prefix="metastore-client-")

    async def _run(self, operation: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, operation)
        except OSError as error:
            raise errors.Io(
                f"cannot keep a large list in a temporary file ({error}): set TMPDIR to a writable "
                "directory with free space, pass `limit`, or stream it with `rpc.list_splits`"
            ) from error

    def _write_chunk(self, messages: list[bytes]) -> None:
        data = zstandard.compress(msgspec.msgpack.encode(messages), level=1)
        self._chunks.append((self._file.tell(), len(data)))
        self._file.write(data)
        self._file.flush()

    def _read_chunk(self, offset: int, length: int) -> list[bytes]:
        self._file.seek(offset)
        data = zstandard.decompress(self._file.read(length))
        return msgspec.msgpack.decode(data, type=list[bytes])
