"""Exporting a cache as a backup, and restoring it into a database. See `docs/recovery.md`."""


class BackupError(Exception):
    """A cache cannot be exported or restored. The message says what to do."""
