"""Installs and uses each artifact in build/release on a fresh Debian without network access. Run by `make release`.

Nothing here is ever skipped: a release that cannot be tested fails.
"""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.version import VERSION
from tests.support.machine import Machine, boot_skip_reason, debian_root
from tests.support.pins import PIP_PINS

RELEASE = Path(__file__).parents[2] / "build/release"
PIP_OPTIONS = "--quiet --no-index --find-links /mnt/wheels"
# The fresh Debian has no pip, so pip installs itself from its wheel.
WITH_PIP = f"""
    python3 -m venv --without-pip /opt/taskd
    /opt/taskd/bin/python $(echo /mnt/wheels/pip-*.whl)/pip install {PIP_OPTIONS} pip
    ln -s /opt/taskd/bin/taskd /usr/bin/taskd
    /opt/taskd/bin/pip install {PIP_OPTIONS}"""
INSTALLATIONS = {
    "wheel": f"{WITH_PIP} /mnt/release/taskd_cluster-{VERSION}-py3-none-any.whl",
    "source archive": f"{WITH_PIP} /mnt/release/taskd_cluster-{VERSION}.tar.gz",
    "single file": f"""
        rm /usr/bin/python3*
        install /mnt/release/taskd-{VERSION}-linux-$(uname -m) /usr/bin/taskd
    """,
    "folder": f"""
        rm /usr/bin/python3*
        tar --extract --directory /opt --file /mnt/release/taskd-{VERSION}-linux-$(uname -m).tar.gz
        ln -s /opt/taskd-{VERSION}/taskd /usr/bin/taskd
    """,
}

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory mounted at /mnt on the machines: the release, and the wheels that pip would download for it."""
    directory = tmp_path_factory.mktemp("release") / "shared"
    shutil.copytree(RELEASE, directory / "release")
    (wheel,) = RELEASE.glob("*.whl")
    options = ["--quiet", "--only-binary=:all:", f"--dest={directory}/wheels"]
    options += PIP_PINS
    subprocess.run([sys.executable, "-m", "pip", "download", *options, str(wheel), "pip", "setuptools"], check=True)
    (directory / "wheels" / wheel.name).unlink()
    return directory


@pytest.fixture
def machine(shared: Path) -> Iterator[Machine]:
    root = boot_skip_reason() or debian_root()
    if isinstance(root, str):
        pytest.fail(f"the release cannot be tested here: {root}")
    booted = Machine(root, shared, "taskd-release")
    yield booted
    booted.power_off()


def assert_works(machine: Machine, taskd: str) -> None:
    """Smoke-test an installation. `taskd` is the command prefix that invokes it."""
    assert machine.run(f"{taskd} --version") == f"taskd {VERSION}"
    machine.until(f"{taskd} status | grep 'healthy'")
    assert machine.run(f"{taskd} run -- expr 6 + 36") == "42"


def test_every_artifact_has_a_valid_checksum() -> None:
    checked = subprocess.check_output(["sha256sum", "--check", "--strict", "SHA256SUMS"], cwd=RELEASE, text=True)
    files = sorted(path.name for path in RELEASE.iterdir() if path.name != "SHA256SUMS")
    assert checked.splitlines() == [f"{name}: OK" for name in files]
    assert len(files) == 5


@pytest.mark.parametrize("kind", INSTALLATIONS)
def test_unprivileged_user_can_start_daemon_and_run_task(machine: Machine, kind: str) -> None:
    machine.run(f"set -e\n{INSTALLATIONS[kind]}")
    machine.run("useradd --create-home anna")
    machine.run("systemd-run --uid=anna --working-directory=/home/anna taskd start --role scheduler,worker")
    assert_works(machine, "cd /home/anna && runuser --user anna -- taskd")


def test_debian_package_service_runs_a_task(machine: Machine) -> None:
    machine.run("apt-get install --yes --no-install-recommends /mnt/release/taskd-cluster_*.deb")
    machine.run("rm /usr/bin/python3*")
    machine.run("systemctl enable --now taskd@scheduler taskd@worker")
    assert_works(machine, "taskd")
