"""Builds the disk of a systemd guest that runs in_service.py on boot."""

import shutil
import subprocess
from pathlib import Path

from taskd.util.system.uv_program import find_uv
from tests.support.gate import IS_WEEKLY
from tests.support.pins import UV_PINS

ROOT = Path(__file__).parents[2]
PYTHON = "/opt/taskd/bin/python3"
PROGRAM = f"#!{PYTHON}\nimport runpy\nrunpy.run_module('taskd', run_name='__main__')\n"
UNIT = """[Unit]
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate

[Service]
Type=simple
WorkingDirectory=/root
Environment=WEEKLY={weekly}
Environment="PYTEST_ADDOPTS=-qs --color=no --durations=8"
ExecStart=/bin/sh -c '{python} -m pytest in_service.py {arguments}; echo "{mark} $$?"; sleep 1'
StandardOutput=tty
"""


def make_disk(directory: Path, debian: Path, mark: str, arguments: str) -> Path:
    """Build an ext4 image with this Debian tree and taskd. The guest prints `mark` and the exit code of its tests."""
    root = directory / "debian"
    _run("cp", "-a", debian, root)
    _run("chroot", root, "python3", "-m", "venv", "--without-pip", "/opt/taskd")
    (packages,) = root.glob("opt/taskd/lib/python*/site-packages")
    version = packages.parent.name.removeprefix("python")
    install = (find_uv(), "pip", "install", "--quiet", "--link-mode=copy", "--python-version", version)
    _run(*install, *UV_PINS, "--target", packages, "-r", ROOT / "pyproject.toml", "pytest")
    shutil.copytree(ROOT / "taskd", packages / "taskd")
    _run("chroot", root, PYTHON, "-m", "compileall", "-q", "/opt/taskd/lib")
    (root / "opt/taskd/bin/taskd").write_text(PROGRAM)
    (root / "opt/taskd/bin/taskd").chmod(0o755)
    (root / "usr/local/bin/taskd").symlink_to("/opt/taskd/bin/taskd")
    shutil.copy(Path(__file__).with_name("in_service.py"), root / "root")
    unit = UNIT.format(python=PYTHON, mark=mark, arguments=arguments, weekly="1" if IS_WEEKLY else "")
    (root / "etc/systemd/system/tests.service").write_text(unit)
    image = directory / "disk.img"
    _run("mkfs.ext4", "-q", "-d", root, image, "8G")
    return image


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=600, stdout=subprocess.DEVNULL)
