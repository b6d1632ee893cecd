"""A copy of what searches ask for, so that they cost the database nothing, and go on without it."""

from proxy.cache.cache import Cache

__all__ = ["Cache"]
