"""The `metastore-proxy` command line. `commands` declares the commands and their options."""
