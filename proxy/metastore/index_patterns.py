"""Index ID patterns, as ListIndexesMetadata and ListIndexStats take them, in SQL.

Facts: a leading `-` excludes. `*` stands for any characters, and in a pattern with `*` the
character `_` stands for any one. A plain `*` without exclusions selects everything, and the
patterns beside it are not checked. Empty lists and bad patterns are `Internal`, as in Quickwit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from proxy import ids
from proxy.errors import Internal


@dataclass(frozen=True)
class IndexPatterns:
    """What index IDs have to match: one pattern that is `wanted`, and none that is `unwanted`."""

    wanted: Sequence[str]
    unwanted: Sequence[str] = ()

    @classmethod
    def parse(cls, patterns: Sequence[str], operation: str) -> Self:
        """Return the patterns of a request.

        `Internal` naming `operation` if no pattern is positive or one is not valid.
        """
        wanted = [pattern for pattern in patterns if not pattern.startswith("-")]
        unwanted = [pattern[1:] for pattern in patterns if pattern.startswith("-")]
        if "*" in wanted and not unwanted:
            return cls(["*"])
        problem = None if wanted else "The list of index id patterns may not be empty."
        for pattern in (*wanted, *unwanted):
            problem = problem or ids.index_pattern_problem(pattern)
        if problem:
            raise Internal(f"failed to build `{operation}` SQL query", problem)
        return cls(wanted, unwanted)

    def to_sql(self) -> tuple[str, list[object]]:
        """Return the condition on `index_id`, and its arguments."""
        arguments: list[object] = []
        if self == IndexPatterns(["*"]):
            return "TRUE", arguments
        condition = f"({_matches_any(self.wanted, arguments)})"
        if self.unwanted:
            condition += f" AND NOT ({_matches_any(self.unwanted, arguments)})"
        return condition, arguments


def _matches_any(patterns: Sequence[str], arguments: list[object]) -> str:
    """Return a condition on `index_id` and append its arguments.

    PostgreSQL uses the index on `index_id` for a LIKE of its own, not for `LIKE ANY (array)`.
    """
    arguments.append([pattern for pattern in patterns if "*" not in pattern])
    conditions = [f"index_id = ANY(${len(arguments)}::text[])"]
    for pattern in patterns:
        if "*" in pattern:
            arguments.append(pattern.replace("*", "%"))
            conditions.append(f"index_id LIKE ${len(arguments)}::text")
    return " OR ".join(conditions)
