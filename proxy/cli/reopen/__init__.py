"""The `reopen-shards` command, which saves the queues of shards that a failover has lost."""
