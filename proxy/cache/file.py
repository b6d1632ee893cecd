"""The location, ownership and header of a cache's SQLite file."""

from __future__ import annotations

import fcntl
import hashlib
import itertools
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from proxy.cache.clock import Instant
from proxy.config import PostgresUri
from proxy.routing.freshness import Freshness

# Increment this when the schema, the version hashes or the rendering of documents changes.
FORMAT_VERSION: Final = 1
DIRECTORY_NAME: Final = "metastore-proxy-cache"


@dataclass(frozen=True, slots=True, kw_only=True)
class FileHeader:
    """Describes the contents of a cache file, and is committed together with them.

    Attributes:
        fingerprint: See `compute_fingerprint`.
        system_id: The PostgreSQL system identifier of the source database, if it is readable.
        synced_at: When the header was written.
        freshness: How recent the contents are, on the same monotonic clock as `synced_at`.
        last_reconciliation: Unix time at which the last completed reconciliation started.
    """

    fingerprint: str
    system_id: str | None
    synced_at: Instant
    freshness: Freshness | None
    last_reconciliation: float

    def freshness_at(self, now: Instant) -> Freshness | None:
        """Translate the freshness to the monotonic clock of `now`, which may follow a reboot."""
        elapsed = now.seconds_since(self.synced_at)
        if elapsed is None or self.freshness is None:
            return None
        lag = self.freshness.lag(self.synced_at.monotonic) + elapsed
        return Freshness(now.monotonic - lag, self.freshness.source)


def compute_fingerprint(uri: PostgresUri, *, redact_secrets: bool) -> str:
    """Hash the settings that determine what a cache contains.

    This ties a file to its database even while the database is unreachable. The user and the server
    settings are included because they can select the schema. Passwords and TLS options are not, so
    rotating them keeps the cache.
    """
    server_settings = sorted(uri.server_settings.items())
    settings = (uri.hosts, uri.ports, uri.database, uri.user, server_settings, redact_secrets)
    return hashlib.sha256(repr(settings).encode()).hexdigest()


class CacheFile:
    """An SQLite database and its companion files. Methods raise `OSError` on failure."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._wal_path = path.with_name(f"{path.name}-wal")
        self._shared_memory_path = path.with_name(f"{path.name}-shm")

    def make_private(self) -> None:
        """Create the file if it is missing, and restrict it to its owner."""
        if not self.path.exists():
            self.path.touch(mode=0o600)
        # Kubernetes adds group permissions when it mounts a volume with `fsGroup`.
        for path in self._existing_paths():
            path.chmod(0o600)

    def delete(self) -> None:
        """Delete the database and its companion files."""
        for path in self._existing_paths():
            path.unlink()

    def size_bytes(self) -> int:
        """Return the total size of an open database. This fails if a file has been deleted."""
        return sum(path.stat().st_size for path in self._paths())

    def wal_size_bytes(self) -> int:
        """Return the size of an open database's write-ahead log."""
        return self._wal_path.stat().st_size

    def free_bytes(self) -> int:
        """Return the free space on the volume."""
        return shutil.disk_usage(self.path.parent).free

    def _paths(self) -> list[Path]:
        return [self.path, self._wal_path, self._shared_memory_path]

    def _existing_paths(self) -> list[Path]:
        return [path for path in self._paths() if path.exists()]


@contextmanager
def claim_file(data_dir: Path, fingerprint: str) -> Iterator[CacheFile]:
    """Reserve a cache file for this process, creating its directory if necessary.

    Nodes may share a data directory, so files are numbered and each has a lock file. A node prefers
    a file last used with its own fingerprint, and otherwise takes the first that is not in use.

    Raises:
        OSError: The directory is unusable.
    """
    directory = data_dir / DIRECTORY_NAME
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    preferred = [
        path
        for path in sorted(directory.glob("*.lock"))
        if path.read_bytes() == fingerprint.encode()
    ]
    numbered = (directory / f"{number}.lock" for number in itertools.count())
    for lock_path in itertools.chain(preferred, numbered):
        lock_path.touch(mode=0o600)
        with lock_path.open("r+b", buffering=0) as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            # This is only a hint, and a full disk must not prevent reading an existing cache.
            with suppress(OSError):
                lock.write(fingerprint.encode())
            yield CacheFile(lock_path.with_suffix(".sqlite"))
            return
