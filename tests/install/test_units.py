"""Checks the systemd units with systemd-analyze: no unknown directives, and exposure scores within the documented
limits.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from taskd.config import settings as config
from taskd.errors import ConfigError
from taskd.install.unit_files import NEEDRESTART, PROGRAM, check_reachable, check_trusted, service_files, settings_file

needs_systemd = pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="requires systemd-analyze")

EXPOSURE_MAX = {"taskd@scheduler.service": 1.5, "taskd@worker.service": 1.5, "taskd-tasks.service": 4.8}
EXPOSURE_MAX["taskd-forward@shop.service"] = 1.5


@pytest.fixture
def units(tmp_path: Path) -> Path:
    """A directory of unit files that point to an existing executable."""
    for file in service_files([sys.executable, "-m", "taskd"], is_package=True):
        _, found, name = file.path.partition("systemd/system/")
        if found:
            path = tmp_path / "usr/lib/systemd/system" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(file.text)
    return tmp_path / "usr/lib/systemd/system"


def run_command(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, check=False)


@needs_systemd
def test_units_pass_systemd_verify(units: Path) -> None:
    names = [
        *EXPOSURE_MAX,
        "taskd-tasks.socket",
        "taskd.slice",
        "taskd_daemons.slice",
        "taskd-gpus.path",
        "taskd-gpus.service",
    ]
    result = run_command("systemd-analyze", "verify", "--man=no", *(str(units / name) for name in names))
    taskd_lines = [line for line in result.stdout.splitlines() if "taskd" in line]
    assert taskd_lines == []
    assert result.returncode == 0, result.stdout


@needs_systemd
def test_systemd_verify_detects_unknown_directive(units: Path) -> None:
    path = units / "taskd@.service"
    path.write_text(path.read_text().replace("[Install]", "KeepsBees=yes\n[Install]"))
    assert (
        "KeepsBees" in run_command("systemd-analyze", "verify", "--man=no", str(units / "taskd@worker.service")).stdout
    )


@needs_systemd
@pytest.mark.parametrize(("name", "most"), EXPOSURE_MAX.items())
def test_systemd_analyze_security_scores_stay_within_documented_limits(
    units: Path, tmp_path: Path, name: str, most: float
) -> None:
    command = ["systemd-analyze", f"--root={tmp_path}", "security", "--offline=true", "--no-pager"]
    result = run_command(*command, f"--threshold={most * 10:.0f}", name)
    assert result.returncode == 0, result.stdout
    exposure = re.search(r"exposure level for \S+: ([\d.]+)", result.stdout)
    assert exposure is not None, result.stdout
    assert 0 < float(exposure[1]) <= most
    assert run_command(*command, "--threshold=1", name).returncode != 0, "systemd-analyze ignores --threshold"


def test_default_service_config_differs_from_defaults_only_in_key_file(tmp_path: Path) -> None:
    path = tmp_path / "taskd.toml"
    path.write_text(settings_file().text)
    loaded = config.load(path, {}, {})
    values = {key: config.get_setting(loaded, key) for key in config.SETTINGS}
    changed = {key: value for key, value in values.items() if value != config.get_setting(config.Config(), key)}
    assert changed == {
        "node.key_file": "/var/lib/taskd/cluster.key",
    }


@pytest.mark.skipif(shutil.which("perl") is None, reason="requires perl")
def test_needrestart_config_excludes_unit_that_runs_tasks(tmp_path: Path) -> None:
    (text,) = (file.text for file in service_files([PROGRAM], is_package=True) if file.path == NEEDRESTART)
    script = (
        f"our %nrconf = (override_rc => {{}});\n{text}"
        "for my $pattern (keys %{$nrconf{override_rc}}) {"
        "    for my $unit ('taskd-tasks.service', 'taskd@worker.service') {"
        "        print $unit if $unit =~ $pattern and not $nrconf{override_rc}{$pattern};"
        "    }"
        "}"
    )
    assert run_command("perl", "-we", script).stdout == "taskd-tasks.service"


def test_units_run_the_specified_program() -> None:
    for file in service_files(["/opt/my tools/100%/python", "-m", "taskd"], is_package=False):
        assert PROGRAM not in file.text
        if file.path.endswith("taskd-gpus.service"):  # It runs only NVIDIA's program.
            continue
        for line in file.text.splitlines():
            if line.startswith(("ExecStart=", "ExecReload=")) and "/bin/sh" not in line:
                assert '="/opt/my tools/100%%/python" -m taskd ' in line


@pytest.mark.parametrize("path", ["/root/bin/taskd", "/home/anna/venv/bin/python", "/tmp/taskd", "/run/user/0/taskd"])
def test_program_path_hidden_by_systemd_sandbox_is_rejected(path: str) -> None:
    with pytest.raises(ConfigError, match="cannot reach"):
        check_reachable([path, "-m", "taskd"])


def test_program_path_visible_inside_systemd_sandbox_is_accepted() -> None:
    check_reachable(["/opt/taskd/bin/python", "-m", "taskd"])
    check_reachable(["/homestead/taskd"])


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
def test_program_replaceable_by_non_root_user_is_rejected(tmp_path: Path) -> None:
    program = tmp_path / "venv" / "bin" / "taskd"
    program.parent.mkdir(parents=True, mode=0o755)
    program.touch(0o755)
    check_trusted([program, Path("/no/such/program")])
    for path, change, undo in (
        (program.parent.parent, lambda path: os.chown(path, 65534, -1), lambda path: os.chown(path, 0, -1)),
        (program.parent, lambda path: path.chmod(0o777), lambda path: path.chmod(0o755)),
        (program, lambda path: os.chown(path, 65534, -1), lambda path: os.chown(path, 0, -1)),
    ):
        change(path)
        with pytest.raises(ConfigError, match=f"{path} can be changed by users other than root"):
            check_trusted([program])
        undo(path)
    program.parent.chmod(0o1777)
    check_trusted([program])
