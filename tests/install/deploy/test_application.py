"""Runs docs/how-to/deploy-an-application.md on booted machines. The tests share one lab and run in order."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.util.system.uv_program import find_uv
from taskd.version import VERSION
from tests.install.deploy.guide_scenarios import SERVICE
from tests.install.deploy.lab import PACKAGES, Lab, booted_lab, run_in_login_shell, share_checkout, wait_until_up
from tests.install.deploy.mirror import download_wheels
from tests.support.machine import boot_skip_reason, debian_root
from tests.support.markdown import fences
from tests.support.package_index import write_files

GUIDE = fences((Path(__file__).parents[3] / "docs/how-to/deploy-an-application.md").read_text())
FIRST_RELEASE, NEW_RELEASE, INSTALL_TOGETHER, SWITCH = (fence.text for fence in GUIDE if fence.language == "sh")
TASKS = """
from taskd import task

@task
def confirm(order: int):
    import six
    return [order, "release 1"]
"""
pytestmark = [
    pytest.mark.skipif(bool(boot_skip_reason()), reason=boot_skip_reason()),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("application"),
]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    root = debian_root(PACKAGES)
    if isinstance(root, str):
        pytest.skip(root)
    with booted_lab([root] * 5, tmp_path_factory.mktemp("lab")) as booted:
        download_wheels(booted.shared / "wheels", "x86_64", "six")
        share_checkout(booted)
        shutil.copy(find_uv(), booted.shared)
        blocks = {fence.language: fence.text for fence in GUIDE}
        project = {"shop/requirements.txt": "six", "shop/shop/__init__.py": "", "shop/shop/tasks.py": TASKS}
        write_files(booted.shared / "home", {**project, "worker.toml": blocks["toml"], "deploy.sh": blocks["bash"]})
        for number in range(1, 5):
            booted[number].run("printf '[global]\\nno-index = true\\nfind-links = /mnt/wheels\\n' > /etc/pip.conf")
        for number in (1, 4):
            booted.anna("cp -r /mnt/taskd /mnt/home/* .", number=number)
        booted[1].run("cp /mnt/uv /usr/local/bin && mkdir /etc/uv")
        booted[1].run("""printf 'no-index = true\\nfind-links = ["/mnt/wheels"]' > /etc/uv/uv.toml""")
        booted.anna("cp .ssh/id_ed25519.pub .ssh/authorized_keys && ssh-keyscan -t ed25519 lab1 >> .ssh/known_hosts")
        yield booted


def results_from_all_workers(lab: Lab) -> list[list[int | str]]:
    lines = [
        f"""taskd submit --type shop.tasks.confirm --params '{{"order": 1}}' """
        f"--constraint node=lab{number} --wait 2>/dev/null"
        for number in (1, 2, 3)
    ]
    return [json.loads(run_in_login_shell(lab, "anna", line).splitlines()[-1]) for line in lines]


def test_first_release_runs_on_all_workers(lab: Lab) -> None:
    lab.anna(f"uv tool install --quiet ./taskd && {SERVICE}")
    run_in_login_shell(lab, "anna", "taskd node add lab2 lab3")
    wait_until_up(lab, 4)
    for number in (1, 2, 3):
        lab[number].run(r"sed -i -e '/^\[worker\]$/{r /mnt/home/worker.toml' -e 'd}' /etc/taskd/taskd.toml")
    output = run_in_login_shell(lab, "anna", FIRST_RELEASE)
    assert json.loads(output.splitlines()[-1]) == [42, "release 1"], output
    assert results_from_all_workers(lab) == [[1, "release 1"]] * 3


def test_new_release_replaces_old_on_all_workers(lab: Lab) -> None:
    run_in_login_shell(lab, "anna", "sed -i 's/release 1/release 2/' shop/shop/tasks.py", NEW_RELEASE)
    assert results_from_all_workers(lab) == [[1, "release 2"]] * 3


def test_release_with_missing_package_is_rolled_back(lab: Lab) -> None:
    output = run_in_login_shell(lab, "anna", "echo import absent >> shop/shop/tasks.py", "! bash deploy.sh 3")
    assert "No module named 'absent'" in output
    assert lab[1].run("readlink /srv/shop/current") == "/srv/shop/2"
    assert results_from_all_workers(lab) == [[1, "release 2"]] * 3


def test_shared_environment_for_taskd_and_application_can_be_upgraded(lab: Lab) -> None:
    for number in (1, 2, 3):
        lab[number].run("rm -r /srv/shop/current/packages/six*")
    run_in_login_shell(lab, "anna", INSTALL_TOGETHER, SWITCH)
    assert results_from_all_workers(lab) == [[1, "release 2"]] * 3
    run_in_login_shell(lab, "anna", f"""sed -i 's/"{VERSION}"/"99.0"/' taskd/taskd/version.py""", INSTALL_TOGETHER)
    run_in_login_shell(lab, "anna", "/opt/taskd/bin/taskd node upgrade")
    nodes = map(json.loads, lab.anna("taskd node list --json").splitlines())
    assert {node["version"] for node in nodes} == {"99.0"}
    assert results_from_all_workers(lab) == [[1, "release 2"]] * 3


@pytest.mark.parametrize(("sudo", "settings"), [("", ".config/taskd"), ("sudo ", "/etc/taskd")])
def test_install_without_handler_dependencies_is_rejected_and_suggested_command_works(
    lab: Lab, sudo: str, settings: str
) -> None:
    def run_on_lab4(line: str) -> str:
        return lab.anna(line, number=4)

    lab[4].run("loginctl enable-linger anna && mkdir -p /srv/shop && cp -rT /mnt/home/shop /srv/shop/current")
    run_on_lab4("test -d .venv || (python3 -m venv .venv && .venv/bin/pip install --quiet ./taskd six)")
    run_on_lab4(f"{sudo}install -D -m 644 worker.toml {settings}/taskd.toml")
    output = lab.anna_fails(f"{sudo}.venv/bin/taskd install --role scheduler,worker --now", number=4)
    assert "the handlers need six" in output
    programs = "/usr/local/lib/taskd" if sudo else "/home/anna/.local/share/taskd/programs"
    lab[4].fails(f"test -e {programs}")
    run_on_lab4(output.splitlines()[-1])
    submit = """.venv/bin/taskd submit --type shop.tasks.confirm --params '{"order": 1}' --wait"""
    assert "release 1" in run_on_lab4(submit)
