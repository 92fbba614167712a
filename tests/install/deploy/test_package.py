"""The first machine has the Debian package, and installs its program on the others. Requires `make binary`."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.install.deploy.lab import COUNT, PACKAGES, booted_lab
from tests.support.machine import debian_root
from tests.support.package import PROGRAM, ran, why_not

pytestmark = [pytest.mark.skipif(bool(why_not()), reason=why_not()), pytest.mark.timeout(900)]


def test_machines_without_python_get_the_program_of_the_package(tmp_path: Path) -> None:
    base = debian_root(PACKAGES)
    if isinstance(base, str):
        pytest.skip(base)
    with booted_lab([base] * COUNT, tmp_path) as lab:
        ran(sys.executable, "packaging/deb.py", "--program", PROGRAM, "--output", lab.shared, "--compression=none")
        lab.anna("sudo dpkg -i /mnt/*.deb")
        lab.anna("sudo taskd install --role scheduler,worker --now")
        for number in (2, 5):
            lab[number].run("rm /usr/bin/python3*")
        said = lab.anna("taskd node add lab2 lab5")
        assert ("lab2 ready" in said, "lab5 ready" in said) == (True, True)
        assert "already run" in lab.anna("taskd node upgrade")
        assert "no longer accepted" in lab.anna("taskd key rotate")
        for name in ("lab2", "lab5"):
            task = lab.anna(f"taskd submit --constraint node={name} -- sleep 600")
            assert lab.anna(f"taskd exec {task} -- hostname").splitlines()[-1] == name
            lab.anna(f"taskd cancel {task}")
        lab.anna("taskd node remove lab2 lab5")
        assert lab[2].run("ls /usr/local/lib /usr/local/bin | grep taskd", check=False) == ""
