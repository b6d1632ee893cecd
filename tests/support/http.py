"""A single HTTP request."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import aiohttp


class HttpResult(NamedTuple):
    status: int
    body: str
    headers: Mapping[str, str]


async def get(url: str, **options: Any) -> HttpResult:
    async with aiohttp.ClientSession() as session, session.get(url, **options) as response:
        return HttpResult(response.status, await response.text(), response.headers)
