"""Reads the metrics of an in-process node."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families as parse_text

from proxy.telemetry.metrics import Metrics


async def scrape(metrics: Metrics, name: str, **labels: str) -> float | None:
    """Return the sum of the matching samples, or None if there are none."""
    body, _ = await metrics.render()
    values = [
        sample.value
        for family in parse_text(body.decode())
        for sample in family.samples
        if sample.name == name and labels.items() <= sample.labels.items()
    ]
    return sum(values) if values else None
