"""Fixtures for a fake daemon and for running the CLI, in-process or as a subprocess."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from taskd.cli import main
from tests.support.fake_daemon import FakeDaemon

ROOT = Path(__file__).parents[2]


class CliResult(NamedTuple):
    """Exit code and captured output of a CLI invocation."""

    code: int
    out: str
    err: str


Taskd = Callable[..., CliResult]


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDaemon]:
    monkeypatch.setenv("TASKD_SOCKET", str(tmp_path / "taskd.sock"))
    with FakeDaemon(tmp_path / "taskd.sock") as daemon:
        yield daemon


@pytest.fixture
def taskd(capsys: pytest.CaptureFixture[str]) -> Taskd:
    """Return a function that runs the CLI in this process."""

    def run(*args: str) -> CliResult:
        capsys.readouterr()
        code = main.run(list(args))
        return CliResult(code, *capsys.readouterr())

    return run


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Yield a function that starts the CLI as a subprocess, which is killed at teardown."""
    started = []
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    def run(*args: str, **options: object) -> subprocess.Popen[bytes]:
        settings = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "stdin": subprocess.DEVNULL, **options}
        process = subprocess.Popen([sys.executable, "-m", "taskd", *args], **settings)  # type: ignore[call-overload]
        started.append(process)
        return process

    yield run
    for process in started:
        process.kill()
        process.communicate()


@pytest.fixture(autouse=True)
def _clear_color_and_debug_env(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NO_COLOR", "TASKD_DEBUG", "FORCE_COLOR"):
        monkeypatch.delenv(name, raising=False)
