"""`taskd install` and `taskd uninstall` against a machine image: their output and the files they write and remove."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from taskd.errors import ConfigError
from taskd.install import steps, system_service
from taskd.install.request import InstallRequest
from taskd.install.steps import InstallSteps
from taskd.install.system_service import SystemService
from taskd.install.unit_files import ServiceFile
from tests.support.gate import NOT_APPLICABLE

PROGRAM = "/opt/taskd/bin/taskd"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="installing requires root")
needs_systemd = pytest.mark.skipif(
    any(shutil.which(tool) is None for tool in ("systemctl", "systemd-sysusers", "systemd-tmpfiles")),
    reason="requires systemd",
)


def taskd(*args: str, code: int = 0) -> list[str]:
    """Run taskd, check its exit code, and return its output lines."""
    result = subprocess.run(
        [sys.executable, "-m", "taskd", *args], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == code, result.stdout + result.stderr
    return (result.stdout + result.stderr).splitlines()


def tree(root: Path) -> dict[str, str]:
    """Map each file under `root` to its content, and each symlink to its target."""
    return {
        str(path.relative_to(root)): os.readlink(path) if path.is_symlink() else path.read_text()
        for path in sorted(root.rglob("*"))
        if path.is_symlink() or path.is_file()
    }


@pytest.fixture
def image(tmp_path: Path) -> Path:
    """The minimal root filesystem that systemd's tools need."""
    root = tmp_path / "image"
    for name in ("etc", "usr/lib", "var/lib", "run"):
        (root / name).mkdir(parents=True)
    (root / "etc/passwd").write_text("root:x:0:0:root:/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    return root


def test_dry_run_prints_steps_without_executing_them(image: Path) -> None:
    before = tree(image)
    output = taskd("install", "--role", "worker", "--now", "--dry-run", "--root", str(image), "--program", PROGRAM)
    assert output == [
        "write    /etc/sysusers.d/taskd.conf",
        "write    /etc/tmpfiles.d/taskd.conf",
        "write    /etc/needrestart/conf.d/taskd.conf",
        "write    /etc/systemd/system/taskd-forward@.service",
        "write    /etc/systemd/system/taskd-gpus.path",
        "write    /etc/systemd/system/taskd-gpus.service",
        "write    /etc/systemd/system/taskd-tasks.service",
        "write    /etc/systemd/system/taskd-tasks.socket",
        "write    /etc/systemd/system/taskd.slice",
        "write    /etc/systemd/system/taskd@.service",
        "write    /etc/systemd/system/taskd@worker.service.d/10-worker.conf",
        "write    /etc/systemd/system/taskd_daemons.slice",
        "write    /etc/taskd/taskd.toml",
        f"run      systemd-sysusers --root={image} taskd.conf",
        f"run      systemd-tmpfiles --root={image} --create taskd.conf",
        f"run      systemctl --root={image} enable --quiet taskd@worker.service",
    ]
    assert tree(image) == before


@needs_root
@needs_systemd
def test_task_users_have_no_writable_home(image: Path) -> None:
    passwd = image / "etc/passwd"
    taskd("install", "--role", "worker", "--root", str(image), "--program", PROGRAM)
    homes = {line.split(":")[0]: line.split(":")[5] for line in passwd.read_text().splitlines()}
    assert (homes["root"], homes["taskd"]) == ("/root", "/var/lib/taskd")
    assert {home for name, home in homes.items() if name.startswith("taskd-task")} == {"/"}


@needs_root
@needs_systemd
def test_reinstall_and_uninstall_preserve_edited_config_until_purge(image: Path) -> None:
    before = tree(image)
    options = ("--root", str(image), "--program", PROGRAM)
    taskd("install", "--role", "scheduler", *options)
    taskd("install", "--role", "worker", *options)
    installed = tree(image)
    assert f"ExecStart={PROGRAM} start --role %i\n" in installed["etc/systemd/system/taskd@.service"]
    wants = "etc/systemd/system/multi-user.target.wants/"
    assert installed[wants + "taskd@scheduler.service"] == installed[wants + "taskd@worker.service"]
    assert {"taskd", "taskd-task"} <= {line.split(":")[0] for line in installed["etc/passwd"].splitlines()}
    assert {"taskd", "taskd-admin"} <= {line.split(":")[0] for line in installed["etc/group"].splitlines()}
    for private in ("var/lib/taskd", "etc/taskd/secrets"):
        assert (image / private).stat().st_mode & 0o777 == 0o700
        assert (image / private).stat().st_uid != 0, "an unprivileged worker must be able to read this directory"

    (image / "etc/taskd/taskd.toml").write_text("# mine\n")
    taskd("install", "--role", "worker", *options)
    edited_config = (image / "etc/taskd/taskd.toml").read_text()
    assert edited_config.split() == ["#", "mine", "[node]", "key_file", "=", '"/var/lib/taskd/cluster.key"']
    (image / "etc/systemd/system/taskd@.service").write_text("# of an older version\n")
    output = taskd("install", "--role", "worker", "--verbose", *options)
    assert [line for line in output if not line.startswith(("keep", "run"))] == [
        "replace  /etc/systemd/system/taskd@.service",
        f"installed: taskd starts when {image} is booted",
    ]
    assert tree(image) == {**installed, "etc/taskd/taskd.toml": edited_config}

    assert any("still" in line or "also installed or running" in line for line in taskd(
        "uninstall", "--role", "worker", "--purge", "--root", str(image), code=1
    ))  # fmt: skip
    taskd("uninstall", "--role", "worker", "--root", str(image))
    assert wants + "taskd@worker.service" not in tree(image)
    assert "etc/systemd/system/taskd@.service" in tree(image), "the scheduler needs it"
    taskd("uninstall", "--role", "scheduler", "--root", str(image))
    assert tree(image).keys() - before.keys() <= {
        "etc/taskd/taskd.toml", "etc/shadow", "etc/gshadow", "etc/.pwd.lock", "etc/passwd-", "etc/group-"
    }  # fmt: skip
    taskd("uninstall", "--role", "scheduler", "--purge", "--root", str(image))
    assert not any((image / name).exists() for name in ("etc/taskd", "var/lib/taskd"))
    assert (
        taskd("uninstall", "--role", "scheduler", "--root", str(image))[0]
        == "keep     nothing: the service is not installed"
    )


@needs_root
@needs_systemd
def test_scheduler_and_worker_install_and_uninstall_in_one_command(image: Path) -> None:
    both = ("--role", "scheduler,worker", "--root", str(image))
    output = taskd("install", *both, "--verbose", "--program", PROGRAM)
    assert len(set(output)) == len(output), "each step must run only once"
    assert taskd("install", *both, "--program", PROGRAM) == output[-1:]
    wants = image / "etc/systemd/system/multi-user.target.wants"
    assert {path.name for path in wants.iterdir()} == {"taskd@scheduler.service", "taskd@worker.service"}
    subprocess.run(["systemctl", f"--root={image}", "enable", "--quiet", "taskd-forward@shop"], check=True)
    taskd("uninstall", *both, "--purge")
    assert not any((image / name).exists() for name in ("etc/taskd", "var/lib/taskd"))
    assert not any(path.name.startswith("taskd") for path in image.rglob("*"))


@needs_root
def test_upgrade_restarts_scheduler_and_worker_but_not_supervisor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "_BOOTED", tmp_path)
    monkeypatch.setattr(
        system_service, "service_files", lambda program, is_package: [ServiceFile("etc/none/taskd.conf", "new")]
    )
    output: list[str] = []
    SystemService(InstallSteps(Path("/"), True, output.append)).install(
        InstallRequest(["scheduler", "worker"], [PROGRAM], True)
    )
    assert output[-4:] == [
        "run      systemctl enable --quiet taskd@scheduler.service taskd@worker.service",
        "run      systemctl try-restart --no-block taskd-forward@*.service",
        "run      systemctl restart taskd@scheduler.service",
        "run      systemctl restart taskd@worker.service",
    ], "the supervisor is not restarted"


