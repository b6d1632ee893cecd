"""A pair of PostgreSQL servers that tests may stop, freeze and promote."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.support.pairs import QuickPair
from tests.support.processes import PostgresPair


@pytest.fixture(scope="module")
async def module_pair() -> AsyncIterator[PostgresPair]:
    """A pair for the tests of a module, which leave it as it was."""
    async with QuickPair() as pair:
        yield pair


@pytest.fixture
async def own_pair() -> AsyncIterator[PostgresPair]:
    """A pair of the test's own."""
    async with QuickPair() as pair:
        yield pair
