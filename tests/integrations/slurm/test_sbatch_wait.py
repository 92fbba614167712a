"""`sbatch --wait` returns when its job finishes, not when a single wait request does."""

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from taskd.client import endpoints
from taskd.integrations.slurm.commands import sbatch
from tests.support.fake_daemon import FakeDaemon

WAIT = "POST /v1/tasks/wait"


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDaemon]:
    monkeypatch.setenv("TASKD_SOCKET", str(tmp_path / "taskd.sock"))
    with FakeDaemon(tmp_path / "taskd.sock") as daemon:
        yield daemon


def start_sbatch() -> Future[int]:
    """Submit a job that runs until `FakeDaemon.release`, and wait for it in a thread."""
    threads = ThreadPoolExecutor(1)
    exit_code = threads.submit(sbatch.run, ["--wait", "--quiet", "--job-name=hold", "--wrap=true"])
    threads.shutdown(wait=False)
    return exit_code


def test_wait_survives_daemon_restart(daemon: FakeDaemon) -> None:
    exit_code = start_sbatch()
    daemon.wait_for(lambda: WAIT in daemon.requests)
    daemon.stop()
    requests_before = daemon.requests.count(WAIT)
    daemon.start()
    daemon.wait_for(lambda: daemon.requests.count(WAIT) > requests_before)
    daemon.release()
    assert exit_code.result() == 0


def test_wait_polls_again_after_request_timeout(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoints, "WAIT_S_MAX", 0.01)
    exit_code = start_sbatch()
    daemon.wait_for(lambda: daemon.requests.count(WAIT) >= 2)
    daemon.release()
    assert exit_code.result() == 0


@pytest.mark.parametrize(("runs_as_owner", "lines"), [(False, 1), (True, 0), (None, 0)])
def test_sbatch_warns_if_no_worker_can_write_to_working_directory(
    daemon: FakeDaemon, capsys: pytest.CaptureFixture[str], runs_as_owner: bool | None, lines: int
) -> None:
    daemon.service.runs_as_owner = runs_as_owner
    assert sbatch.run(["--wrap=true"]) == 0
    assert capsys.readouterr().err.count("files will not appear here") == lines
