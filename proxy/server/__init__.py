"""The node's gRPC services, with their request limits, access control and forwarding."""
