"""The subcommands of `metastore-proxy`: a module for each, with a coroutine `run(options)`."""
