"""The ways in which a cache file can fail, which determine whether it is kept."""

from __future__ import annotations

import sqlite3
from typing import Final

# The low byte of an extended result code is the primary code.
_PRIMARY_CODE_MASK: Final = 0xFF
_DAMAGE_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CONSTRAINT)
# These have no result code of their own. A file truncated to zero bytes has no tables.
_DAMAGE_MESSAGES: Final = (
    "no such ",
    "malformed JSON",
    "unsupported file format",
    "Could not decode to UTF-8",
)


class StorageError(Exception):
    """An operation failed, but there is no sign that the file is damaged. It can be retried."""


class UnsupportedFileSystemError(StorageError):
    """The file system lacks file locks, or the shared memory maps that SQLite's WAL index needs."""


class UnreadableFileError(StorageError):
    """A read of the file failed, or suggests damage that a failed read would also explain."""


class FileLockedError(Exception):
    """Another process is using the cache file."""


class UnusableFileError(Exception):
    """The cache file must be replaced, once there is a database to rebuild it from."""


class DamagedFileError(UnusableFileError):
    """The cache file is corrupt, or has been deleted."""

    def __init__(self, evidence: object) -> None:
        super().__init__(f"the cache file is damaged: {evidence}")


class CacheFullError(UnusableFileError):
    """The cache has reached its size limit or filled its volume.

    Attributes:
        reserved_bytes: The part of the size limit that other caches held at the time.
    """

    def __init__(self, message: str, reserved_bytes: int = 0) -> None:
        super().__init__(message)
        self.reserved_bytes = reserved_bytes


def result_code(error: sqlite3.Error) -> int:
    """Return the primary result code of an error. Those raised by the Python module have none."""
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & _PRIMARY_CODE_MASK


def classify(error: sqlite3.Error) -> StorageError | UnusableFileError:
    """Translate an SQLite error. Only damage or a full volume makes a file unusable."""
    code = result_code(error)
    if code == sqlite3.SQLITE_FULL:
        return CacheFullError("the volume that holds `data_dir` is full")
    extended_code = getattr(error, "sqlite_errorcode", None)
    if extended_code == sqlite3.SQLITE_IOERR_SHMMAP:
        return UnsupportedFileSystemError("files cannot be mapped into shared memory")
    is_truncated = extended_code == sqlite3.SQLITE_IOERR_SHORT_READ
    if code in _DAMAGE_CODES or is_truncated or str(error).startswith(_DAMAGE_MESSAGES):
        return DamagedFileError(error)
    return StorageError(str(error))


def check_document(document: object) -> None:
    """Raise `DamagedFileError` if stored JSON has been zeroed, which SQLite does not notice."""
    if not isinstance(document, bytes) or b"\0" in document:
        raise DamagedFileError("a document has been overwritten")
