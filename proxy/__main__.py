"""The program `metastore-proxy`."""

from __future__ import annotations

import os
import signal

# Ends the process at once. PID 1 of a container would lose the signal without a handler; the image
# blocks it until here.
signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

import asyncio
import gc
import sys
from collections.abc import Sequence
from importlib import import_module

from proxy.cli.parser import parse


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one subcommand; return the process's exit status.

    An error is one line on standard error: what is wrong, and what to do.
    """
    # A supervisor may start the program without them.
    sys.stdout = sys.stdout or open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    sys.stderr = sys.stderr or open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    # gRPC's core would write lines of its own to standard error.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # The database driver looks for files in the home directory. One that is closed to this user, as
    # root's in a container, counts as empty.
    if not os.access(os.path.expanduser("~"), os.X_OK):
        os.environ["HOME"] = "/"
    options = parse(arguments)
    try:
        # Only what the subcommand needs is loaded, which takes longer than most of them run.
        # Modules stay until the end, so the garbage collector need never look at them.
        gc.disable()
        command = import_module(f"proxy.cli.{options.command.replace('-', '_')}")
        gc.freeze()
        gc.enable()
        status: int = asyncio.run(command.run(options))
        sys.stdout.flush()
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # The reader has seen enough, as with `| head`. What is buffered must not fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except Exception as error:
        problems = import_module("proxy.cli.problems")
        if (problem := problems.explain(error)) is None:
            raise
        sys.stderr.write(f"metastore-proxy: {problem.text}\n")
        return int(problem.status)
    return status


if __name__ == "__main__":
    sys.exit(main())
