"""WAL positions, the heartbeat and replication lag."""
