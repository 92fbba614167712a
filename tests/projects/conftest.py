import io
import itertools
import os
import platform
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.client import Client
from tests.support.cluster import Cluster, cluster
from tests.support.package_index import Index, Taskd, running_index, wheel, write_files


@pytest.fixture(scope="module")
def index() -> Iterator[Index]:
    with running_index() as running:
        yield running


@pytest.fixture
def root(tmp_path: Path, index: Index, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty project directory, set as the working directory, with uv configured to use only the test index."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "settings"))
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    for name in (
        "VIRTUAL_ENV",
        "CONDA_PREFIX",
        "CONDA_DEFAULT_ENV",
        "PIP_INDEX_URL",
        "PIP_EXTRA_INDEX_URL",
        "PIP_FIND_LINKS",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("UV_DEFAULT_INDEX", index.url)
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS", "manual")
    (tmp_path / "project/.git").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


@pytest.fixture(scope="module")
def full_home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A home directory with conflicting versions of the test packages for every Python version, and with R
    libraries.
    """
    home = tmp_path_factory.mktemp("home")
    for minor, name in itertools.product(range(10, 16), ("alpha", "beta", "numpy", "own", "six", "torch")):
        _, content = wheel(name, "99.0")
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            archive.extractall(home / f".local/lib/python3.{minor}/site-packages")
    default_libraries = [f"R/{platform.machine()}-conda-linux-gnu-library/4.{minor}" for minor in range(10)]
    for library in (*default_libraries, "R/first", "R/second"):
        (home / library).mkdir(parents=True)
    return write_files(home, {".Renviron": f"R_LIBS={home}/R/first\n", ".Rprofile": f".libPaths('{home}/R/second')\n"})


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory, index: Index) -> Iterator[Cluster]:
    settings = {
        "UV_DEFAULT_INDEX": index.worker_url,
        "TASKD_WORKER_ENVIRONMENT": "PATH,HOME,UV_DEFAULT_INDEX",
        "TASKD_WORKER_SLOTS": "16",
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
    }
    with cluster(tmp_path_factory.mktemp("lab"), 2, env=settings) as started_cluster:
        yield started_cluster


@pytest.fixture(autouse=True)
def open_index(index: Index) -> None:
    """Unblock the index, which a failed test may have left blocked."""
    index.is_open_to_workers.set()


@pytest.fixture
def client(lab: Cluster, root: Path) -> Iterator[Client]:
    with Client(lab.head.socket, project=True) as project_client:
        yield project_client


@pytest.fixture
def taskd(lab: Cluster, root: Path) -> Taskd:
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "taskd", *arguments]
        variables = {**os.environ, "TASKD_SOCKET": str(lab.head.socket)}
        return subprocess.run(command, env=variables, input="", capture_output=True, text=True, check=False)

    return run
