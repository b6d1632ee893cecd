"""The test suite."""

import os

# Tests spawn PostgreSQL while gRPC is active, and gRPC's fork handlers occasionally crash the child
# between fork and exec without any error message.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "false")
# Otherwise gRPC logs every connection that a test closes.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