@needs_root
@needs_systemd
def test_purging_one_role_keeps_state_of_the_other(image: Path) -> None:
    taskd("install", "--role", "worker", "--root", str(image), "--program", PROGRAM)
    state = image / "var/lib/taskd"
    for role in ("scheduler", "worker"):
        (state / role).mkdir()
    (state / "cluster.key").write_text("key")
    output = taskd("uninstall", "--role", "worker", "--purge", "--root", str(image))
    assert "remove   /var/lib/taskd/worker" in output
    assert any("with the state of a scheduler: purge that role" in line for line in output)
    assert sorted(path.name for path in state.iterdir()) == ["cluster.key", "scheduler"]
    assert (image / "etc/taskd/taskd.toml").exists()
    taskd("uninstall", "--role", "scheduler", "--purge", "--root", str(image))
    assert not state.exists()
    assert not (image / "etc/taskd").exists()


@needs_root
@pytest.mark.parametrize(("state", "is_kept"), [("active", True), ("activating", True), ("inactive", False)])
def test_purge_is_rejected_while_a_disabled_service_is_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str, is_kept: bool
) -> None:
    """Simulates a scheduler started with `systemctl start`. Uses --dry-run because it targets the real host."""
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f"#!/bin/sh\necho {state}\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    output = taskd("uninstall", "--role", "worker", "--purge", "--dry-run", code=1 if is_kept else 0)
    assert any("taskd@scheduler.service is also installed or running" in line for line in output) is is_kept


