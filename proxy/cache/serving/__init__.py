"""Serves reads from the cache file, starting in `reader`. It never imports `proxy.cache.sync`."""
