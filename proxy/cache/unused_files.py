"""Reports the cache files of databases that have been removed from `proxy.databases`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from proxy.cache.file import find_unused_files
from proxy.config import PostgresUri
from proxy.problems import Problem, ProblemCode

CHECK_INTERVAL_SECONDS: Final = 10.0


class UnusedFileFinder:
    """Finds unused cache files, but never deletes one: a rollback would need it again.

    Attributes:
        problem: Lists the files that the latest check found, if any.
    """

    def __init__(self, data_dir: Path, uris: Sequence[PostgresUri]) -> None:
        self.problem: Problem | None = None
        self._data_dir = data_dir
        self._uris = uris

    async def run(self) -> None:
        """Check periodically until canceled."""
        while True:
            paths = await asyncio.to_thread(find_unused_files, self._data_dir, self._uris)
            detail = ", ".join(f"{path.with_suffix('')}.*" for path in paths)
            self.problem = Problem(ProblemCode.CACHE_FILE_UNUSED, detail) if paths else None
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
