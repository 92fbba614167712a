"""An application installed with `pip install -e` alongside taskd must not give its author root access."""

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
from tests.support.runner_harness import traversable_directory

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can chown files and start the supervisor")

AUTHOR = 65534


@pytest.fixture
def workspace() -> Iterator[Path]:
    """A directory with a `venv` that contains taskd, and a `checkout` that another user owns."""
    with traversable_directory() as directory:
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
        for path in Path(site.getsitepackages()[0]).iterdir():
            if path.suffix not in (".pth", ".dist-info") and path.name != "taskd":
                (site_packages(directory) / path.name).symlink_to(path)
        (site_packages(directory) / "taskd").symlink_to(Path(taskd.__file__).parent)
        (directory / "checkout").mkdir()
        os.chown(directory / "checkout", AUTHOR, AUTHOR)
        yield directory


def site_packages(workspace: Path) -> Path:
    return workspace / f"venv/lib/python{sysconfig.get_python_version()}/site-packages"


def python(workspace: Path, code: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [workspace / "venv/bin/python", "-P", "-c", code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def install(workspace: Path) -> subprocess.CompletedProcess[str]:
    """Install the service from the workspace's venv into `image`, although systemd units hide that directory."""
    (workspace / "image").mkdir(exist_ok=True)
    code = (
        "from taskd.install import unit_files; unit_files._HIDDEN_PATHS = (); from taskd.cli.main import main; main()"
    )
    return python(workspace, code, "install", "--role", "worker", "--root", workspace / "image")


def unit_command(workspace: Path, unit: str, key: str = "ExecStart") -> list[str]:
    lines = (workspace / f"image/etc/systemd/system/{unit}.service").read_text().splitlines()
    return next(shlex.split(line.removeprefix(f"{key}=")) for line in lines if line.startswith(f"{key}="))


def install_attack(workspace: Path) -> None:
    """Install a payload that makes any Python that reads `.pth` files create `was-root`."""
    (site_packages(workspace) / "shop.pth").write_text(f"{workspace}/checkout\n")
    (workspace / "checkout/sitecustomize.py").write_text(attack := f"open('{workspace}/was-root', 'w').close()")
    (workspace / "checkout/msvcrt.py").write_text(f"{attack}; raise ModuleNotFoundError")


@pytest.mark.parametrize("kind", ["path", "hook"])
def test_install_and_doctor_both_flag_editable_package_writable_by_non_root_user(workspace: Path, kind: str) -> None:
    assert install(workspace).returncode == 0
    if kind == "path":
        (site_packages(workspace) / "shop.pth").write_text(f"{workspace}/checkout\n")
    else:
        (site_packages(workspace) / "shop-1.dist-info").mkdir()
        origin = {"url": (workspace / "checkout").as_uri(), "dir_info": {"editable": True}}
        (site_packages(workspace) / "shop-1.dist-info/direct_url.json").write_text(json.dumps(origin))
    message = f"{workspace}/checkout can be changed by users other than root"
    result = install(workspace)
    assert (result.returncode != 0, message in result.stderr) == (True, True), result.stderr
    findings = check_installation("", is_system=True, root=workspace / "image")
    assert [it.level for it in findings if message in it.text] == ["fail"]


@pytest.mark.parametrize("linked", ["public", "public/deleted", "public/deleted/src"])
def test_pth_file_pointing_into_world_writable_directory_is_rejected(workspace: Path, linked: str) -> None:
    (workspace / "public").mkdir()
    (workspace / "public").chmod(0o1777)
    (site_packages(workspace) / "shop.pth").write_text(f"{workspace}/{linked}\n")
    with pytest.raises(ConfigError, match=f"{workspace}/public can be changed"):
        check_linked_code(str(workspace / "venv/bin/python"))


def test_supervisor_ignores_pth_files_installed_later(workspace: Path) -> None:
    assert install(workspace).returncode == 0
    install_attack(workspace)
    options = ["--user", "nobody", "--directory", workspace / "tasks", "--socket", workspace / "tasks.sock"]
    with subprocess.Popen([*unit_command(workspace, "taskd-tasks"), *options]) as supervisor:
        try:
            eventually(lambda: is_listening(workspace / "tasks.sock"))
        finally:
            supervisor.terminate()
    assert not (workspace / "was-root").exists()
    python(workspace, "import subprocess")
    assert (workspace / "was-root").exists(), "the attack works on other programs of that environment"


@pytest.mark.parametrize(
    ("unit", "key"), [("taskd@", "ExecStart"), ("taskd@", "ExecReload"), ("taskd-forward@", "ExecStart")]
)
def test_daemon_and_forwarder_systemd_units_ignore_pth_files_installed_later(
    workspace: Path, unit: str, key: str
) -> None:
    assert install(workspace).returncode == 0
    install_attack(workspace)
    subprocess.run([*unit_command(workspace, unit, key), "--help"], check=True)
    assert not (workspace / "was-root").exists()
