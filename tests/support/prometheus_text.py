"""Reads the metrics that a node process exports."""

from __future__ import annotations

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from tests.support.processes import NodeProcess


async def read_metric(node: NodeProcess, name: str) -> float:
    """Scrape a node and return the sum of a metric over all labels, or 0 if it is absent."""
    async with aiohttp.request("GET", f"{node.rest_url}/metrics") as response:
        families = text_string_to_metric_families(await response.text())
    return sum(
        sample.value for family in families for sample in family.samples if sample.name == name
    )
