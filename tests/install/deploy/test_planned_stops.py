"""Restarts, upgrades and reboots under a load of long PHP jobs repeat no job, fail no job and cause no client error.

lab1 and lab2 have a scheduler and a worker, and lab3 has only a worker. Run with `-s` for the figures.
An upgrade starts five daemons at once, and the PHP client retries for 15 s, so the host must not be overloaded.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from taskd.version import VERSION
from tests.install.deploy.guide_scenarios import SERVICE
from tests.install.deploy.lab import (
    PACKAGES,
    Lab,
    booted_lab,
    finish_long_commands,
    start_long_commands,
    wait_until_up,
)
from tests.install.deploy.php_load import MACHINES, PhpLoad
from tests.support.machine import debian_root
from tests.support.package import PROGRAM, ROOT, package_skip_reason, patch_version, run_on_host

pytestmark = [pytest.mark.skipif(bool(package_skip_reason()), reason=package_skip_reason()), pytest.mark.timeout(1800)]

NODE_COUNT = 5
RELEASE_0_12 = "5c4617c3"
ADD_MACHINES = "taskd node add lab2 --role scheduler,worker && taskd node add lab3"
NEWER = f"9{VERSION[1:]}"
# Makes the service like a distribution's php-fpm, which does not deregister: see docs/how-to/http-services.md.
WITHOUT_DEREGISTRATION = """cd /etc/systemd/system &&
    sed -i '/^After=/d; /^Wants=/d; /^ExecStop=/d; /^ExecStartPost=/d' shop-tasks.service &&
    mkdir -p taskd@worker.service.d &&
    printf '[Unit]\\nAfter=nginx.service shop-tasks.service\\n' > taskd@worker.service.d/php.conf &&
    sed -i 's/^After=.*/After=taskd@worker.service/' client@.service && systemctl daemon-reload"""


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    root = debian_root(f"{PACKAGES},nginx-light,php-fpm,php-curl,composer")
    if isinstance(root, str):
        pytest.skip(root)
    with booted_lab([root] * len(MACHINES), tmp_path) as booted:
        yield booted


def share_executable(lab: Lab, version: str) -> str:
    """Share an executable that reports this version, and return its path on the machines."""
    program = shutil.copytree(PROGRAM, lab.shared / version / "program", symlinks=True)
    if version != VERSION:
        patch_version(program / "taskd", version)
    return f"/mnt/{version}/program/taskd"


def on_all_at_once(lab: Lab, *lines: str) -> list[str]:
    """Run one line as root on each machine."""
    with ThreadPoolExecutor(len(MACHINES)) as threads:
        return list(threads.map(lambda number, line: lab[number].run(line), MACHINES, lines))


def nodes(lab: Lab, field: str) -> set[str]:
    return {json.loads(line)[field] for line in lab.anna("sudo taskd node list --json").splitlines()}


def test_node_upgrade_from_previous_release_and_restart_of_units(lab: Lab) -> None:
    archive = subprocess.run(["git", "archive", RELEASE_0_12], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("requires the git history: git fetch --unshallow")
    (lab.shared / "0.12").mkdir()
    subprocess.run(["tar", "-x", "-C", lab.shared / "0.12"], input=archive.stdout, check=True)
    lab.install_tool("previous", "rm -r ./* && cp -rL /mnt/0.12/taskd/. .")
    lab.anna(SERVICE)
    for number in MACHINES[1:]:  # Saves compiling the program on each machine.
        source, target = (lab.directory / f"lab{it}/root/usr/local/lib" for it in (1, number))
        run_on_host("cp", "--archive", source / "taskd", target)
    lab.anna(ADD_MACHINES)
    assert nodes(lab, "version") == {"0.12.0"}
    commands = start_long_commands(lab, ["lab2"])
    load = PhpLoad(lab)

    with load.surviving("node upgrade from 0.12"):
        print(output := lab.anna(f"{share_executable(lab, VERSION)} node upgrade"))
    assert "for open calls" in output
    assert (nodes(lab, "version"), nodes(lab, "state")) == ({VERSION}, {"up"})
    finish_long_commands(lab, [2], commands)

    with load.surviving("restart of all units"):
        in_worst_order = "systemctl restart taskd@scheduler taskd@worker"
        on_all_at_once(lab, in_worst_order, in_worst_order, "systemctl restart 'taskd@*'")
    wait_until_up(lab, NODE_COUNT)

    with load.surviving("node upgrade"):
        print(lab.anna(f"{share_executable(lab, NEWER)} node upgrade"))
    assert (nodes(lab, "version"), nodes(lab, "state")) == ({NEWER}, {"up"})
    load.finish()


def test_node_upgrade_interrupts_overdue_calls_and_resumes_after_being_killed(lab: Lab) -> None:
    lab.install_tool("first")
    lab.anna(SERVICE)
    lab[1].run("""systemd-run python3 -c 'import socket, time; s = socket.create_server(("127.0.0.1", 9000))
time.sleep(3600)'""")
    lab[1].until("grep -q :2328 /proc/net/tcp")  # Port 9000.
    call = lab.anna("taskd submit --quiet --constraint node=lab1 --timeout 1h --http http://127.0.0.1:9000/")
    lab.anna_until(f"""taskd show {call} --json | grep -q '"state": "running"'""")

    lab.install_tool("next", """sed -i 's/^VERSION = .*/VERSION = "99.0"/' version.py""")
    until_waiting = "until grep -q 'open calls: 1 on lab1' log; do kill -0 $! || { cat log; exit 1; }; sleep 0.2; done"
    lab.anna(f"taskd node upgrade > log 2>&1 & {until_waiting}; kill -9 $!")
    assert nodes(lab, "drain_reason") == {"", "taskd node upgrade is in progress"}

    lab.anna("sed -i 's/^STOP_CALL_WAIT_S = .*/STOP_CALL_WAIT_S = 0.0/' $(find tools/next -path '*/formats/limits.py')")
    output = lab.anna("taskd node upgrade")
    assert "lab1: the calls that are still open are interrupted" in output
    assert (nodes(lab, "version"), nodes(lab, "drain_reason")) == ({"99.0"}, {""})
    assert json.loads(lab.anna(f"taskd show {call} --json"))["attempts"][0]["outcome"] == "preempted"


def build_package(lab: Lab, version: str) -> str:
    """Build a Debian package whose program reports this version, and return the command that installs it."""
    share_executable(lab, version)
    program = lab.shared / version / "program"
    run_on_host(
        sys.executable, "packaging/deb.py", "--program", program, "--output", program.parent, "--compression=none"
    )
    return f"dpkg -i /mnt/{version}/*.deb"


def test_package_upgrade_and_reboots(lab: Lab) -> None:
    on_all_at_once(lab, *[build_package(lab, VERSION)] * len(MACHINES))
    upgrade = build_package(lab, NEWER)
    lab.anna(f"{SERVICE} && {ADD_MACHINES}")
    load = PhpLoad(lab)

    with load.surviving("package upgrade"):
        outputs = on_all_at_once(lab, *[upgrade] * len(MACHINES))
    assert any("for open calls" in output for output in outputs)
    wait_until_up(lab, NODE_COUNT)
    assert nodes(lab, "version") == {NEWER}

    lab[3].run(WITHOUT_DEREGISTRATION)
    lab.anna_until("""taskd cluster status --json | grep -q '"leader_name": "lab1"'""")
    for name, number in (("reboot of a worker", 3), ("reboot of the leader", 1)):
        with load.surviving(name, (number,)):
            lab.power_off(number)
            lab.boot(number)
            wait_until_up(lab, NODE_COUNT)
    load.finish()
