"""Follows the README from top to bottom on three booted machines, and types each command as it is written.

lab1 is the reader's machine, and `taskd node add` installs lab2 and lab3. Later lab3 is removed, and joins again by
mDNS, for which it has uv and a clone like lab1. The package index is a local mirror.
"""

import platform
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.util.system.uv_program import find_uv
from tests.e2e.terminal import steps_of
from tests.install.deploy.lab import (
    PACKAGES,
    Lab,
    address,
    booted_lab,
    run_in_login_shell,
    share_checkout,
    wait_until_up,
)
from tests.install.deploy.mirror import download_wheels
from tests.support.machine import boot_skip_reason, debian_root
from tests.support.markdown import fences
from tests.support.package import ROOT

SECTIONS = {text.partition("\n")[0]: text for text in (ROOT / "README.md").read_text().split("\n## ")}
UNTIL_ALL_HOSTS_RAN_CALLS = """
import socket, time
from taskd import Executor

def host_name(_):
    time.sleep(0.5)
    return socket.gethostname()

with Executor() as executor:
    names = set()
    while names != {"lab1", "lab2", "lab3"}:
        names.update(executor.map(host_name, range(12)))
"""
SKIP_REASON = boot_skip_reason()
pytestmark = [pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON), pytest.mark.timeout(1200)]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    root = debian_root(f"{PACKAGES},nginx-light,php-fpm,php-curl,composer")  # shared with test_php.py
    if isinstance(root, str):
        pytest.skip(root)
    with booted_lab([root] * 3, tmp_path) as booted:
        download_wheels(booted.shared / "wheels", platform.machine())
        shutil.copy(find_uv(), booted.shared)
        (booted.shared / "uv.toml").write_text("no-index = true\nfind-links = ['/mnt/wheels']\n")
        share_checkout(booted)
        for number in (1, 3):
            booted[number].run("cp /mnt/uv /usr/local/bin && mkdir /etc/uv && cp /mnt/uv.toml /etc/uv")
            booted[number].run("loginctl enable-linger anna")  # She has no session, because the tests do not log in.
            booted.anna("cp -r /mnt/taskd .", number=number)
        booted.anna("cp .ssh/id_ed25519.pub .ssh/authorized_keys && scp -q .ssh/id_ed25519 lab3:.ssh/")
        booted.anna(f"printf 'Host lab1\\n HostName {address(1)}\\n' >> .ssh/config", number=3)
        booted.anna(f"ssh-keyscan -t ed25519 {address(1)} >> .ssh/known_hosts", number=3)
        yield booted


def commands_in(title: str) -> list[str]:
    return [step.command for step in steps_of(SECTIONS[title])]


def inline_command(title: str, start: str) -> str:
    (command,) = re.findall(f"`({start}.*?)`", SECTIONS[title])
    return command


def in_clone(lab: Lab, *commands: str, number: int = 1) -> str:
    return lab.anna(" && ".join(["cd taskd", *commands]), number=number)


def save_program(lab: Lab, title: str, name: str) -> None:
    in_clone(lab, f"printf %s {shlex.quote(next(iter(fences(SECTIONS[title]))).text)} > {name}")


def test_readme_works_on_three_booted_machines(lab: Lab) -> None:
    install_program, install_service = commands_in("Install")
    assert "ready: lab1" in in_clone(lab, install_program, install_service)

    save_program(lab, "Call your microservices", "greet.php")
    serve = inline_command("Call your microservices", "php -S")
    in_clone(lab, f"systemd-run --user --same-dir {serve}")
    lab.anna_until("curl --silent http://127.0.0.1:8764/")
    register, call_service = commands_in("Call your microservices")
    assert "Hello, Anna" in in_clone(lab, register, call_service)
    assert "greet" in lab.anna(inline_command("Call your microservices", "taskd service list"))

    add_machines, join = commands_in("Add machines")
    in_clone(lab, add_machines)
    wait_until_up(lab, 4)  # lab1 counts twice, because each role is a node.

    enter_directory, submit, results = steps_of(SECTIONS["Run commands and sweeps"])
    in_clone(lab, enter_directory.command, submit.command)
    table = in_clone(lab, enter_directory.command, results.command)
    assert results.shown is not None
    assert [row.split()[-1] for row in table.splitlines()] == [row.split()[-1] for row in results.shown]
    assert len(in_clone(lab, enter_directory.command, "ls model-*").split()) == 4

    save_program(lab, "Run Python functions", "squares.py")
    uv_run = inline_command("Run Python functions", "uv run")
    assert in_clone(lab, uv_run).splitlines()[-1] == "328350"
    (lab.shared / "hosts.py").write_text(UNTIL_ALL_HOSTS_RAN_CALLS)
    in_clone(lab, "timeout 120 " + uv_run.replace("squares.py", "/mnt/hosts.py"))

    lab.anna("taskd node remove lab3")
    wait_until_up(lab, 3)
    in_clone(lab, install_program, join, join.replace("--role worker", "--role scheduler"), number=3)
    wait_until_up(lab, 5)
    lab.anna_until("taskd status | grep 'healthy.*lab1 leads'")
    assert "Hello, Anna" in lab.anna(call_service, number=3)

    lab.anna(inline_command("Add machines", "systemctl --user stop"))
    assert "Hello, Anna" in lab.anna(call_service)
    assert "lab3 leads" in lab.anna("taskd status")
    lab.anna(install_service)
    lab.anna_until("taskd status | grep 'healthy.*lab1 leads'")

    (share,) = commands_in("Share a machine with colleagues")
    assert "ready: lab1 runs tasks for all users" in lab.anna(share)
    lab[1].run("useradd --create-home --shell /bin/bash bert")
    lab.anna(inline_command("Share a machine with colleagues", "sudo gpasswd"))
    assert run_in_login_shell(lab, "bert", "taskd run --constraint node=lab2 -- hostname 2>/dev/null") == "lab2"
