"""Copies a snapshot of a cache into a self-contained file, while its node keeps using it."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from proxy.restore import BackupError
from proxy.restore.backup_file import (
    CHECKSUM_OFFSET,
    CHUNK_BYTES,
    BackupFile,
    ProgressCallback,
    compute_checksum,
)

PAGES_PER_STEP: Final = 4096
# A node that shares the volume needs room for its write-ahead log, or it discards its cache.
SPARE_BYTES: Final = 64 * 1024 * 1024
# These two bytes of SQLite's header select a rollback journal instead of a write-ahead log.
_JOURNAL_MODE_OFFSET: Final = 18
_ROLLBACK_JOURNAL: Final = b"\x01\x01"


def export_to_path(source: BackupFile, path: Path, on_progress: ProgressCallback) -> None:
    """Write a new file with mode 0600. It appears only once it is complete.

    Raises:
        BackupError: The file exists, there is too little space, or the copy failed.
        OSError: The directory is missing or read-only.
    """
    if path.exists():
        raise BackupError(f"{path} already exists, and may be a better backup: choose another name")
    with _temporary_file(source, path.parent) as (file, temporary_path):
        with closing(_connect(temporary_path)) as copy:
            _copy_pages(source, copy, on_progress)
        _seal(file, on_progress)
        os.fsync(file.fileno())
        temporary_path.rename(path)


def export_to_stream(
    source: BackupFile, stream: BinaryIO, directory: Path, on_progress: ProgressCallback
) -> None:
    """Write to a stream. SQLite can copy only to a file, so one is created in `directory`.

    Raises:
        BackupError: There is too little space, or the copy failed.
        OSError: The directory is unusable, or the stream was closed.
    """
    with _temporary_file(source, directory) as (file, temporary_path):
        with closing(_connect(temporary_path)) as copy:
            # Even if this process is killed, it must leave nothing on the node's volume.
            temporary_path.unlink()
            _copy_pages(source, copy, on_progress)
        _seal(file, on_progress)
        size_bytes = file.seek(0, os.SEEK_END)
        file.seek(0)
        while chunk := file.read(CHUNK_BYTES):
            stream.write(chunk)
            on_progress("writing", file.tell(), size_bytes)
        stream.flush()


@contextmanager
def _temporary_file(source: BackupFile, directory: Path) -> Iterator[tuple[BinaryIO, Path]]:
    sql = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
    (size_bytes,) = source.sqlite.execute(sql).fetchone()
    free_bytes = shutil.disk_usage(directory).free
    if free_bytes < size_bytes + SPARE_BYTES:
        raise BackupError(
            f"the copy needs {size_bytes + SPARE_BYTES:,} bytes in {directory}, which has "
            f"{free_bytes:,} free: write to another volume, or set TMPDIR to one when using `-`"
        )
    descriptor, name = tempfile.mkstemp(prefix=".cache-save-", dir=directory)
    try:
        with os.fdopen(descriptor, "r+b") as file:
            yield file, Path(name)
    except sqlite3.Error as error:
        raise BackupError(f"cannot copy {source.path} to {directory}: {error}") from error
    finally:
        Path(name).unlink(missing_ok=True)


def _connect(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path)
    connection.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
    return connection


def _copy_pages(
    source: BackupFile, copy: sqlite3.Connection, on_progress: ProgressCallback
) -> None:
    def report(_status: int, remaining: int, total: int) -> None:
        on_progress("copying pages", total - remaining, total)

    # Without the source's open snapshot, each of the node's commits would restart the copy.
    source.sqlite.backup(copy, pages=PAGES_PER_STEP, progress=report)


def _seal(file: BinaryIO, on_progress: ProgressCallback) -> None:
    file.seek(_JOURNAL_MODE_OFFSET)
    file.write(_ROLLBACK_JOURNAL)
    checksum = compute_checksum(file, on_progress)
    file.seek(CHECKSUM_OFFSET)
    file.write(checksum)
    file.flush()
