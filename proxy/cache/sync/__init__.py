"""Keeps the cache file in sync with PostgreSQL, starting in `session`."""
