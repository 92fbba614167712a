"""Assembles a bundle (a Python plus wheels) for machines that cannot run this taskd installation as is.

See docs/decisions/0041-deployment-over-ssh.md.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from taskd.install.deploy.machine_facts import PYTHON_VERSION
from taskd.install.deploy.shell import STEP_TIMEOUT_S, MachineFailed
from taskd.util.system.programs import BUNDLED_PYTHON
from taskd.util.system.uv_program import find_uv, uv_variables

ARCHITECTURES = ("x86_64", "aarch64")  # All dependencies have wheels for these.
GLIBC_MIN = "2.28"
SIZE_BYTES = 400 << 20  # An upper estimate, because the disks are checked before a bundle is assembled.
SITE_PACKAGES = f"lib/python{PYTHON_VERSION}/site-packages"
_ERROR_LINES_MAX = 4


def assemble_bundle(directory: Path, architecture: str, pins: Sequence[str]) -> dict[str, Path]:
    """Download a bundle into an empty directory, and return its files and directories by their name in the bundle.

    Args:
        directory: Must exist until the files have been read.
        architecture: One of ARCHITECTURES.
        pins: All packages except taskd, such as "click==8.1.7".

    Raises:
        MachineFailed: uv cannot download the Python or a wheel.
    """
    python = _running_python(architecture) or _download_python(directory / "pythons", architecture)
    packages = directory / "packages"
    platform = f"{architecture}-manylinux_{GLIBC_MIN.replace('.', '_')}"
    options = ["--python", sys.executable, "--python-platform", platform, "--only-binary", ":all:", "--no-deps"]
    _run_uv(
        ["pip", "install", *options, "--link-mode", "copy", "--target", str(packages), *pins],
        f"the packages of taskd for {architecture}",
        "[[index]]",
    )
    installed = {
        f"{SITE_PACKAGES}/{path.name}": path for path in packages.iterdir() if path.name not in ("bin", ".lock")
    }
    return {BUNDLED_PYTHON: python, "bin/uv": packages / "bin/uv", **installed}


def _uv_python_name(architecture: str, version: str) -> str:
    """Return uv's name for a Python build, which is also its directory name."""
    return f"cpython-{version}-linux-{architecture}-gnu"


def _running_python(architecture: str) -> Path | None:
    """Return the running Python's directory if it can go into a bundle for this architecture, else None.

    Only a standalone build can: one that uv downloaded, or one that came in a bundle.
    """
    directory = Path(sys.base_prefix).resolve()
    is_bundled = directory == Path(sys.prefix, BUNDLED_PYTHON).resolve() and architecture == os.uname().machine
    return directory if is_bundled or directory.match(_uv_python_name(architecture, f"{PYTHON_VERSION}.*")) else None


def _download_python(directory: Path, architecture: str) -> Path:
    """Download a standalone Python for `architecture` with uv, and return its directory."""
    _run_uv(
        [
            "python",
            "install",
            "--no-bin",
            "--install-dir",
            str(directory),
            _uv_python_name(architecture, PYTHON_VERSION),
        ],
        f"Python {PYTHON_VERSION} for {architecture}",
        "python-install-mirror",
    )
    return next(directory.glob(_uv_python_name(architecture, f"{PYTHON_VERSION}.*")))


def _run_uv(arguments: Sequence[str], description: str, setting: str) -> None:
    """Run uv to download something. Raises MachineFailed, advising to configure a mirror in uv's `setting`.

    uv runs in /, because it reads settings from all parent directories, where another user could have planted some.
    """
    try:
        process = subprocess.run(
            [find_uv(), "--quiet", *arguments],
            cwd="/",
            env={**uv_variables(), **os.environ},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=STEP_TIMEOUT_S,
            check=False,
        )
        cause = (process.stderr or f"uv exited with code {process.returncode}") if process.returncode else ""
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = str(error)
    if cause:
        text = (
            f"the bundle needs {description}, which uv cannot download on this machine. "
            f"Connect it to the internet, or configure a mirror with `{setting}` in /etc/uv/uv.toml"
        )
        raise MachineFailed("\n".join([text, *cause.strip().splitlines()[:_ERROR_LINES_MAX]]))
