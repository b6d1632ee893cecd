"""Index ID patterns, as used by ListIndexesMetadata and ListIndexStats.

A leading `-` makes a pattern an exclusion, and `*` matches any sequence of characters. Quickwit
passes patterns that contain `*` to LIKE unescaped, so in those `_` matches any single character.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from proxy import ids
from proxy.errors import Internal
from proxy.metastore.statements import WhereClause


@dataclass(frozen=True)
class IndexPatterns:
    """Selects the index IDs that match any `included` pattern and no `excluded` pattern."""

    included: Sequence[str]
    excluded: Sequence[str] = ()

    @classmethod
    def parse(cls, patterns: Sequence[str], operation: str) -> Self:
        """Validate the patterns in a request.

        As in Quickwit, a bare `*` without exclusions skips validation of the other patterns.

        Args:
            patterns: The patterns as received.
            operation: The operation to name in error messages.

        Raises:
            Internal: A pattern is invalid, or none is an inclusion. Quickwit uses the same error.
        """
        included = [pattern for pattern in patterns if not pattern.startswith("-")]
        excluded = [pattern[1:] for pattern in patterns if pattern.startswith("-")]
        if "*" in included and not excluded:
            return cls(["*"])
        message = f"failed to build `{operation}` SQL query"
        if not included:
            raise Internal(message, "The list of index id patterns may not be empty.")
        for pattern in (*included, *excluded):
            if problem := ids.index_pattern_problem(pattern):
                raise Internal(message, problem)
        return cls(included, excluded)

    def to_where_clause(self) -> WhereClause:
        """Build the equivalent conditions on the `index_id` column."""
        where = WhereClause()
        if "*" not in self.included:
            where.conditions.append(_matches_any(self.included, where))
        if self.excluded:
            where.conditions.append(f"NOT {_matches_any(self.excluded, where)}")
        return where


def _matches_any(patterns: Sequence[str], where: WhereClause) -> str:
    exact_ids = [pattern for pattern in patterns if "*" not in pattern]
    conditions = [f"index_id = ANY({where.bind(exact_ids)}::text[])"]
    # PostgreSQL can use an index for individual LIKE conditions, but not for `LIKE ANY (array)`.
    for pattern in patterns:
        if "*" in pattern:
            conditions.append(f"index_id LIKE {where.bind(pattern.replace('*', '%'))}::text")
    return f"({' OR '.join(conditions)})"
