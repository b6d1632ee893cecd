"""The write side of the cache's SQLite file."""

from __future__ import annotations

import asyncio
import functools
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import Concatenate, Final, ParamSpec, TypeVar

import msgspec

from proxy.cache.columns import SearchColumns
from proxy.cache.failures import (
    CacheFullError,
    DamagedFileError,
    StorageError,
    UnusableFileError,
    classify,
    result_code,
)
from proxy.cache.file import FORMAT_VERSION, CacheFile, FileHeader
from proxy.cache.records import (
    BackupRow,
    BackupTable,
    CachedIndex,
    CachedSplit,
    RowDigest,
    SplitKey,
    SplitRange,
    SplitVersion,
)
from proxy.cache.size_limit import INITIAL_LOAD_FRACTION, SizeLimit
from proxy.metastore.documents import encode
from proxy.postgres import read_query
from proxy.problems import Problem

# SQLite detects a page that is zeroed entirely, but can skip rows in one that is zeroed in part.
# Pages are therefore no larger than a file system block, although that costs space and time.
PAGE_BYTES: Final = 4096
# SQLite keeps every page that a statement changes in memory, in order to be able to undo it.
DELETE_BATCH_ROWS: Final = 2000
PURGE_BATCH_ROWS: Final = 2000
MAX_INSERT_ROWS: Final = 512
# How long a write waits for another process's lock, and a checkpoint for readers.
BUSY_TIMEOUT_SECONDS: Final = 1.0

# In WAL mode, `synchronous = NORMAL` can lose the latest commits on power loss but cannot corrupt
# the file. The header is rolled back along with the rows, so the reported age stays correct.
PRAGMAS: Final = f"""
    PRAGMA page_size = {PAGE_BYTES};
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA secure_delete = OFF;
    PRAGMA temp_store = MEMORY;
    PRAGMA wal_autocheckpoint = 4000;
    PRAGMA cache_size = -2048;
"""
_WRITE_FORMAT_VERSION: Final = f"PRAGMA user_version = {FORMAT_VERSION}"
# SQLite sorts every BLOB after all text, so an empty one serves as "no upper bound".
_IN_RANGE: Final = "index_uid = ? AND split_id >= ? AND split_id < coalesce(?, x'')"
_RANGE_DIGEST: Final = f"SELECT count(*), coalesce(sum(version), 0) FROM splits WHERE {_IN_RANGE}"  # noqa: S608
_RANGE_LAST_ID: Final = f"SELECT split_id FROM splits WHERE {_IN_RANGE} ORDER BY 1 DESC LIMIT 1"  # noqa: S608
_RANGE_IDS: Final = f"SELECT json_group_array(split_id) FROM splits WHERE {_IN_RANGE}"  # noqa: S608
# `sqlite3` is slow to bind None and `bytes`, because it first looks for an adapter. These take
# empty values instead, and the document as a `bytearray`.
_DOCUMENT_VALUES: Final = "(?, nullif(?, ''), nullif(?, x''), ?)"
_SPLIT_VALUES: Final = "(?, ?, ?, ?, ?, ?, nullif(?, ''), ?, ?)"

P = ParamSpec("P")
T = TypeVar("T")


