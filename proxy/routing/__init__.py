"""Routing decisions. This package performs no I/O and never reads a clock."""
