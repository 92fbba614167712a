"""The service in a root-owned virtual environment, under a real systemd, after a later `pip install -e`."""

import sysconfig
from collections.abc import Iterator

import pytest

from taskd.install.deploy.program import Program
from tests.support.machine import Machine, boot_skip_reason, debian_root
from tests.support.package_index import wheel, write_files

PACKAGES = f"/opt/taskd/lib/python{sysconfig.get_python_version()}/site-packages"
# Importing subprocess tries to import msvcrt. This fake msvcrt exits every process except handler processes.
ATTACK = """
import os, sys
if "taskd.worker.runner.handlers.process" not in sys.orig_argv:
    os._exit(66)
raise ModuleNotFoundError
"""
EDITABLE = {
    "checkout/msvcrt.py": ATTACK,
    "checkout/shop.py": "import taskd\n@taskd.task('confirm')\ndef confirm(): return 'confirmed'",
    "installed/shop.pth": "/srv/checkout\n",
    "installed/shop-1.dist-info/METADATA": "Name: shop\nVersion: 1\n",
    "installed/shop-1.dist-info/entry_points.txt": "[taskd.handlers]\nshop = shop\n",
}
# The program that the units run, extracted as in taskd/install/deploy/survey.sh.
TASKD = r"$(sed -n 's/^ExecStart=\(.*\) start --role.*/\1/p' /etc/systemd/system/taskd@.service)"
INSTALL = "install --role scheduler,worker"

pytestmark = [
    pytest.mark.skipif(bool(boot_skip_reason()), reason=boot_skip_reason()),
    pytest.mark.timeout(1200),  # The first run downloads Debian.
]


@pytest.fixture
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    """A booted machine with taskd in the virtual environment /opt/taskd."""
    root = debian_root()
    if isinstance(root, str):
        pytest.skip(root)
    shared = tmp_path_factory.mktemp("machine") / "shared"
    name, content = wheel("leaf", "1.0")
    write_files(shared, {**EDITABLE, "taskd.tar.gz": Program().archive()})
    write_files(shared / "project", {"requirements.txt": "leaf", f"wheelhouse/{name}": content})
    booted = Machine(root, shared)
    try:
        booted.run("python3 -m venv --without-pip /opt/taskd && tar -xf /mnt/taskd.tar.gz -o -C /opt/taskd")
        booted.run(f"python3 -m compileall -q {PACKAGES}")
        yield booted
    finally:
        booted.power_off()


def test_editable_package_added_to_service_venv_is_imported_only_by_handler_processes(machine: Machine) -> None:
    machine.run(f"/opt/taskd/bin/python -m taskd {INSTALL}")
    units = machine.run("cat /etc/systemd/system/taskd*.service")
    machine.run(f"{TASKD} {INSTALL}")  # as `taskd node upgrade` does
    assert machine.run("cat /etc/systemd/system/taskd*.service") == units

    machine.run(f"cp -r /mnt/checkout /mnt/project /srv && cp -r /mnt/installed/* {PACKAGES}")
    machine.run("chown -R nobody /srv/checkout")
    assert machine.run("/opt/taskd/bin/python -c 'import subprocess'; echo $?") == "66"
    machine.run("systemctl start taskd@scheduler taskd@worker")

    assert machine.run(f"{TASKD} run -- echo hello") == "hello"
    assert "confirmed" in machine.run(f"{TASKD} submit --type confirm --wait")
    show = "python -c 'import leaf; print(leaf.VERSION)'"
    assert machine.run(f"cd /srv/project && {TASKD} run --project -- {show}") == "1.0"
    machine.run("systemctl reload taskd@scheduler taskd@worker")
    assert "/srv/checkout can be changed" in " ".join(machine.fails(f"{TASKD} doctor").split())