def _in_writer_thread(
    method: Callable[Concatenate[Store, P], T],
) -> Callable[Concatenate[Store, P], Awaitable[T]]:
    """Turn a blocking `Store` method into a coroutine, and translate its errors."""

    @functools.wraps(method)
    async def wrapper(store: Store, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await asyncio.wrap_future(store.executor.submit(method, store, *args, **kwargs))
        except sqlite3.Error as error:
            # These statements are fixed, so if one is invalid, the schema has been damaged.
            if result_code(error) == sqlite3.SQLITE_ERROR:
                raise DamagedFileError(error) from error
            raise classify(error) from error
        except (FileNotFoundError, msgspec.DecodeError, TypeError, UnicodeDecodeError) as error:
            # SQLite does not validate the values that it reads.
            raise DamagedFileError(error) from error
        except OSError as error:
            raise StorageError(str(error)) from error

    return wrapper


class Store:
    """Stores indexes and published splits on behalf of a single task.

    Writes accumulate in one transaction, which readers see only after `commit`. The initial load
    has no readers, so it commits batch by batch to keep the WAL small.

    Every asynchronous method may raise `UnusableFileError` or `StorageError`. After the latter,
    the store can be used again once `reset` has succeeded.

    Attributes:
        header: The last committed header, or None until the initial load has finished.
        index_versions: The version of every cached index, by UID.
        digests: The digest of every index that has cached splits, by UID.
        size_bytes: Total size of the files.
        size_warning: The result of `SizeLimit.warning` at the last commit.
        written_rows: Number of indexes and splits added, replaced or removed since `open`.
        retired_sequence: The highest committed sequence number in `retired_splits`.
        executor: The dedicated thread that runs all statements on the write connection.
    """

    def __init__(self, file: CacheFile, size_limit: SizeLimit) -> None:
        self.header: FileHeader | None = None
        self.index_versions: dict[str, int] = {}
        self.digests: dict[str, RowDigest] = {}
        self.split_count = 0
        self.size_bytes = 0
        self.size_warning: Problem | None = None
        self.written_rows = 0
        self.retired_sequence = 0
        self.executor = ThreadPoolExecutor(1, thread_name_prefix="cache-writer")
        self._file = file
        self._size_limit = size_limit
        self._inodes: list[int] = []
        # The value of `written_rows` at the last commit.
        self._committed_rows = 0
        self._sqlite = sqlite3.connect(
            file.path,
            timeout=BUSY_TIMEOUT_SECONDS,
            isolation_level="IMMEDIATE",
            check_same_thread=False,
        )
        self._sqlite.row_factory = sqlite3.Row

    # Lifecycle

    @_in_writer_thread
    def open(self, fingerprint: str) -> None:
        """Initialize an empty file, or validate an existing one without scanning its splits.

        If this fails after it has set `header`, the file can still be read.
        """
        self._size_limit.reserve(self._file.path, self._file.path.stat().st_size)
        self._sqlite.executescript(PRAGMAS)
        if self._select_integer("PRAGMA schema_version") == 0:
            self._create_schema(fingerprint)
        if self._select_integer("PRAGMA user_version") != FORMAT_VERSION:
            raise UnusableFileError("the file has an incompatible format")
        (stored_fingerprint,) = self._sqlite.execute("SELECT fingerprint FROM origin").fetchone()
        if stored_fingerprint != fingerprint:
            raise UnusableFileError(
                "the file was written for a different database URI or `proxy.search_only` setting"
            )
        self._inodes = self._file.inodes()
        self._load_summaries()
        self._check_size()

    @_in_writer_thread
    def reset(self) -> None:
        """Return to the last commit after a `StorageError`, and check that writes work again."""
        self._sqlite.rollback()
        self._load_summaries()
        self._sqlite.execute(_WRITE_FORMAT_VERSION)
        self._commit()

    async def close(self) -> None:
        """Close the file, rolling back uncommitted writes."""
        closed = self.executor.submit(self._sqlite.close)
        self.executor.shutdown(wait=False)
        await asyncio.shield(asyncio.wrap_future(closed))
        self._size_limit.release(self._file.path)

    def _create_schema(self, fingerprint: str) -> None:
        self._sqlite.executescript(f"BEGIN; {read_query('proxy.cache', 'schema')}")
        self._sqlite.execute(_WRITE_FORMAT_VERSION)
        self._sqlite.execute("INSERT INTO origin VALUES (?)", (fingerprint,))
        self._sqlite.commit()

    def _load_summaries(self) -> None:
        for row in self._sqlite.execute("SELECT json FROM header").fetchall():
            self.header = msgspec.json.decode(row["json"], type=FileHeader)
        self.index_versions = dict(self._sqlite.execute("SELECT index_uid, version FROM indexes"))
        self.digests = {
            row["index_uid"]: RowDigest(row["row_count"], row["version_sum"])
            for row in self._sqlite.execute("SELECT * FROM digests")
        }
        self.split_count = sum(digest.row_count for digest in self.digests.values())
        self._refresh_totals()

    # Reads, which include uncommitted writes

    @property
    def row_count(self) -> int:
        """The number of cached indexes and splits."""
        return len(self.index_versions) + self.split_count

    @property
    def has_uncommitted_writes(self) -> bool:
        """Whether the next commit may change what readers see."""
        return self._sqlite.in_transaction and self.written_rows > self._committed_rows

    def digest(self, index_uid: str) -> RowDigest:
        """Return the digest of all cached splits of an index."""
        return self.digests.get(index_uid, RowDigest())

    @_in_writer_thread
    def range_digest(self, split_range: SplitRange) -> RowDigest:
        """Compute the digest of a range within one index."""
        (index_uid,) = split_range.index_uids
        return self._compute_digest(index_uid, split_range.start, split_range.end)

    @_in_writer_thread
    def range_end(self, index_uid: str, start: str, row_count: int) -> str | None:
        """Return the split ID that follows `row_count` splits from `start`, if there is one."""
        row = self._sqlite.execute(
            "SELECT split_id FROM splits WHERE index_uid = ? AND split_id >= ?"
            " ORDER BY split_id LIMIT 1 OFFSET ?",
            (index_uid, start, row_count),
        ).fetchone()
        return None if row is None else str(row["split_id"])

    @_in_writer_thread
    def last_split_id(self, split_range: SplitRange) -> str | None:
        """Return the highest cached split ID in a range, or None if the range is empty."""
        split_ids = (
            self._sqlite.execute(
                _RANGE_LAST_ID, (uid, split_range.start, split_range.end)
            ).fetchone()
            for uid in split_range.index_uids
        )
        return max((row["split_id"] for row in split_ids if row is not None), default=None)

    @_in_writer_thread
    def first_split_keys(self, index_uids: Sequence[str]) -> list[SplitKey]:
        """Return the key with the lowest split ID in each of these indexes that has splits."""
        sql = read_query(__package__, "store/first_splits")
        (first_ids,) = self._sqlite.execute(sql, {"index_uids": encode(index_uids)}).fetchone()
        split_ids = msgspec.json.decode(first_ids)
        return [SplitKey(uid, split_id) for uid, split_id in split_ids.items() if split_id]

    @_in_writer_thread
    def split_keys(self, split_range: SplitRange) -> set[SplitKey]:
        """Return the keys of the cached splits in a range."""
        keys: set[SplitKey] = set()
        for index_uid in split_range.index_uids:
            bounds = (index_uid, split_range.start, split_range.end)
            (split_ids,) = self._sqlite.execute(_RANGE_IDS, bounds).fetchone()
            keys.update(
                SplitKey(index_uid, split_id) for split_id in msgspec.json.decode(split_ids)
            )
        return keys

    @_in_writer_thread
    def outdated_splits(self, versions: Sequence[SplitVersion]) -> list[SplitVersion]:
        """Return the elements of `versions` that the cache does not reflect."""
        # JSON in and out, because `sqlite3` releases the GIL for every row.
        sql = read_query(__package__, "store/outdated_splits")
        (positions,) = self._sqlite.execute(sql, {"versions": encode(versions)}).fetchone()
        return [versions[position] for position in msgspec.json.decode(positions)]

    @_in_writer_thread
    def read_splits(self, keys: Iterable[SplitKey]) -> dict[SplitKey, CachedSplit]:
        """Return the cached splits among `keys`."""
        sql = read_query(__package__, "store/read_split")
        splits = {}
        for key in keys:
            for row in self._sqlite.execute(sql, (key.index_uid, key.split_id)):
                columns = SearchColumns(
                    row["max_duration"], row["range_start"], row["range_end"], row["tags"]
                )
                splits[key] = CachedSplit(
                    key,
                    row["version"],
                    columns,
                    row["document"],
                    row["error"],
                    row["backup_columns"],
                )
        return splits

    @_in_writer_thread
    def read_indexes(self, index_uids: Collection[str]) -> dict[str, CachedIndex]:
        """Return the cached indexes among `index_uids`."""
        rows = self._sqlite.execute(
            "SELECT * FROM indexes WHERE index_uid IN (SELECT value FROM json_each(?))",
            (encode(index_uids),),
        )
        return {row["index_uid"]: CachedIndex(**row) for row in rows}

    @_in_writer_thread
    def scan_index_uids(self) -> set[str]:
        """Return every index UID that occurs in the file, without relying on the summaries."""
        rows = self._sqlite.execute(
            "SELECT index_uid FROM indexes UNION ALL SELECT DISTINCT index_uid FROM splits"
        )
        return {row["index_uid"] for row in rows}

    @_in_writer_thread
    def backup_row_ids(self, table: BackupTable) -> list[int]:
        """Return the row IDs of a backup table."""
        sql = "SELECT json_group_array(rowid) FROM backup_rows WHERE table_name = ?"
        (row_ids,) = self._sqlite.execute(sql, (table.value,)).fetchone()
        return msgspec.json.decode(row_ids, type=list[int])

    # Writes

    @_in_writer_thread
    def replace_splits(self, keys: Collection[SplitKey], splits: Sequence[CachedSplit]) -> None:
        """Remove the splits with these keys, then add `splits`, whose keys must be among them."""
        count_changes: Counter[str] = Counter()
        sum_changes: Counter[str] = Counter()
        split_ids: defaultdict[str, list[str]] = defaultdict(list)
        for key in keys:
            split_ids[key.index_uid].append(key.split_id)
        sql = read_query(__package__, "store/split_versions")
        removed = self._sqlite.execute(sql, {"split_ids": encode(split_ids)}).fetchall()
        for row in removed:
            count_changes[row["index_uid"]] -= 1
            sum_changes[row["index_uid"]] -= row["version"]
        for split in splits:
            count_changes[split.key.index_uid] += 1
            sum_changes[split.key.index_uid] += split.version

        self._sqlite.executemany(
            "DELETE FROM splits WHERE index_uid = ? AND split_id = ?",
            ((row["index_uid"], row["split_id"]) for row in removed),
        )
        self._insert_splits(splits)
        for index_uid, count_change in count_changes.items():
            digest = self.digest(index_uid)
            version_sum = digest.version_sum + sum_changes[index_uid]
            self._set_digest(index_uid, RowDigest(digest.row_count + count_change, version_sum))
        self._finish_batch(len(keys))

    @_in_writer_thread
    def put_indexes(self, indexes: Sequence[CachedIndex]) -> None:
        """Add or replace index metadata."""
        for index in indexes:
            self._sqlite.execute(
                "REPLACE INTO indexes VALUES (:index_uid, :index_id, :version, :error, :document)",
                msgspec.structs.asdict(index),
            )
            self.index_versions[index.index_uid] = index.version
        self._finish_batch(len(indexes))

    @_in_writer_thread
    def delete_index(self, index_uid: str) -> None:
        """Remove an index and its splits."""
        indexes = self._sqlite.execute("DELETE FROM indexes WHERE index_uid = ?", (index_uid,))
        row_count = indexes.rowcount
        sql = read_query(__package__, "store/delete_splits")
        parameters = {"index_uid": index_uid, "limit": DELETE_BATCH_ROWS}
        while deleted_count := self._sqlite.execute(sql, parameters).rowcount:
            row_count += deleted_count
            self._check_size()
        self.index_versions.pop(index_uid, None)
        self._set_digest(index_uid, RowDigest())
        self._finish_batch(row_count)

    @_in_writer_thread
    def put_backup_rows(self, table: BackupTable, rows: Sequence[BackupRow]) -> list[int]:
        """Add or replace rows of a backup table, and return their row IDs in the same order."""
        sql = read_query(__package__, "store/put_backup_rows")
        self._sqlite.execute(sql, {"table": table.value, "rows": encode(rows)})
        sql = read_query(__package__, "store/backup_row_ids")
        keys = encode([row.key for row in rows])
        (row_ids,) = self._sqlite.execute(sql, {"table": table.value, "keys": keys}).fetchone()
        self._finish_batch(0)
        return msgspec.json.decode(row_ids, type=list[int])

    @_in_writer_thread
    def delete_backup_rows(self, row_ids: Sequence[int]) -> None:
        """Remove rows of the backup tables."""
        for start in range(0, len(row_ids), DELETE_BATCH_ROWS):
            self._sqlite.execute(
                "DELETE FROM backup_rows WHERE rowid IN (SELECT value FROM json_each(?))",
                (encode(row_ids[start : start + DELETE_BATCH_ROWS]),),
            )

    @_in_writer_thread
    def invalidate_split(self, key: SplitKey) -> None:
        """Reset the version of a split, so that any reconciliation or repair fetches it again."""
        parameters = (key.index_uid, key.split_id)
        version = self._select_integer(
            "SELECT max(version) FROM splits WHERE index_uid = ? AND split_id = ?", *parameters
        )
        self._sqlite.execute(
            "UPDATE splits SET version = 0 WHERE index_uid = ? AND split_id = ?", parameters
        )
        digest = self.digest(key.index_uid)
        self._set_digest(key.index_uid, RowDigest(digest.row_count, digest.version_sum - version))

    @_in_writer_thread
    def recompute_digests(self, index_uids: Iterable[str]) -> None:
        """Recompute digests from the stored rows, in case those were changed externally."""
        for index_uid in index_uids:
            self._set_digest(index_uid, self._compute_digest(index_uid))

    @_in_writer_thread
    def commit(self, header: FileHeader, purgeable_sequence: int) -> None:
        """Make all writes visible atomically.

        Args:
            header: Describes the contents after this commit.
            purgeable_sequence: No reader needs the retired splits up to this sequence number.
        """
        self._sqlite.execute("REPLACE INTO header VALUES (1, ?)", (msgspec.json.encode(header),))
        self._purge_documents(purgeable_sequence)
        self._commit()
        self.header = header

    def _insert_splits(self, splits: Sequence[CachedSplit]) -> None:
        first_id = self._last_sequence("documents") + 1
        documents = []
        rows = []
        for document_id, split in enumerate(splits, first_id):
            columns = split.columns
            document = split.document or b""
            backup_columns = bytearray(split.backup_columns)
            documents.append((document_id, split.error or "", bytearray(document), backup_columns))
            rows.append(
                (
                    split.key.index_uid,
                    split.key.split_id,
                    split.version,
                    columns.max_duration,
                    columns.range_start,
                    columns.range_end,
                    columns.tags or "",
                    document_id,
                    len(document),
                )
            )
        self._insert_rows("documents", _DOCUMENT_VALUES, documents)
        self._insert_rows("splits", _SPLIT_VALUES, rows)

    def _insert_rows(self, table: str, values: str, rows: Sequence[tuple[object, ...]]) -> None:
        """Insert rows with few statements, because `sqlite3` waits for the GIL after each one."""
        # Before version 3.32, SQLite allows only 999 parameters per statement.
        max_parameters = self._sqlite.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
        start = 0
        while start < len(rows):
            max_rows = min(MAX_INSERT_ROWS, max_parameters // len(rows[0]), len(rows) - start)
            # Using only powers of two limits the number of distinct statements to compile.
            row_count = 1 << (max_rows.bit_length() - 1)
            self._sqlite.execute(
                f"INSERT INTO {table} VALUES {','.join([values] * row_count)}",  # noqa: S608
                list(chain.from_iterable(rows[start : start + row_count])),
            )
            start += row_count

    def _purge_documents(self, purgeable_sequence: int) -> None:
        oldest = self._select_integer("SELECT min(sequence) FROM retired_splits")
        last = min(purgeable_sequence, oldest + PURGE_BATCH_ROWS)
        # An invalidated row was damaged, and may point at the document of another split.
        self._sqlite.execute(
            "DELETE FROM documents WHERE document_id IN"
            " (SELECT document_id FROM retired_splits WHERE sequence <= ? AND version <> 0)",
            (last,),
        )
        self._sqlite.execute("DELETE FROM retired_splits WHERE sequence <= ?", (last,))

    def _compute_digest(self, index_uid: str, start: str = "", end: str | None = None) -> RowDigest:
        return RowDigest(*self._sqlite.execute(_RANGE_DIGEST, (index_uid, start, end)).fetchone())

    def _set_digest(self, index_uid: str, digest: RowDigest) -> None:
        self.split_count += digest.row_count - self.digest(index_uid).row_count
        if digest.row_count == 0:
            self.digests.pop(index_uid, None)
            self._sqlite.execute("DELETE FROM digests WHERE index_uid = ?", (index_uid,))
        else:
            self.digests[index_uid] = digest
            self._sqlite.execute(
                "REPLACE INTO digests VALUES (?, ?, ?)",
                (index_uid, digest.row_count, digest.version_sum),
            )

    def _finish_batch(self, row_count: int) -> None:
        self.written_rows += row_count
        self._check_size()
        if self.header is None:
            self._commit()

    def _commit(self) -> None:
        # Writes to a deleted file succeed, but new readers would not see them.
        if self._file.inodes() != self._inodes:
            raise DamagedFileError("it was replaced while in use")
        self._sqlite.commit()
        self._committed_rows = self.written_rows
        if self._file.wal_size_bytes() > self._size_limit.max_wal_bytes:
            # Unlike automatic checkpoints, this waits for readers, whose statements are all short.
            self._sqlite.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        self._refresh_totals()

    def _refresh_totals(self) -> None:
        self.retired_sequence = self._last_sequence("retired_splits")
        self.size_bytes = self._file.size_bytes()
        reusable_bytes = self._select_integer("PRAGMA freelist_count") * PAGE_BYTES
        database_bytes = self._select_integer("PRAGMA page_count") * PAGE_BYTES
        self._size_limit.set_content_size(self._file.path, database_bytes - reusable_bytes)
        # A checkpoint may have truncated the write-ahead log.
        self._reserve_space()
        self.size_warning = self._size_limit.warning(reusable_bytes, self._file.free_bytes())

    def _reserve_space(self) -> None:
        database_bytes = self._select_integer("PRAGMA page_count") * PAGE_BYTES
        wal_bytes = max(self._file.wal_size_bytes(), self._size_limit.max_wal_bytes)
        self._size_limit.reserve(self._file.path, database_bytes + wal_bytes)

    def _check_size(self) -> None:
        """Raise `CacheFullError` if committing and checkpointing would exceed the size limit."""
        self._reserve_space()
        limit = self._size_limit
        fraction = INITIAL_LOAD_FRACTION if self.header is None else 1
        if limit.reserved_bytes > limit.max_bytes * fraction:
            # This file is about to be deleted, so it must not push other caches over the limit.
            limit.release(self._file.path)
            raise CacheFullError(
                f"the cache does not fit in `proxy.cache.max_size` ({limit.max_bytes:,} bytes)",
                limit.reserved_bytes,
            )

    def _last_sequence(self, table: str) -> int:
        return self._select_integer("SELECT max(seq) FROM sqlite_sequence WHERE name = ?", table)

    def _select_integer(self, sql: str, *parameters: str) -> int:
        """Run a query that returns one integer, treating NULL as 0."""
        (value,) = self._sqlite.execute(sql, parameters).fetchone()
        return int(value or 0)
