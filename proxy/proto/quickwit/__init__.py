"""Quickwit's gRPC protocol."""
