"""The first machine has the Debian package, and installs its program on the others. Requires `make binary`."""

import sys
from pathlib import Path

import pytest

from tests.install.deploy.lab import MACHINE_COUNT, PACKAGES, booted_lab
from tests.support.machine import debian_root
from tests.support.package import PROGRAM, package_skip_reason, run_on_host

pytestmark = [pytest.mark.skipif(bool(package_skip_reason()), reason=package_skip_reason()), pytest.mark.timeout(900)]


def test_node_add_installs_packaged_program_on_machines_without_python(tmp_path: Path) -> None:
    base = debian_root(PACKAGES)
    if isinstance(base, str):
        pytest.skip(base)
    with booted_lab([base] * MACHINE_COUNT, tmp_path) as lab:
        run_on_host(
            sys.executable, "packaging/deb.py", "--program", PROGRAM, "--output", lab.shared, "--compression=none"
        )
        lab.anna("sudo dpkg -i /mnt/*.deb")
        lab.anna("sudo taskd install --role scheduler,worker --now")
        for number in (2, 5):
            lab[number].run("rm /usr/bin/python3*")
        output = lab.anna("taskd node add lab2 lab5")
        assert ("lab2 ready" in output, "lab5 ready" in output) == (True, True)
        assert "already run" in lab.anna("taskd node upgrade")
        assert "no longer accepted" in lab.anna("taskd key rotate")
        for name in ("lab2", "lab5"):
            task = lab.anna(f"taskd submit --constraint node={name} -- sleep 600")
            assert lab.anna(f"taskd exec {task} -- hostname").splitlines()[-1] == name
            lab.anna(f"taskd cancel {task}")
        lab.anna("taskd node remove lab2 lab5")
        assert lab[2].run("ls /usr/local/lib /usr/local/bin | grep taskd", check=False) == ""
