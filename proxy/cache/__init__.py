"""A local cache of index and split metadata that serves searches without querying PostgreSQL."""

from proxy.cache.cache import Cache
from proxy.cache.options import CacheOptions

__all__ = ["Cache", "CacheOptions"]
