"""Version 1 of `ProxyService`."""
