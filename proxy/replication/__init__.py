"""Database monitoring: WAL position, heartbeat and replication lag."""
