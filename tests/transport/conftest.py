"""Fixtures for the transport tests."""

from collections.abc import AsyncIterator

import pytest

from tests.transport.peers import Peers


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    nodes = Peers()
    yield nodes
    await nodes.close()
