"""Runs docs/how-to/deploy-an-application.md on booted machines. The tests share one lab and run in order."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.util.system.uv_program import find_uv
from taskd.version import VERSION
from tests.install.deploy.lab import PACKAGES, Lab, at_login, booted_lab, share_checkout, wait_until_up
from tests.install.deploy.mirror import download_wheels
from tests.install.deploy.stories import SERVICE
from tests.support.machine import debian_root, why_impossible
from tests.support.markdown import fences
from tests.support.package_index import fill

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
    pytest.mark.skipif(bool(why_impossible()), reason=why_impossible()),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("application"),
]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    root = debian_root(f"{PACKAGES},python3-venv")
    if isinstance(root, str):
        pytest.skip(root)
    with booted_lab([root] * 5, tmp_path_factory.mktemp("lab")) as made:
        download_wheels(made.shared / "wheels", "x86_64", "six")
        share_checkout(made)
        shutil.copy(find_uv(), made.shared)
        written = {fence.language: fence.text for fence in GUIDE}
        project = {"shop/requirements.txt": "six", "shop/shop/__init__.py": "", "shop/shop/tasks.py": TASKS}
        fill(made.shared / "home", {**project, "worker.toml": written["toml"], "deploy.sh": written["bash"]})
        for number in range(1, 5):
            made[number].run("printf '[global]\\nno-index = true\\nfind-links = /mnt/wheels\\n' > /etc/pip.conf")
        for number in (1, 4):
            made.anna("cp -r /mnt/taskd /mnt/home/* .", number=number)
        made[1].run("cp /mnt/uv /usr/local/bin && mkdir /etc/uv")
        made[1].run("""printf 'no-index = true\\nfind-links = ["/mnt/wheels"]' > /etc/uv/uv.toml""")
        made.anna("cp .ssh/id_ed25519.pub .ssh/authorized_keys && ssh-keyscan -t ed25519 lab1 >> .ssh/known_hosts")
        yield made


def results_of_all(lab: Lab) -> list[list[int | str]]:
    lines = [
        f"""taskd submit --type shop.tasks.confirm --params '{{"order": 1}}' """
        f"--constraint node=lab{number} --wait 2>/dev/null"
        for number in (1, 2, 3)
    ]
    return [json.loads(at_login(lab, "anna", line).splitlines()[-1]) for line in lines]


def test_the_first_release(lab: Lab) -> None:
    lab.anna(f"uv tool install --quiet ./taskd && {SERVICE}")
    at_login(lab, "anna", "taskd node add lab2 lab3")
    wait_until_up(lab, 4)
    for number in (1, 2, 3):
        lab[number].run(r"sed -i -e '/^\[worker\]$/{r /mnt/home/worker.toml' -e 'd}' /etc/taskd/taskd.toml")
    said = at_login(lab, "anna", FIRST_RELEASE)
    assert json.loads(said.splitlines()[-1]) == [42, "release 1"], said
    assert results_of_all(lab) == [[1, "release 1"]] * 3


def test_a_new_release(lab: Lab) -> None:
    at_login(lab, "anna", "sed -i 's/release 1/release 2/' shop/shop/tasks.py", NEW_RELEASE)
    assert results_of_all(lab) == [[1, "release 2"]] * 3


def test_a_release_that_lacks_a_package_is_taken_back(lab: Lab) -> None:
    said = at_login(lab, "anna", "echo import absent >> shop/shop/tasks.py", "! bash deploy.sh 3")
    assert "No module named 'absent'" in said
    assert lab[1].run("readlink /srv/shop/current") == "/srv/shop/2"
    assert results_of_all(lab) == [[1, "release 2"]] * 3


def test_one_environment_and_its_upgrade(lab: Lab) -> None:
    for number in (1, 2, 3):
        lab[number].run("rm -r /srv/shop/current/packages/six*")
    at_login(lab, "anna", INSTALL_TOGETHER, SWITCH)
    assert results_of_all(lab) == [[1, "release 2"]] * 3
    at_login(lab, "anna", f"""sed -i 's/"{VERSION}"/"{VERSION}.1"/' taskd/taskd/version.py""", INSTALL_TOGETHER)
    at_login(lab, "anna", "/opt/taskd/bin/taskd node upgrade")
    nodes = map(json.loads, lab.anna("taskd node list --json").splitlines())
    assert {node["version"] for node in nodes} == {f"{VERSION}.1"}
    assert results_of_all(lab) == [[1, "release 2"]] * 3


@pytest.mark.parametrize(("sudo", "settings"), [("", ".config/taskd"), ("sudo ", "/etc/taskd")])
def test_a_copy_without_the_packages_is_refused_and_the_advice_works(lab: Lab, sudo: str, settings: str) -> None:
    def typed(line: str) -> str:
        return lab.anna(line, number=4)

    lab[4].run("loginctl enable-linger anna && mkdir -p /srv/shop && cp -rT /mnt/home/shop /srv/shop/current")
    typed("test -d .venv || (python3 -m venv .venv && .venv/bin/pip install --quiet ./taskd six)")
    typed(f"{sudo}install -D -m 644 worker.toml {settings}/taskd.toml")
    said = lab.anna_fails(f"{sudo}.venv/bin/taskd install --role scheduler,worker --now", number=4)
    assert "the handlers need six" in said
    programs = "/usr/local/lib/taskd" if sudo else "/home/anna/.local/share/taskd/programs"
    lab[4].fails(f"test -e {programs}")
    typed(said.splitlines()[-1])
    submit = """.venv/bin/taskd submit --type shop.tasks.confirm --params '{"order": 1}' --wait"""
    assert "release 1" in typed(submit)
