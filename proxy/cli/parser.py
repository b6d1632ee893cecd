"""The command line. The docstring of an `_add_*` function is the help of its subcommand."""

from __future__ import annotations

import argparse
import inspect
from collections.abc import Sequence
from typing import Any, NoReturn

from proxy import __version__
from proxy.redaction import redact


class _Parser(argparse.ArgumentParser):
    """A parser whose errors name the help, and hide the password of a URI in the wrong place."""

    def __init__(self, **options: Any) -> None:
        super().__init__(formatter_class=argparse.RawDescriptionHelpFormatter, **options)

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: {redact(message)}; see `{self.prog} --help`\n")


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the options of a command line, by default that of the process.

    Ends the process with status 2 if they are wrong.
    """
    parser = create_parser()
    options, rest = parser.parse_known_args(arguments)
    # In Python 3.11 the library overlooks a request that comes after the options.
    if options.command == "call" and options.request == "{}" and rest and rest[0].startswith("{"):
        options.request = rest.pop(0)
    if rest:
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    return options


def create_parser() -> argparse.ArgumentParser:
    """A gRPC metastore for Quickwit in front of PostgreSQL with read replicas.

    examples:
      metastore-proxy demo                           a guided tour, which brings its own PostgreSQL
      metastore-proxy run --config node.yaml         the role is `enabled_services` of the file
      metastore-proxy check-config --config node.yaml
      metastore-proxy migrate --check --config node.yaml
      metastore-proxy call ListIndexesMetadata       what is in the metastore
      metastore-proxy status                         where calls go, and what is wrong

    exit status: 0 done, 1 failed, 2 wrong usage or configuration
    """
    parser = _Parser(prog="metastore-proxy", description=inspect.getdoc(create_parser))
    parser.add_argument("--version", action="version", version=f"metastore-proxy {__version__}")
    subcommands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for add in (_add_run, _add_migrate, _add_check_config, _add_call, _add_status, _add_demo):
        text = inspect.getdoc(add) or ""
        name = add.__name__.removeprefix("_add_").replace("_", "-")
        add(subcommands.add_parser(name, help=text.partition(".")[0], description=text))
    return parser


def _add_run(parser: argparse.ArgumentParser) -> None:
    """Run a node until SIGTERM.

    It is ready when its database is reachable and the schema complete. On SIGTERM it first turns
    not ready, and ends when no call is left.

    examples:
      metastore-proxy run --config node.yaml
      metastore-proxy run --config node.yaml --service metastore_read_replica
      QW_METASTORE_URI=postgresql://user:password@primary/quickwit metastore-proxy run
      curl http://127.0.0.1:7280/health/readyz       what the node waits for

    exit status: 0 after a signal, 1 failed, 2 wrong usage or configuration
    """
    _add_config(parser)
    _add_service(parser)


def _add_migrate(parser: argparse.ArgumentParser) -> None:
    """Create or complete the schema at `metastore_uri`.

    A `metastore` node does the same when it starts. Safe to repeat, and to run beside nodes. Only a
    schema of Quickwit 0.8 or older needs `--upgrade-from-0.8`, as its nodes stop working then.

    examples:
      metastore-proxy migrate --config node.yaml --check     what is missing; changes nothing
      metastore-proxy migrate --config node.yaml
      QW_METASTORE_URI=postgresql://owner:password@primary/quickwit metastore-proxy migrate

    exit status: 0 the schema is complete, 1 it is not or failed, 2 wrong usage or configuration
    """
    _add_config(parser)
    parser.add_argument("--check", action="store_true", help="only report what is missing")
    parser.add_argument(
        "--upgrade-from-0.8",
        action="store_true",
        dest="from_0_8",
        help="also complete a schema of Quickwit 0.8 or older; only a backup leads back",
    )


def _add_check_config(parser: argparse.ArgumentParser) -> None:
    """Print all settings of a node, without passwords.

    examples:
      metastore-proxy check-config --config node.yaml
      QW_CONFIG=node.yaml metastore-proxy check-config --service metastore_router > /dev/null

    exit status: 0 `run` would take the configuration, 2 it would be refused
    """
    _add_config(parser)
    _add_service(parser)


def _add_call(parser: argparse.ArgumentParser) -> None:
    """Make one call: a read goes to a replica, everything else to the primary.

    Name any node: it knows the others. The items of a list are a line of JSON each; on a terminal
    indexes and splits are a table. The last line, on standard error, says who served the call.

    examples:
      metastore-proxy call ListIndexesMetadata                      all indexes
      metastore-proxy call ListIndexesMetadata --index 'hdfs-*' --node replica:7381
      metastore-proxy call ListSplits --index hdfs-logs --state Published --since 2h
      metastore-proxy call ListSplits --index hdfs-logs | jq .num_docs
      metastore-proxy call IndexMetadata --index hdfs-logs
      metastore-proxy call ListDeleteTasks --index hdfs-logs

    Whatever has no option goes into the request's JSON document, with the names of metastore.proto.
    Documents in it are JSON themselves, and IDs are written as they are shown.

      metastore-proxy call ListSplits '{"query_json": {"node_id": "indexer-1"}}'
      metastore-proxy call DeleteIndexTemplates '{"template_ids": ["hdfs"]}' --allow-writes

    exit status: 0 answered, 1 failed, 2 wrong usage
    """
    parser.add_argument("rpc", metavar="RPC", help="for example ListSplits")
    parser.add_argument("request", nargs="?", default="{}", metavar="JSON", help="default: {}")
    parser.add_argument(
        "--node",
        action="append",
        metavar="HOST:PORT",
        help="the gRPC address of a node; default: those of the configuration, or 127.0.0.1:7281",
    )
    parser.add_argument("--index", metavar="ID", help="ID or UID; for lists of indexes a pattern")
    splits = parser.add_argument_group("conditions for lists of splits")
    splits.add_argument(
        "--state", action="append", default=[], choices=["Staged", "Published", "MarkedForDeletion"]
    )
    splits.add_argument(
        "--since",
        metavar="TIME",
        help="with documents from then on: 2026-12-31T23:59 (UTC), or 2h for the last 2 hours",
    )
    splits.add_argument("--until", metavar="TIME", help="with documents from before that")
    splits.add_argument("--tag", action="append", default=[], help="as tenant:7")
    splits.add_argument("--limit", type=int, metavar="COUNT")
    parser.add_argument("--json", action="store_true", help="print no table on a terminal")
    parser.add_argument("--timeout", type=float, metavar="SECONDS", help="default: the RPC's")
    parser.add_argument("--allow-writes", action="store_true", help="permit RPCs that write")
    _add_config(parser)


def _add_status(parser: argparse.ArgumentParser) -> None:
    """Show where calls go, what is wrong and what to do.

    Any node of a cluster can be asked. It shows the same as its status page.

    examples:
      metastore-proxy status                           the node of QW_CONFIG, or 127.0.0.1:7280
      metastore-proxy status --node replica-1:7280     by its REST port
      metastore-proxy status --watch                   again every 2 s, until Ctrl-C
      metastore-proxy status --json | jq -r '.diagnostics[].text'

    exit status: 0 the node is ready and no call fails, 1 otherwise, 2 wrong usage
    """
    parser.add_argument("--node", metavar="HOST:PORT", help="the REST address of a node")
    parser.add_argument("--json", action="store_true", help="print the whole status as JSON")
    parser.add_argument("--watch", action="store_true", help="repeat every 2 seconds")
    _add_config(parser)


def _add_demo(parser: argparse.ArgumentParser) -> None:
    """Take a guided tour on an embedded PostgreSQL pair.

    Starts a PostgreSQL primary with a streaming standby and four nodes, writes and reads through
    them, and kills some while the reads go on. Everything is removed at the end.

    examples:
      metastore-proxy demo            the tour; then commands to try, until Ctrl-C
      metastore-proxy demo --exit     the tour alone
    """
    parser.add_argument("--exit", action="store_true", help="end after the tour")


def _add_config(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="node configuration (YAML, JSON or TOML); default: the file that QW_CONFIG names",
    )


def _add_service(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--service",
        action="append",
        metavar="ROLE",
        help="metastore, metastore_read_replica or metastore_router; beats `enabled_services`",
    )
