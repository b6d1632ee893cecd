"""The `cache verify` command."""

from __future__ import annotations

from typing import Final

import click

from proxy.addresses import Target
from proxy.cli.node_client import NodeClient, find_grpc_address
from proxy.cli.progress import ProgressDisplay
from proxy.config import config_path, load_config
from proxy.proto.metastore_proxy.v1.proxy_pb2 import CacheDifference

_KIND_LABELS: Final = {
    CacheDifference.KIND_MISSING: "missing",
    CacheDifference.KIND_EXTRA: "extra",
    CacheDifference.KIND_ALTERED: "altered",
}


async def verify_cache(node: Target | None, config_file: str | None) -> int:
    """Have a node verify and repair its cache. Return 1 if it found any differences."""
    config = load_config(config_path(config_file), is_node=False)
    if node is None:
        address = Target(config.local_address, config.grpc_listen_port)
    else:
        address = await find_grpc_address(node, config)

    checked_rows = 0
    differences = 0
    with ProgressDisplay() as display:
        async for event in NodeClient(address, config).verify_cache():
            if event.HasField("difference"):
                differences += 1
                display.print(_format_difference(event.difference))
            else:
                checked_rows = event.progress.checked_rows
                display.update("comparing rows", checked_rows, event.progress.total_rows)

    if differences == 0:
        click.echo(f"{checked_rows:,} rows checked, no differences")
        return 0
    click.echo(f"{checked_rows:,} rows checked, {differences:,} repaired")
    return 1


def _format_difference(difference: CacheDifference) -> str:
    row = f"index {difference.index_uid}"
    if difference.HasField("split_id"):
        row = f"split {difference.split_id} of {row}"
    return f"{_KIND_LABELS.get(difference.kind, 'differs'):<8} {row}"
