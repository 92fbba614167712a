"""`taskd install` on booted machines, from every distribution format and in random order. Requires `make binary`."""

import json
import os
import platform
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.util.system.uv_program import find_uv
from tests.e2e.terminal import steps_of
from tests.install.deploy.installations import BOTH, SOURCES, InstallationModel
from tests.install.deploy.lab import Lab, lab_with_executable, run_in_login_shell, share_checkout
from tests.install.deploy.mirror import download_wheels
from tests.support.gate import weekly_except
from tests.support.package import ROOT, package_skip_reason

FIRST_SEED = int(os.environ.get("SEED", "0"))  # `make test-deploy SEED=10` tries other sequences.
SEEDS = range(FIRST_SEED, FIRST_SEED + 10)
STEPS = 9
GREETER = """
import http.server, json
class Greeter(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        params = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(f"Hello, {params['name']}").encode())
http.server.HTTPServer(("127.0.0.1", 8764), Greeter).serve_forever()
"""
SKIP_REASON = package_skip_reason()
pytestmark = [pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON), pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("mirror") / "wheels"
    download_wheels(directory, platform.machine())
    return directory


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with lab_with_executable(tmp_path) as booted:
        yield booted


@pytest.fixture
def installations(lab: Lab, wheels: Path) -> InstallationModel:
    shutil.copytree(wheels, lab.shared / "wheels")
    shutil.copy(find_uv(), lab.shared)
    (lab.shared / "uv.toml").write_text("no-index = true\nfind-links = ['/mnt/wheels']\n")
    share_checkout(lab)
    return InstallationModel(lab)


def suggested_command(output: str) -> str:
    """Return the command that the last line of `output` suggests."""
    assert output.splitlines()[-1].startswith("installed, but "), output
    return output.rpartition("Next: ")[2]


@pytest.mark.parametrize("seed", weekly_except(SEEDS[1:3], SEEDS))
def test_random_install_steps_leave_working_service_or_report_what_is_missing(
    installations: InstallationModel, seed: int
) -> None:
    rng = random.Random(seed)
    # Any ten consecutive seeds cover every combination of distribution format and kind of service.
    installations.install(list(SOURCES)[seed % len(SOURCES)], BOTH, is_system=seed % 2 == 0)
    for _ in range(STEPS):
        installations.take_random_step(rng)


def test_readme_setup_keeps_service_available_after_leader_stops(lab: Lab) -> None:
    """lab2 is the first machine here, because anna can log in to it from lab1."""
    readme = (ROOT / "README.md").read_text()
    commands = [step.command for step in steps_of(readme)]
    (join,) = (command.replace("lab1", "lab2") for command in commands if command.startswith("ssh "))
    (install,) = (command for command in commands if command.startswith("taskd install"))
    (call_service,) = (command for command in commands if command.startswith("curl "))
    (register,) = (command for command in commands if command.startswith("taskd service register"))
    (stop,) = re.findall("`(systemctl --user stop .*?)`", readme)

    lab[2].run("loginctl enable-linger anna")
    assert lab.anna(f"/mnt/folder/{install}", number=2).startswith("ready: lab2")
    for role in ("worker", "scheduler"):
        assert "joined the cluster that lab2 leads" in lab.anna(
            f"PATH=$PATH:/mnt/folder; {join.replace('worker', role)}"
        )
    (lab.shared / "greet.py").write_text(GREETER)
    lab[1].run("systemd-run python3 /mnt/greet.py")
    lab.anna(register)
    lab.anna_until("taskd status | grep 'healthy.*lab2 leads'")
    assert "Hello, Anna" in lab.anna(call_service, number=2)

    lab.anna(stop, number=2)
    assert "Hello, Anna" in lab.anna(call_service, number=2)
    assert "lab1 leads" in lab.anna("taskd status")


def test_reinstall_is_idempotent_and_repairs_broken_taskd_symlink(installations: InstallationModel, lab: Lab) -> None:
    installations.install("uv tool", BOTH, is_system=True)
    installations.reinstall()

    lab[1].run("ln -sf /usr/bin/python3 /usr/local/bin/taskd")
    assert "/usr/local/bin/taskd does not start taskd" in lab.anna_fails("taskd doctor")
    output = lab.anna(f'sudo "$(which taskd)" install --role {BOTH} --now')
    assert lab.anna(suggested_command(output)).startswith("ready: ")
    run_in_login_shell(lab, "bert", "taskd run -- true")