@needs_root
@needs_systemd
def test_install_does_not_duplicate_system_package_files(image: Path) -> None:
    from taskd.install.unit_files import service_files

    for file in service_files(["/usr/bin/taskd"], is_package=True):
        path = image / file.path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(file.text)
    output = taskd("install", "--role", "scheduler", "--root", str(image), "--program", "/usr/bin/taskd", "--verbose")
    assert not (image / "etc/systemd/system/taskd@.service").exists()
    assert sum("belongs to the system's package" in line for line in output) == 11


@needs_root
@needs_systemd
def test_install_aborts_if_state_directory_belongs_to_another_cluster(image: Path) -> None:
    (image / "var/lib/taskd/worker").mkdir(parents=True)
    (image / "var/lib/taskd/worker/cluster-name").write_text("lab\n")
    install = ("install", "--role", "worker", "--root", str(image), "--program", PROGRAM)
    before = tree(image)
    assert "belongs to the cluster 'lab', not to 'default'" in taskd(*install, code=1)[0]
    assert tree(image) == before
    taskd(*install, "--cluster", "lab")
    taskd(*install)  # The config file now has the cluster name.
    *_, rename = taskd(*install, "--cluster", "test", code=1)
    subprocess.run(["sh", "-c", rename], check=True)
    taskd(*install, "--cluster", "test")


def test_install_rejects_program_without_absolute_path(image: Path) -> None:
    (output,) = taskd("install", "--role", "worker", "--dry-run", "--root", str(image), "--program", "taskd", code=1)
    assert "specify an absolute path" in output


@needs_root
def test_install_writes_nothing_without_running_systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "_BOOTED", tmp_path / "none")
    monkeypatch.setattr(InstallSteps, "write", lambda self, name, text: pytest.fail(f"{name} was written"))
    with pytest.raises(ConfigError, match="systemd does not manage this machine"):
        SystemService(InstallSteps(Path("/"), False, print)).install(InstallRequest(["worker"], [PROGRAM], is_now=True))


@pytest.mark.skipif(os.geteuid() == 0, reason=NOT_APPLICABLE + "root has this permission")
def test_install_requires_root(image: Path) -> None:
    output = taskd("install", "--role", "worker", "--root", str(image), "--program", PROGRAM, code=1)
    assert "requires root" in output[-1]
