"""Surveys a machine before anything is changed on it."""

import shlex
import socket
import sys
import time
from importlib import resources
from typing import Literal

import msgspec
from msgspec import Struct

from taskd.install.deploy.shell import MachineFailed, MachineShell

PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
PYTHON = f"python{PYTHON_VERSION}"
TIMEOUT_S = 60.0
_PREFIX = "taskd-fact "  # A login shell's startup files may print other lines.

Scope = Literal["system", "user"]
"""The kind of service, in systemctl's terms."""


class MachineFacts(Struct, frozen=True):
    """The facts that survey.sh collects.

    Attributes:
        clock_offset_s: A lower bound on how far the machine's clock is ahead of ours; 0 if no offset is detectable.
        connection: The SSH_CONNECTION variable: our address and port, then the machine's.
        caller_address: The address that our host name resolves to on the machine, if any.
        user_directory: A directory owned by the user on a local disk.
        scope: The service that is installed, if any. `roles`, `program` and `name` describe it.
        scheduler_command: The scheduler's command line, if it is running. `worker_command` is the worker's.
        has_data: Whether an earlier taskd left settings, a key or tasks.
    """

    host: str
    system: str
    architecture: str
    user_directory: str
    clock_offset_s: float = 0.0
    glibc: str = ""
    systemd: int = 0
    system_python: str = ""
    user_python: str = ""
    connection: str = ""
    caller_address: str = ""
    sudo: Literal["root", "yes", "password", "no"] = "no"
    is_home_shared: bool = False
    user_free_kib: int = 0
    system_free_kib: int = 0
    scope: Scope | None = None
    roles: str = ""
    program: str = ""
    name: str = ""
    scheduler_command: str = ""
    worker_command: str = ""
    has_data: bool = False


def collect_facts(shell: MachineShell) -> MachineFacts:
    """Run survey.sh on a machine, and return its facts with its clock offset. Raises MachineFailed, Unreachable."""
    script = (resources.files("taskd") / "install" / "deploy" / "survey.sh").read_text()
    # Connect first, so that the login time does not skew the clock comparison.
    shell.run("true", timeout_s=TIMEOUT_S)
    before_utc = time.time()
    output = shell.run(f"python={PYTHON} caller={shlex.quote(socket.gethostname())}\n{script}", timeout_s=TIMEOUT_S)
    after_utc = time.time()
    lines = [line.partition(_PREFIX)[2].partition("=") for line in output.splitlines() if _PREFIX in line]
    facts: dict[str, object] = {name: value.strip() for name, _, value in lines if value.strip()}
    try:
        remote_utc = int(str(facts.get("time_s")))  # It is rounded down to a second.
        # The offset is how far their time lies outside the interval in which the script ran.
        facts["clock_offset_s"] = max(0.0, remote_utc - after_utc) + min(0.0, remote_utc + 1 - before_utc)
        result = msgspec.convert(facts, MachineFacts, strict=False)
    except (ValueError, OverflowError) as error:
        raise MachineFailed(f"this does not look like a Linux machine with a shell: {error}") from None
    if result.scope == "user" and facts.get("is_directory_foreign"):
        raise MachineFailed(f"{result.user_directory} belongs to another user, so its program is not run")
    return result
