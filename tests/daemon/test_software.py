"""Named software environments on a worker."""

import os
import threading
from pathlib import Path

import pytest

from taskd.config.settings import WorkerSection
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import ErrorInfo, TaskSpec
from taskd.daemon.worker import software as software_module
from taskd.daemon.worker.software import Software
from taskd.protocol.messages import AttemptKey, Term
from taskd.util.system.programs import container_shell_argv

KEY = AttemptKey(bytes(16), 1, Term(1, 2, 3), 4)


async def checked_software(settings: WorkerSection) -> Software:
    software = Software(settings, "lab1")
    await software.check()
    return software


def spec_with(software: Software, /, **options: object) -> TaskSpec:
    launch = software.apply_to(LaunchRequest(KEY, TaskSpec("command", **options)))  # type: ignore[arg-type]
    assert isinstance(launch, LaunchRequest)
    return launch.spec


async def test_bin_directory_of_venv_or_conda_environment_is_prepended_to_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/usr/bin")
    for name in ("venv", "conda"):
        (tmp_path / name / "bin").mkdir(parents=True)
    (tmp_path / "venv/pyvenv.cfg").touch()
    software = await checked_software(
        WorkerSection(software={name: f"{tmp_path}/{name}" for name in ("venv", "conda")})
    )
    assert spec_with(software, argv=("python",), software="venv") == TaskSpec(
        "command",
        argv=("python",),
        env={"PATH": f"{tmp_path}/venv/bin:/usr/bin", "VIRTUAL_ENV": f"{tmp_path}/venv"},
        software=f"{tmp_path}/venv",
    )
    env = spec_with(software, software="conda", env={"PATH": "/own"}).env
    assert env == {"PATH": f"{tmp_path}/conda/bin:/own", "CONDA_PREFIX": f"{tmp_path}/conda"}


async def test_wrapper_arguments_are_prepended_to_command() -> None:
    software = await checked_software(WorkerSection(software={"slow": ("nice", "-n", "5", "nice", "-n", "5")}))
    wrapper = ("nice", "-n", "5", "nice", "-n", "5")
    assert spec_with(software, argv=("true",), software="slow") == TaskSpec("command", argv=(*wrapper, "true"))
    assert spec_with(software, shell="a | b", software="slow").argv == (*wrapper, *container_shell_argv("a | b"))
    assert spec_with(software, shell="a | b") == TaskSpec("command", shell="a | b")


async def test_missing_software_environment_is_not_advertised(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "bin").mkdir()
    known = {"it": str(tmp_path), "no": ("no-such-program",), "nothing": (), "empty": f"{tmp_path}/bin"}
    configured, empty = WorkerSection(software=known), WorkerSection()
    software = await checked_software(configured)
    assert software.labels == {"software.it": "yes", "software.slurm-job": "yes"}
    assert caplog.messages == ["software is not offered"] * 3
    software.apply_settings(empty)
    problem = software.apply_to(LaunchRequest(KEY, TaskSpec("command", software="it")))
    assert isinstance(problem, ErrorInfo)
    assert "'it'" in problem.message


async def test_container_image_must_exist_but_paths_inside_it_need_not(tmp_path: Path) -> None:
    image = tmp_path / "box.sif"
    software = await checked_software(
        WorkerSection(software={"box": ("env", "--pwd", "/in/box", str(image), "/in/box/run")})
    )
    assert [problem.subject for problem in software.problems] == ["box"]
    image.touch()
    await software.check()
    assert "software.box" in software.labels


async def test_software_environment_on_hung_disk_is_not_advertised_until_disk_responds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("near", "far"):
        (tmp_path / name / "bin").mkdir(parents=True)
    software = await checked_software(WorkerSection(software={name: f"{tmp_path}/{name}" for name in ("near", "far")}))
    disk_responds = threading.Event()
    hung_paths: list[str] = []
    stat = os.stat

    def hanging_stat(path: object, **options: object) -> os.stat_result:
        if str(path).startswith(f"{tmp_path}/far"):
            assert threading.current_thread() is not threading.main_thread()
            hung_paths.append(str(path))
            disk_responds.wait()
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", hanging_stat)
    monkeypatch.setattr(software_module, "CHECK_WAIT_S", 0.01)
    monkeypatch.setattr(software_module, "HANGS_S", 0.1)
    spec_with(software, software="far")
    while not software.problems:
        await software.check()
    assert [problem.text for problem in software.problems] == [
        "the software 'far' is not offered, because its disk is not responding"
    ]
    assert ("software.near" in software.labels, "software.far" in software.labels) == (True, False)
    assert len(hung_paths) == 1
    disk_responds.set()
    while software.problems:
        await software.check()
    assert "software.far" in software.labels
