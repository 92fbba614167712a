"""Hooks and fixtures shared by all tests."""

import gc
import os
import signal
from collections.abc import Generator, Iterator

import pytest
from hypothesis import settings

from taskd.util.system import hangs, time_scale
from tests.support import gate
from tests.support.cluster import Daemon
from tests.support.cpu_table import CpuTable
from tests.support.queue_tests import is_queue_test
from tests.support.worker_sessions import WorkerSessions

CLEAN_UP_TIMEOUT_S = 30.0

# Hypothesis deadlines are flaky on a busy machine. The benchmarks measure speed.
settings.register_profile("taskd", deadline=None)
settings.load_profile("taskd")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(CpuTable())
    config.pluginmanager.register(gate)
    config.pluginmanager.register(WorkerSessions())
    Daemon.is_forked = True
    # Most tests transfer no files, and starting the file server costs more than the rest of a forked daemon.
    os.environ["LAZY_FILE_SERVER"] = "1"
    for variable in ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"):  # They would hide the fake GPUs from workers.
        os.environ.pop(variable, None)
    gc.set_threshold(20_000)
    # If a script starts the tests with `&`, they and all their child processes would ignore these signals.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer() -> Generator[None, object, object]:
    """Make the pytest-timeout alarm repeat. After a single alarm, `with Popen(...)` could wait for its child
    forever.
    """
    result = yield
    remaining_s, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, remaining_s, CLEAN_UP_TIMEOUT_S)
    return result


@pytest.fixture
def scale_time(monkeypatch):
    """A function that sets this process's time scale (taskd/util/system/time_scale.py)."""

    def set_scale(factor, floor_s=0.0):
        monkeypatch.setattr(time_scale, "factor", factor)
        monkeypatch.setattr(time_scale, "floor_s", floor_s)

    return set_scale


@pytest.fixture
def quick_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat processes monitored by this process as hung after one second."""
    monkeypatch.setattr(hangs, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(hangs, "HANG_TIMEOUT_S", 1.0)


def pytest_collection_finish() -> None:
    """Freeze the collected modules and tests, which live until exit, so that the garbage collector skips them."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)  # Run before tests are selected by marker.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    quick = {path for pattern in config.getini("testpaths") for path in config.rootpath.glob(pattern)}
    sampled = set()
    for item in items:
        if quick.isdisjoint((item.path, *item.path.parents)):
            item.add_marker("slow")
        if is_queue_test(os.path.relpath(item.path, config.rootpath / "tests")):
            item.add_marker("queue")
        if item.get_closest_marker("sampled"):
            function = item.nodeid.partition("[")[0]
            if function in sampled:
                item.add_marker("slow")
            sampled.add(function)
    # Start the slowest files first, so that they do not run alone at the end.
    longest = ("test_booted", "test_machine_advice", "test_partial_failures", "test_pauses", "test_problems")
    rank_by_directory = {"projects": 0, "e2e": 1, "sim": 1}
    items.sort(key=lambda item: (item.path.stem not in longest, rank_by_directory.get(item.path.parent.name, 2)))


@pytest.fixture(scope="session", autouse=True)
def isolated_cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Isolate the user's cache directory, where clients store `fetch` patterns."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield
