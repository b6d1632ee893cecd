"""Loading SQL statements from package data."""

from __future__ import annotations

from functools import cache
from importlib import resources


@cache
def read_query(package: str, name: str) -> str:
    """Return the contents of `<package>/sql/<name>.sql`."""
    return resources.files(package).joinpath("sql", f"{name}.sql").read_text(encoding="utf-8")
