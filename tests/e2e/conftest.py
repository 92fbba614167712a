"""Fixtures that provide clusters of real daemons."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster import HANDLERS, Cluster, Daemon, cluster
from tests.support.replicas import Replicas, replicas


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One scheduler and two workers, started the way users start them. Tests must leave the cluster unchanged."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(Daemon, "is_forked", False)
        instance = stack.enter_context(cluster(tmp_path_factory.mktemp("shared"), 2, env=HANDLERS))
        patch.undo()
        yield instance


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    """Two schedulers and two workers for tests that kill daemons. Each test first waits until all are healthy."""
    with replicas(tmp_path_factory.mktemp("pair"), 2, 2) as instance:
        yield instance


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Cluster]:
    """An empty cluster for the test to populate and break."""
    instance = Cluster(tmp_path)
    try:
        yield instance
    finally:
        instance.close()
