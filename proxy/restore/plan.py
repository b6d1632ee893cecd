"""What a restore would do, or has done. Messages are complete enough to show to an operator."""

from __future__ import annotations

from dataclasses import dataclass, field

from proxy.restore.backup_file import SavedIndex


@dataclass(slots=True)
class SplitCount:
    """A number of splits, and of the documents in them."""

    splits: int = 0
    documents: int = 0


@dataclass(slots=True)
class IndexPlan:
    """The changes to one index.

    Attributes:
        added: The splits that become published.
        retired: The splits that are marked for deletion.
        max_opstamp: The highest opstamp among the file's splits and delete tasks.
        conflicts: The newer work in the target. It is restored only if the restore is forced.
        error: Why the index cannot be restored at all.
        malformed_splits: The number of splits that are left out.
        notes: Other effects that the operator should know about.
    """

    index: SavedIndex
    added: SplitCount = field(default_factory=SplitCount)
    retired: SplitCount = field(default_factory=SplitCount)
    max_opstamp: int = 0
    conflicts: list[str] = field(default_factory=list)
    error: str | None = None
    malformed_splits: int = 0
    notes: list[str] = field(default_factory=list)

    def is_skipped(self, *, force: bool) -> bool:
        """Return whether the index is left as it is."""
        return self.error is not None or (bool(self.conflicts) and not force)


@dataclass(slots=True)
class RestorePlan:
    """The changes to a database.

    Attributes:
        creates_schema: Whether the target has no tables yet.
        indexes: A plan for each index in the file.
        other_index_ids: The indexes that only the target has, which are left alone.
        is_other_cluster: Whether the target is the metastore of another Quickwit cluster.
        template_ids: The templates to add or replace.
        notes: Effects on templates and the cluster identity.
    """

    creates_schema: bool
    indexes: list[IndexPlan] = field(default_factory=list)
    other_index_ids: list[str] = field(default_factory=list)
    is_other_cluster: bool = False
    template_ids: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
