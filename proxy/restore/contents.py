"""Decides which rows a restore inserts, given a file and optionally a newer one.

The *newer file* is a cache of the damaged database, and has what Quickwit published after the
incident. A cache does not record which splits a merge replaced, so the newer file only ever adds
splits. That can duplicate documents, but cannot lose any.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, timedelta
from enum import Enum, auto
from typing import Final

from proxy import errors
from proxy.cache.records import BackupTable
from proxy.metastore.checkpoints import position_order
from proxy.restore import BackupError, metadata
from proxy.restore.backup_file import BackupFile, Row, SavedIndex, SavedSplit, to_postgres_time

# A row has the time at which its transaction began, so a publish from just before the last sync may
# have committed after it. This is longer than Quickwit waits for a call, including retries.
COMMIT_MARGIN: Final = timedelta(minutes=1)


class Origin(Enum):
    """Where a split was found, which determines whether it is restored.

    Attributes:
        FIRST: In the first file. It is restored.
        NEWER: Only in the newer file, and published after the last change that the first file
            saw. It is restored.
        OUTDATED: Only in the newer file, but published earlier. An old dump lists splits that were
            later merged or expired, and whose files may be gone, so it is left out.
        REPEATED: In the newer file, after it was found in the first.
    """

    FIRST = auto()
    NEWER = auto()
    OUTDATED = auto()
    REPEATED = auto()


@dataclass(frozen=True, slots=True)
class NewerIndex:
    """An index in the newer file."""

    file: BackupFile
    index: SavedIndex


@dataclass(frozen=True, slots=True)
class IndexContents:
    """The rows of one index. Methods that read its metadata can raise `JsonDeserializeError`.

    Attributes:
        file: The first file.
        index: The index to create.
        newer: The newer file's index with the same ID, if its split files are in the same place.
        is_added: Whether only the newer file has usable metadata for the index.
        is_moved: Whether the newer file has an index with the same ID in another place, or in an
            unknown one.
    """

    file: BackupFile
    index: SavedIndex
    newer: NewerIndex | None = None
    is_added: bool = False
    is_moved: bool = False

    @property
    def metadata_file(self) -> BackupFile:
        """The file that supplies the index's config, sources and checkpoints."""
        return self.newer.file if self.newer is not None and self.is_added else self.file

    def saved_metadata(self) -> str:
        """Return the metadata as it is in `metadata_file`."""
        return self.metadata_file.index_metadata(self.index.index_uid)

    def newer_metadata(self) -> str | None:
        """Return the newer file's metadata, if that file has any."""
        if self.newer is None or self.newer.index.error is not None:
            return None
        return self.newer.file.index_metadata(self.newer.index.index_uid)

    def restored_metadata(self) -> str:
        """Return the metadata to store.

        Checkpoints are never advanced, because after a loss, a further position can be past
        documents that neither file has. Sources such as Kafka read those documents again.
        """
        text = self.saved_metadata()
        # An index that was created again may only have Quickwit's default config.
        if self._has_same_uid() and (newer_text := self.newer_metadata()) is not None:
            text = metadata.with_longer_retention(text, newer_text)
        if self.metadata_file.header.backup.is_redacted:
            text = metadata.with_external_sources_disabled(text)
        return text

    def all_splits(self) -> Iterator[tuple[SavedSplit, Origin]]:
        """Yield the splits of both files, without holding either in memory."""
        index_uid = self.index.index_uid
        for split in self.file.splits(index_uid):
            yield split, Origin.FIRST
        if self.newer is None:
            return
        published_after = _published_after(self.file, self.newer.file)
        # These tasks would otherwise erase matching documents that arrived after the incident.
        min_opstamp = max(self.unshared_tasks(), default=0)
        for split in self.newer.file.splits(self.newer.index.index_uid):
            if self.file.has_split(index_uid, split.split_id):
                yield split, Origin.REPEATED
            elif split.published_at > published_after:
                split.delete_opstamp = max(split.delete_opstamp, min_opstamp)
                yield split, Origin.NEWER
            else:
                yield split, Origin.OUTDATED

    def splits(self) -> Iterator[SavedSplit]:
        """Yield the splits to insert."""
        for split, origin in self.all_splits():
            if origin in (Origin.FIRST, Origin.NEWER) and split.metadata_json is not None:
                yield split

    def shards(self) -> Collection[Row]:
        """Return the shards of both files, each at its further position.

        An indexer discards the queue of a shard that the database lacks, and may never finish a
        shard whose position is behind its queue.
        """
        rows = list(self.file.rows(BackupTable.SHARDS, self.index.index_uid).values())
        if self.newer is not None and self._has_same_uid():
            rows += self.newer.file.rows(BackupTable.SHARDS, self.index.index_uid).values()
        rows.sort(key=lambda row: position_order(row["publish_position_inclusive"]))
        shards = {(row["source_id"], row["shard_id"]): row for row in rows}
        sources = metadata.parse(self.saved_metadata()).sources if shards else []
        ingest_source_ids = {
            source.source_id
            for source in sources
            if source.source_type == metadata.INGEST_SOURCE_TYPE
        }
        for shard in shards.values():
            if shard["source_id"] in ingest_source_ids:
                # A restarted indexer has closed or discarded it, and would reject its documents.
                shard["shard_state"] = "closed"
        return shards.values()

    def delete_tasks(self) -> dict[int, Row]:
        """Return the first file's delete tasks by opstamp. A later one may be the incident."""
        return _delete_tasks(self.file, self.index)

    def unshared_tasks(self) -> list[int]:
        """Return the opstamps of the delete tasks that the newer file's index lacks."""
        if self.newer is None:
            return []
        return _difference(self.delete_tasks(), _delete_tasks(self.newer.file, self.newer.index))

    def later_tasks(self) -> list[int]:
        """Return the opstamps of the delete tasks that only the newer file's index has."""
        if self.newer is None:
            return []
        return _difference(_delete_tasks(self.newer.file, self.newer.index), self.delete_tasks())

    def _has_same_uid(self) -> bool:
        return self.newer is not None and self.newer.index.index_uid == self.index.index_uid


