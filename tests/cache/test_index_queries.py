"""The cost of queries for cached index metadata."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing

from proxy.postgres import read_query


def test_exclusions_are_evaluated_once_per_index() -> None:
    included = {"*" + "a" * length: "" for length in range(1, 51)}
    excluded = [f"other-{number}" for number in range(50)]
    evaluated_patterns = []

    def glob(pattern: str, _index_id: str) -> bool:
        evaluated_patterns.append(pattern)
        return pattern in included

    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(read_query("proxy.cache", "schema"))
        connection.execute(
            "INSERT INTO indexes (index_uid, index_id, version) VALUES ('uid', ?, 1)", ("a" * 50,)
        )
        connection.create_function("glob", 2, glob, deterministic=True)
        rows = connection.execute(
            read_query("proxy.cache", "read/indexes_by_pattern"),
            {"included": json.dumps(included), "excluded": json.dumps(excluded)},
        ).fetchall()
    assert rows == [("[1]",)]
    assert len(evaluated_patterns) == len(included) + len(excluded)
