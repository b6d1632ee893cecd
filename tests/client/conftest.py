"""A primary and two replicas without databases, and clients for them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import create_autospec

import pytest

from proxy.client import ClientObserver, ClientOptions, MetastoreClient
from tests.client.fake_node import FakeNode, at


@dataclass
class Nodes:
    """The primary stands at 0/500 and so does the replica `one`; `two` is behind, at 0/100."""

    primary: FakeNode
    one: FakeNode
    two: FakeNode
    observer: Any

    @property
    def replicas(self) -> list[FakeNode]:
        return [self.one, self.two]

    @property
    def all(self) -> list[FakeNode]:
        return [self.primary, self.one, self.two]

    def client(self, **arguments: Any) -> MetastoreClient:
        """Return a client; arguments that it does not take are its options.

        On a busy machine too it knows all nodes once it is open.
        """
        own = {
            name: arguments.pop(name)
            for name in ("consistency", "allow_writes", "on_change")
            if name in arguments
        }
        return MetastoreClient(
            primaries=[self.primary.address],
            replicas=[node.address for node in self.replicas],
            observer=self.observer,
            options=ClientOptions(
                **{"freshness_interval": 0.05, "settle_timeout": 10.0, **arguments}
            ),
            **{"allow_writes": True, **own},
        )


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    async with (
        FakeNode("p", role="metastore", lag=None, position=at("0/500", in_recovery=False)) as p,
        FakeNode("one", position=at("0/500")) as one,
        FakeNode("two", position=at("0/100")) as two,
    ):
        yield Nodes(p, one, two, create_autospec(ClientObserver, instance=True))
