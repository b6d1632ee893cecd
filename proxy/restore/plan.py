"""What a restore would do, or has done. Messages are complete enough to show to an operator."""

from __future__ import annotations

from dataclasses import dataclass, field

from proxy.restore.backup_file import SavedIndex


@dataclass(slots=True)
class SplitCount:
    """A number of splits, and of the documents in them."""

    splits: int = 0
    documents: int = 0

    def add(self, documents: int) -> None:
        """Count one split."""
        self.splits += 1
        self.documents += documents


@dataclass(slots=True)
class IndexPlan:
    """The changes to one index.

    Attributes:
        added: The splits that become published.
        removed: The published splits whose rows are deleted. Their files stay in storage.
        max_opstamp: The highest opstamp among the file's splits and delete tasks.
        conflicts: The ways in which the target looks healthier than the file.
        error: Why the index cannot be restored at all.
        malformed_splits: The number of splits that are left out.
        deletions: The documents that Quickwit will delete despite the restore, and why.
        notes: Other effects that the operator should know about.
    """

    index: SavedIndex
    added: SplitCount = field(default_factory=SplitCount)
    removed: SplitCount = field(default_factory=SplitCount)
    max_opstamp: int = 0
    conflicts: list[str] = field(default_factory=list)
    error: str | None = None
    malformed_splits: int = 0
    deletions: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


@dataclass(slots=True)
class RestorePlan:
    """The changes to a database.

    Attributes:
        creates_schema: Whether the target has no tables yet.
        is_unusual_owner: Whether they would belong to a superuser, or not to the database's owner.
        indexes: A plan for each selected index.
        is_other_cluster: Whether the target may be the metastore of another Quickwit cluster.
        identity: The cluster identity to store, if any.
        template_ids: The templates to add or replace.
        notes: Other effects that the operator should know about.
    """

    creates_schema: bool = False
    is_unusual_owner: bool = False
    indexes: list[IndexPlan] = field(default_factory=list)
    is_other_cluster: bool = False
    identity: str | None = None
    template_ids: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def needs_force(self) -> bool:
        """Whether the file or the target may be the wrong one."""
        return self.is_other_cluster or any(index.conflicts for index in self.indexes)
