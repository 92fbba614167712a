"""Fixtures: a PostgreSQL database, and a cluster that runs the tasks submitted through it."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster import HANDLERS, Cluster, cluster
from tests.support.postgres_forwarding import Forwarding
from tests.support.postgres_server import Server, find_postgres_bin

Forward = Callable[..., Forwarding]


@pytest.fixture(scope="package")
def server() -> Iterator[Server]:
    if find_postgres_bin() is None:
        pytest.skip("requires a PostgreSQL server: apt install postgresql")
    server = Server()
    try:
        server.install()
        yield server
    finally:
        server.close()


@pytest.fixture
def database(server: Server) -> Server:
    """The server, with no tasks and no orders."""
    server.psql("TRUNCATE taskd_outbox.tasks, orders")
    return server


@pytest.fixture(scope="package")
def taskd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("taskd"), env=HANDLERS) as started_cluster:
        yield started_cluster


@pytest.fixture
def forward(database: Server, taskd: Cluster, tmp_path: Path) -> Iterator[Forward]:
    """Return a function that starts `taskd forward` with the given options, or with `--type add` by default."""
    with ExitStack() as stack:

        def start(*options: str) -> Forwarding:
            log = tmp_path / f"forward-{len(list(tmp_path.iterdir()))}"
            forwarding = Forwarding(database.url(), taskd.head.socket, *(options or ("--type", "add")), log=log)
            return stack.enter_context(forwarding)

        yield start


@pytest.fixture
def durable() -> Iterator[Server]:
    if find_postgres_bin() is None:
        pytest.skip("requires a PostgreSQL server: apt install postgresql")
    server = Server(is_durable=True)
    try:
        yield server
    finally:
        server.close()
