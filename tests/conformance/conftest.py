"""Runs each test twice: against a new fake daemon, and against a real cluster that all tests share."""

from contextlib import closing

import pytest

from tests.conformance.api_client import ApiClient
from tests.conformance.backends import FakeBackend, RealBackend, RealCluster
from tests.support.fake_daemon import FakeDaemon


@pytest.fixture(scope="package")
def real_cluster(tmp_path_factory):
    with closing(RealCluster(tmp_path_factory.mktemp("conformance"))) as cluster:
        yield cluster.start()


@pytest.fixture(params=["fake_backend", "real_backend"])
def backend(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def fake_backend(tmp_path):
    with FakeDaemon(tmp_path / "taskd.sock") as daemon:
        yield FakeBackend(daemon)


@pytest.fixture
def real_backend(real_cluster, tmp_path):
    backend = RealBackend(real_cluster, tmp_path)
    yield backend
    backend.clean_up()


@pytest.fixture
def api(backend):
    return ApiClient(backend.socket, backend.command_env)
