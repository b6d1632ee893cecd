"""The HTTP server, status model and diagnostics."""
