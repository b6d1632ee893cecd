"""The node's gRPC services, and the handlers that serve requests from each source."""
