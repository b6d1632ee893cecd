"""A copy of what searches ask for, so that they cost the database nothing, and go on without it."""

from proxy.local_copy.copy import LocalCopy

__all__ = ["LocalCopy"]
