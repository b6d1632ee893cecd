"""The `call` command: building a request, sending it, and printing the response."""
