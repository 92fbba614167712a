"""Runs the commands of the how-to guides on booted machines, and checks their output against the pages."""

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from taskd.util.system.uv_program import find_uv
from tests.install.deploy.guide_scenarios import IN_THE_CLUSTER, ON_NEW_MACHINES, PROGRAMS, SERVICE
from tests.install.deploy.lab import MACHINE_COUNT, PACKAGES, Lab, address, booted_lab, share_checkout
from tests.install.deploy.mirror import download_wheels
from tests.install.deploy.reader import GuideScenario, Reader
from tests.support.cuda_driver import build_cuda_driver
from tests.support.machine import boot_skip_reason, debian_root
from tests.support.package import PROGRAM, package_skip_reason, run_on_host
from tests.support.package_index import write_files

MACHINES = range(1, MACHINE_COUNT + 1)
# The guides request more resources than the test host has.
LARGE_MACHINE = """[Service]
Environment=TASKD_WORKER_CPUS=16 TASKD_WORKER_MEMORY=64GiB TASKD_WORKER_GPUS=2 TASKD_WORKER_SLOTS=4
"""
pytestmark = [pytest.mark.skipif(bool(boot_skip_reason()), reason=boot_skip_reason()), pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("index") / "wheels"
    download_wheels(directory, "x86_64", "six", "numpy", "asyncpg")
    return directory


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files that `make deb` and `make binary` write to dist/."""
    directory = tmp_path_factory.mktemp("built") / "dist"
    directory.mkdir()
    run_on_host(sys.executable, "packaging/deb.py", "--program", PROGRAM, "--output", directory, "--compression=none")
    shutil.copy(PROGRAM.with_name("taskd"), directory)
    return directory


@contextmanager
def new_lab(directory: Path, wheels: Path) -> Iterator[Lab]:
    """Boot a lab in which each machine has uv, a package index and a checkout in anna's home. lab1 also has
    PostgreSQL.
    """
    first = debian_root(f"{PACKAGES},postgresql")
    other = debian_root(PACKAGES)
    if isinstance(first, str) or isinstance(other, str):
        pytest.skip(f"{first}, {other}")
    with booted_lab([first, other, other, other, other], directory) as lab:
        shutil.copytree(wheels, lab.shared / "wheels")
        shutil.copy(find_uv(), lab.shared)
        share_checkout(lab)
        settings = {
            "apt/apt.conf.d/offline": 'APT::Install-Recommends "false";\n',
            "pip.conf": "[global]\nno-index = true\nfind-links = /mnt/wheels\n",
            "uv/uv.toml": 'no-index = true\nfind-links = ["/mnt/wheels"]\n',
        }
        write_files(lab.shared / "etc", {**settings})
        for number in MACHINES:
            lab[number].run(f"cp -r /mnt/etc / && cp /mnt/uv /usr/local/bin && echo {address(1)} lab1 >> /etc/hosts")
            lab[number].run("loginctl enable-linger anna")
            lab.anna("cp -r /mnt/taskd .", number=number)
        yield lab


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, wheels: Path) -> Iterator[Lab]:
    with new_lab(tmp_path_factory.mktemp("lab"), wheels) as lab:
        write_files(lab.shared / "bin", {name: f"#!/bin/sh\n{script}\n" for name, script in PROGRAMS.items()})
        write_files(lab.shared, {"large.conf": LARGE_MACHINE})
        build_cuda_driver(lab.shared)
        for number in MACHINES:
            lab[number].run("install /mnt/bin/* /usr/local/bin && install /mnt/libcuda.so.1 /usr/lib")
            lab[number].run("install -D /mnt/large.conf /etc/systemd/system/taskd@worker.service.d/large.conf")
        for number in (1, 4):
            lab.anna("uv tool install --quiet ./taskd", number=number)
        lab.anna(SERVICE)
        lab.anna("taskd node add lab2 lab3")
        lab[1].run("cp /etc/taskd/taskd.toml /root")
        yield lab


def run_guide(lab: Lab, page: str, scenario: GuideScenario) -> None:
    directory = f"/home/anna/{page.removesuffix('.md')}"
    write_files(lab.shared / page, {".keep": "", **scenario.files})
    for number in MACHINES:
        copy = f"mkdir -p {directory} && cd {directory} && cp -r /mnt/{page}/. . && rm .keep"
        lab.anna(f"{copy} && {{ grep -rlZ '^#!/' . | xargs -0r chmod +x; }}", number=number)
    Reader(lab, scenario, directory).run_steps(scenario.steps(page))


def task_states(lab: Lab) -> dict[str, str]:
    return {task["id"]: task["state"] for task in map(json.loads, lab.anna("taskd list --all --json").splitlines())}


def reset_cluster(lab: Lab) -> None:
    lab[4].run(
        "pkill -u anna -f 'taskd [s]tart'; rm -rf /home/anna/.config/taskd /home/anna/.local/state/taskd", check=False
    )
    lab[1].run(
        "cmp /root/taskd.toml /etc/taskd/taskd.toml || "
        "{ cp /root/taskd.toml /etc/taskd && systemctl restart 'taskd@*'; }"
    )
    lab.anna("rm -f .config/taskd/client.toml")
    lab.anna_until("taskd node resume lab2 && taskd node resume lab3")
    lab.anna_until("sudo taskd cancel --owner all --state unfinished; ! taskd list --state unfinished --json | grep .")
    lab.anna("taskd node forget lab4; true")


@pytest.mark.xdist_group("guides")
@pytest.mark.parametrize("page", IN_THE_CLUSTER)
def test_how_to_guide_commands_work_on_existing_cluster(cluster: Lab, page: str) -> None:
    scenario = IN_THE_CLUSTER[page]
    earlier = task_states(cluster)
    try:
        run_guide(cluster, page, scenario)
        if not scenario.has_failed_tasks:
            cluster.anna_until("! taskd list --state unfinished --json | grep .")
            states = {state for task_id, state in task_states(cluster).items() if task_id not in earlier}
            assert states <= {"succeeded", "cancelled"}, cluster.anna("taskd list")
    finally:
        reset_cluster(cluster)


@pytest.mark.skipif(bool(package_skip_reason()), reason=package_skip_reason())
@pytest.mark.parametrize("page", ON_NEW_MACHINES)
def test_how_to_guide_commands_work_on_machines_without_taskd(
    tmp_path: Path, wheels: Path, dist: Path, page: str
) -> None:
    with new_lab(tmp_path, wheels) as lab:
        shutil.copytree(dist, lab.shared / "dist")
        run_guide(lab, page, ON_NEW_MACHINES[page])