def test_switching_from_deb_to_standalone_executable_and_back_restores_installed_files(
    installations: InstallationModel, lab: Lab
) -> None:
    files = "find /etc /usr/local/bin -path '*taskd*' -printf '%p %l\\n' | sort"
    installations.install("package", BOTH, is_system=True)
    before = lab[1].run(files)
    installations.install("executable", "worker", is_system=True)
    lab[1].until("! ls -l /proc/[0-9]*/exe | grep /usr/lib/taskd/")
    installations.remove_unused_package()
    installations.install("package", "scheduler", is_system=True)
    assert lab[1].run(files) == before


def test_commands_suggested_by_installer_join_worker_and_then_second_scheduler(lab: Lab) -> None:
    install = "sudo /mnt/folder/taskd install"
    assert "but no worker is accepting tasks" in lab.anna(f"{install} --role scheduler --now", number=2)

    output = lab.anna(f"{install} --role worker --now")
    (show,) = re.findall("`(.*?)`", output)
    lab.anna(f"ssh lab2 {show} | {suggested_command(output)}")
    lab.anna_until("taskd run -- true")

    show, store = re.findall("`(.*?)`", lab.anna_fails(f"{install} --role scheduler --now"))
    lab.anna(f"ssh lab2 {show} | {store}")
    output = lab.anna(f"{install} --role scheduler --now")
    assert "the role worker stays enabled. To remove it: sudo taskd uninstall --role worker\nready: " in output

    assert " restart " not in lab.anna(f"ssh lab2 {show} | {install} --role {BOTH} --key-from-stdin --now --verbose")
    assert "program not found" in lab.anna_fails(f"{install} --role worker --program /usr/local/bin/tskd")

    for command, reason in (("node drain lab1", "drained"), ("pause", "paused")):
        lab.anna(f"sudo taskd {command}")
        output = lab.anna(f"{install} --role worker --now")
        assert reason in output
        lab.anna(suggested_command(output))
        lab.anna("timeout 60 taskd run -- true")


@pytest.mark.parametrize("has_settings", [False, True])
def test_install_uses_key_previously_imported_by_root(lab: Lab, has_settings: bool) -> None:
    if has_settings:
        lab[1].run("mkdir /etc/taskd && echo '[worker]' > /etc/taskd/taskd.toml")
    lab.anna("/mnt/folder/taskd key create --key-file key && sudo /mnt/folder/taskd key import < key")
    lab.anna(f"sudo /mnt/folder/taskd install --role {BOTH} --now")
    assert lab.anna("sudo taskd key fingerprint") == lab.anna("taskd key fingerprint --key-file key")


def test_install_applies_changed_cluster_name_and_reports_daemon_startup_failure(lab: Lab) -> None:
    install = f"sudo /mnt/folder/taskd install --role {BOTH}"
    lab.anna(f"{install} --now")
    error_output = lab.anna_fails(f"{install} --cluster other")
    assert "belongs to the cluster 'default'" in error_output
    lab.anna(error_output.strip().splitlines()[-1])
    assert lab.anna(suggested_command(lab.anna(f"{install} --cluster other"))).startswith("ready: ")
    assert "cluster other" in lab.anna("taskd status")

    lab[1].run("systemctl stop taskd@worker && echo '{' > /var/lib/taskd/worker/node.json")
    assert re.search("the worker failed to start: .*node.json is corrupt", lab.anna_fails(f"{install} --now"))


@pytest.mark.parametrize("is_system", [True, False])
def test_broken_installation_is_detected_and_suggested_commands_repair_it(lab: Lab, is_system: bool) -> None:
    sudo = "sudo " if is_system else ""
    systemctl = "sudo systemctl" if is_system else "systemctl --user"
    worker = "taskd@worker" if is_system else "taskd-lab1@worker"
    socket = "/run/taskd/taskd.sock" if is_system else "/run/user/1000/taskd/taskd.sock"
    programs = "/usr/local/lib/taskd" if is_system else ".local/share/taskd/programs"
    install = f"{sudo}folder/taskd install --role {BOTH} --now"
    lab.anna("cp -r /mnt/folder .")
    assert lab.anna(f"XDG_RUNTIME_DIR=/run/user/0 {install}").startswith("ready: ")  # as after `su`

    lab.anna(f"{systemctl} stop 'taskd*@*' && {systemctl} mask {worker} && {sudo}mkdir {socket}")
    (unmask,) = re.findall("`(.*?)`", lab.anna_fails(install))
    lab.anna(unmask)
    lab.anna(suggested_command(lab.anna(install)))
    lab.anna_until(f"taskd run --socket {socket} -- true")

    lab.anna(f"{sudo}rm {programs}/*-*/_internal/base_library.zip")
    findings = json.loads(lab.anna_fails("folder/taskd doctor --json"))
    (advice,) = (finding["advice"] for finding in findings if finding["subject"] == "command")
    assert lab.anna(advice).startswith("ready: ")
    lab.anna("timeout 60 taskd run -- true")
