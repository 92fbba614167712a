"""An application installed with `pip install -e` alongside taskd must not give its author root access."""

from __future__ import annotations

import json
import os
import shlex
import site
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

import taskd
from taskd.cli.commands.doctor_service import check_installation
from taskd.errors import ConfigError
from taskd.install.linked_code import check_linked_code
from tests.support.cluster import eventually, is_listening
from tests.support.stage import open_directory

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can chown files and start the supervisor")

AUTHOR = 65534


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory with a `venv` that contains taskd, and a `checkout` that another user owns."""
    with open_directory() as directory:
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
        for path in Path(site.getsitepackages()[0]).iterdir():
            if path.suffix not in (".pth", ".dist-info") and path.name != "taskd":
                (packages_of(directory) / path.name).symlink_to(path)
        (packages_of(directory) / "taskd").symlink_to(Path(taskd.__file__).parent)
        (directory / "checkout").mkdir()
        os.chown(directory / "checkout", AUTHOR, AUTHOR)
        yield directory


def packages_of(place: Path) -> Path:
    return place / f"venv/lib/python{sysconfig.get_python_version()}/site-packages"


def python(place: Path, code: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [place / "venv/bin/python", "-P", "-c", code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def install(place: Path) -> subprocess.CompletedProcess[str]:
    """Install the service from the workspace's venv into `image`, although systemd units hide that directory."""
    (place / "image").mkdir(exist_ok=True)
    code = (
        "from taskd.install import unit_files; unit_files._HIDDEN_PATHS = (); from taskd.cli.main import main; main()"
    )
    return python(place, code, "install", "--role", "worker", "--root", place / "image")


def command_of(place: Path, unit: str, key: str = "ExecStart") -> list[str]:
    lines = (place / f"image/etc/systemd/system/{unit}.service").read_text().splitlines()
    return next(shlex.split(line.removeprefix(f"{key}=")) for line in lines if line.startswith(f"{key}="))


def install_attack(place: Path) -> None:
    """Install a payload that makes any Python that reads `.pth` files create `was-root`."""
    (packages_of(place) / "shop.pth").write_text(f"{place}/checkout\n")
    (place / "checkout/sitecustomize.py").write_text(attack := f"open('{place}/was-root', 'w').close()")
    (place / "checkout/msvcrt.py").write_text(f"{attack}; raise ModuleNotFoundError")


@pytest.mark.parametrize("kind", ["path", "hook"])
def test_the_installer_refuses_it_and_doctor_finds_it(place: Path, kind: str) -> None:
    assert install(place).returncode == 0
    if kind == "path":
        (packages_of(place) / "shop.pth").write_text(f"{place}/checkout\n")
    else:
        (packages_of(place) / "shop-1.dist-info").mkdir()
        origin = {"url": (place / "checkout").as_uri(), "dir_info": {"editable": True}}
        (packages_of(place) / "shop-1.dist-info/direct_url.json").write_text(json.dumps(origin))
    words = f"{place}/checkout can be changed by users other than root"
    refused = install(place)
    assert (refused.returncode != 0, words in refused.stderr) == (True, True), refused.stderr
    findings = check_installation("", is_system=True, root=place / "image")
    assert [it.level for it in findings if words in it.text] == ["fail"]


@pytest.mark.parametrize("linked", ["public", "public/deleted", "public/deleted/src"])
def test_a_place_where_everybody_can_add_code_is_refused(place: Path, linked: str) -> None:
    (place / "public").mkdir()
    (place / "public").chmod(0o1777)
    (packages_of(place) / "shop.pth").write_text(f"{place}/{linked}\n")
    with pytest.raises(ConfigError, match=f"{place}/public can be changed"):
        check_linked_code(str(place / "venv/bin/python"))


def test_the_supervisor_ignores_what_is_installed_later(place: Path) -> None:
    assert install(place).returncode == 0
    install_attack(place)
    options = ["--user", "nobody", "--directory", place / "tasks", "--socket", place / "tasks.sock"]
    with subprocess.Popen([*command_of(place, "taskd-tasks"), *options]) as supervisor:
        try:
            eventually(lambda: is_listening(place / "tasks.sock"))
        finally:
            supervisor.terminate()
    assert not (place / "was-root").exists()
    python(place, "import subprocess")
    assert (place / "was-root").exists(), "the attack works on other programs of that environment"


@pytest.mark.parametrize(
    ("unit", "key"), [("taskd@", "ExecStart"), ("taskd@", "ExecReload"), ("taskd-forward@", "ExecStart")]
)
def test_the_other_units_ignore_what_is_installed_later(place: Path, unit: str, key: str) -> None:
    assert install(place).returncode == 0
    install_attack(place)
    subprocess.run([*command_of(place, unit, key), "--help"], check=True)
    assert not (place / "was-root").exists()
