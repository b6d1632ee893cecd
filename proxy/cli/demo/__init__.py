"""The `demo` command, and the process management that it shares with the tests."""