def list_contents(file: BackupFile, newer_file: BackupFile | None) -> list[IndexContents]:
    """Pair the indexes of both files, ordered by ID.

    Raises:
        BackupError: The newer file is not newer, or may belong to another cluster.
    """
    if newer_file is None:
        return [IndexContents(file, index) for index in file.indexes()]
    _check_newer_file(file, newer_file)
    # Of two indexes with the same ID, at most one has metadata. That one comes last, and is kept.
    unpaired = {
        index.index_id: NewerIndex(newer_file, index)
        for index in sorted(newer_file.indexes(), key=lambda index: index.error is None)
    }
    contents = {}
    for index in file.indexes():
        newer = unpaired.pop(index.index_id, None) if index.error is None else None
        is_moved = newer is not None and not _has_same_storage(file, index, newer)
        contents[index.index_uid] = IndexContents(
            file, index, None if is_moved else newer, is_moved=is_moved
        )
    for newer in unpaired.values():
        contents[newer.index.index_uid] = IndexContents(file, newer.index, newer, is_added=True)
    return sorted(contents.values(), key=lambda item: item.index.index_id)


def _check_newer_file(file: BackupFile, newer_file: BackupFile) -> None:
    synced_at = file.header.backup.complete_until
    if newer_file.header.backup.complete_until <= synced_at:
        raise BackupError(
            f"{newer_file.name} is not newer than {file.name}: check the order of the files, or "
            "omit --newer if Quickwit has not written to the damaged database"
        )
    index_uids = {index.index_uid for index in file.indexes()}
    if any(index.index_uid in index_uids for index in newer_file.indexes()):
        return
    if file.identity() is not None and file.identity() == newer_file.identity():
        return
    # If the database came back empty, Quickwit created its indexes afterward, in the usual place.
    newer_indexes = list(_parse_all(newer_file))
    has_older_index = any(
        index.create_timestamp < int(synced_at.timestamp()) for index in newer_indexes
    )
    newer_roots = set(map(_storage_root, newer_indexes))
    is_elsewhere = newer_roots and newer_roots.isdisjoint(map(_storage_root, _parse_all(file)))
    if has_older_index or is_elsewhere:
        raise BackupError(
            f"{newer_file.name} may belong to another Quickwit cluster, because it shares no index "
            f"with {file.name}, and its indexes predate that file or are stored elsewhere: save "
            "the damaged database's cache as docs/recovery.md describes, or omit --newer"
        )


def _parse_all(file: BackupFile) -> Iterator[metadata.Metadata]:
    for index in file.indexes():
        if index.error is None:
            with suppress(errors.JsonDeserializeError):
                yield metadata.parse(file.index_metadata(index.index_uid))


def _index_uri(index: metadata.Metadata) -> str:
    return (index.index_config.index_uri or "").rstrip("/")


def _storage_root(index: metadata.Metadata) -> str:
    return _index_uri(index).rpartition("/")[0]


def _has_same_storage(file: BackupFile, index: SavedIndex, newer: NewerIndex) -> bool:
    if newer.index.error is None:
        with suppress(errors.JsonDeserializeError):
            first = metadata.parse(file.index_metadata(index.index_uid))
            second = metadata.parse(newer.file.index_metadata(newer.index.index_uid))
            return _index_uri(first) == _index_uri(second)
    return index.index_uid == newer.index.index_uid


def _published_after(file: BackupFile, newer_file: BackupFile) -> int:
    """Return the time after which a split of the newer file counts as new.

    The last sync alone can be too late, because a cache may keep syncing from the old server after
    Quickwit has moved to the damaged one.
    """
    latest_change = file.header.latest_change.replace(tzinfo=UTC)
    cutoff = min(file.header.backup.complete_until, latest_change)
    lineage = file.header.lineage
    newer_lineage = newer_file.header.lineage
    if newer_lineage.has_same_history(lineage) and not newer_lineage.is_restored_since(lineage):
        # The database was not rolled back, so none of its splits are outdated.
        cutoff -= COMMIT_MARGIN
    return to_postgres_time(cutoff)


def _delete_tasks(file: BackupFile, index: SavedIndex) -> dict[int, Row]:
    rows = file.rows(BackupTable.DELETE_TASKS, index.index_uid)
    return {row["opstamp"]: row for row in rows.values()}


def _difference(tasks: dict[int, Row], others: dict[int, Row]) -> list[int]:
    """A database that has lost data can give an opstamp to another task, so compare whole rows."""
    return sorted(opstamp for opstamp, task in tasks.items() if others.get(opstamp) != task)
