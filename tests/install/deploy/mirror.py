"""A local mirror that replaces the internet for the first machine: wheels, and Python builds in uv's download format.

uv's Python builds are on GitHub, which the tests cannot reach. Those from conda-forge are relocatable too.
"""

import json
import subprocess
import sys
import tarfile
from pathlib import Path

from taskd.install.deploy.machine_facts import PYTHON_VERSION
from taskd.install.deploy.program import pinned_dependencies
from tests.support.conda import TIMEOUT_S, conda_python
from tests.support.pins import PIP_PINS

RELEASES = "https://github.com/astral-sh/python-build-standalone/releases/download"


def fill_mirror(directory: Path, architecture: str, seen_as: Path) -> dict[str, str]:
    """Populate the mirror and return the environment variables that point uv at it, where it is mounted at
    `seen_as`.
    """
    download_wheels(directory / "wheels", architecture)
    with tarfile.open(directory / "python.tar.gz", "w:gz", compresslevel=1) as archive:
        archive.add(conda_python(PYTHON_VERSION, architecture), "python", filter=_filter_like_uv_download)
    major, minor = map(int, PYTHON_VERSION.split("."))
    download = {"name": "cpython", "arch": {"family": architecture, "variant": None}, "os": "linux", "libc": "gnu"}
    download |= {"major": major, "minor": minor, "patch": 0, "url": f"{RELEASES}/python.tar.gz"}
    (directory / "downloads.json").write_text(json.dumps({"stand-in": download}))
    (directory / "uv.toml").write_text(f"no-index = true\nfind-links = ['{seen_as}/wheels']\n")
    return {
        "UV_CONFIG_FILE": f"{seen_as}/uv.toml",
        "UV_PYTHON_DOWNLOADS_JSON_URL": f"{seen_as}/downloads.json",
        "UV_PYTHON_INSTALL_MIRROR": seen_as.as_uri(),
    }


def download_wheels(directory: Path, architecture: str, *others: str) -> None:
    """Download the wheels needed to build and run taskd, and those of `others`."""
    tags = ["manylinux_2_28", "manylinux_2_27", "manylinux_2_26", "manylinux_2_24", "manylinux2014", "manylinux1"]
    platforms = [f"--platform={tag}_{architecture}" for tag in tags]
    options = ["--quiet", "--quiet", "--only-binary=:all:", "--no-deps", f"--dest={directory}", *platforms]
    options += PIP_PINS
    requirements = ["setuptools", *pinned_dependencies(), *others]
    subprocess.run([sys.executable, "-m", "pip", "download", *options, *requirements], timeout=TIMEOUT_S, check=True)


def _filter_like_uv_download(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if member.name.rpartition("/")[2] in ("__pycache__", "conda-meta", "share") else member
