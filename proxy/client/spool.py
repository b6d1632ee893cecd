"""Holds a whole streamed response, so that a slow reader keeps nothing open on a node."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import IO, Final

import msgspec
import zstandard

from proxy import errors

CHUNK_BYTES: Final = 4 * 1024 * 1024


class Spool:
    """Messages that are all appended, and then read once.

    Up to `CHUNK_BYTES` stay in memory. Each full chunk moves to a temporary file that has no name,
    so not even a crash leaves it behind. Chunks are compressed, because a container's temporary
    directory is often small, or counts toward its memory limit.

    The file is used on the event loop, because thread pools stop accepting work once the main
    thread has exited.
    """

    def __init__(self) -> None:
        self._messages: list[bytes] = []
        self._size = 0
        # The offset and length in bytes of each chunk in the file.
        self._chunks: list[tuple[int, int]] = []

    def append(self, message: bytes) -> None:
        """Add a message.

        Raises:
            Io: The temporary directory is full, missing or not writable.
        """
        self._messages.append(message)
        self._size += len(message)
        if self._size >= CHUNK_BYTES:
            self._write_chunk()
            self._messages = []
            self._size = 0

    def read(self) -> Iterator[bytes]:
        """Yield all messages in order."""
        for offset, length in self._chunks:
            yield from self._read_chunk(offset, length)
        yield from self._messages

    def close(self) -> None:
        """Delete the file, if there is one. Idempotent."""
        self._messages = []
        if "_file" in vars(self):
            # Closing repeats a write that has failed.
            with suppress(OSError):
                self._file.close()

    @cached_property
    def _file(self) -> IO[bytes]:
        return tempfile.TemporaryFile(prefix="metastore-client-")

    def _write_chunk(self) -> None:
        data = zstandard.compress(msgspec.msgpack.encode(self._messages), level=1)
        with _translate_errors():
            self._chunks.append((self._file.tell(), len(data)))
            self._file.write(data)
            self._file.flush()

    def _read_chunk(self, offset: int, length: int) -> list[bytes]:
        with _translate_errors():
            self._file.seek(offset)
            data = self._file.read(length)
        return msgspec.msgpack.decode(zstandard.decompress(data), type=list[bytes])


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise errors.Io(
            f"cannot keep a large list in a temporary file ({error}): set TMPDIR to a writable "
            "directory with free space, pass `limit`, or stream it with `rpc.list_splits`"
        ) from error
