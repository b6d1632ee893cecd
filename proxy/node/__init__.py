"""A running node: composition per role, lifecycle and drain."""
