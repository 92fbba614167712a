"""A systemd container in which the system service runs from this checkout. It needs no built executable."""

import contextlib
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.install.deploy.program import Program
from tests.support.machine import PACKAGES, Machine, boot_skip_reason, debian_root
from tests.support.package_index import write_files

PYTHON = "/opt/taskd/bin/python"


@contextlib.contextmanager
def machine_with_service(shared: Path, packages: str = PACKAGES) -> Iterator[Machine]:
    """Boot a machine where the users anna and bert can submit, with `shared` at /mnt; skip the test if impossible."""
    root = boot_skip_reason() or debian_root(packages)
    if isinstance(root, str):
        pytest.skip(root)
    write_files(shared, {"taskd.tar.gz": Program().archive(), "taskd": f'#!/bin/sh\nexec {PYTHON} -P -m taskd "$@"\n'})
    machine = Machine(root, shared)
    try:
        machine.run("python3 -m venv --without-pip /opt/taskd && tar -xf /mnt/taskd.tar.gz -o -C /opt/taskd")
        machine.run("python3 -m compileall -q /opt/taskd/lib && install /mnt/taskd /usr/bin")
        machine.run("taskd install --role scheduler,worker")
        machine.run("sed -i 's/^#slots = 0/slots = 8/' /etc/taskd/taskd.toml")
        machine.run("useradd --create-home --groups taskd anna && useradd --create-home --groups taskd bert")
        machine.run("systemctl start taskd@scheduler taskd@worker")
        yield machine
    finally:
        machine.power_off()


def as_user(name: str, command: str) -> str:
    """Wrap a shell command so that root runs it in the login shell of the user `name`."""
    return f"runuser --login {name} --command {shlex.quote(command)}"
