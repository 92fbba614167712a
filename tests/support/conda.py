"""Python installations from conda-forge."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.cache import cache_directory, cache_lock

TIMEOUT_S = 900


def conda_skip_reason() -> str:
    """Return why conda is unavailable, or "" if it is available."""
    return "" if shutil.which("micromamba") else "micromamba is not installed"


def conda_python(version: str, architecture: str = "x86_64") -> Path:
    """Return the prefix of a Python installation, which is cached across runs."""
    prefix = cache_directory() / f"conda-{version}-{architecture}"
    with cache_lock("conda"):
        if (prefix / "complete").exists():
            return prefix
        shutil.rmtree(prefix, ignore_errors=True)
        install_conda_python(version, architecture, prefix, seen_as=prefix)
        (prefix / "complete").touch()
    return prefix


def install_conda_python(version: str, architecture: str, prefix: Path, *, seen_as: Path) -> None:
    """Install Python into `prefix`, for processes that see this directory at `seen_as`."""
    platform = "linux-64" if architecture == "x86_64" else f"linux-{architecture}"
    options = ["--quiet", "--yes", f"--root-prefix={cache_directory() / 'mamba'}", f"--platform={platform}"]
    options += [f"--prefix={prefix}", f"--relocate-prefix={seen_as}", "--channel=conda-forge"]
    command = ["micromamba", "create", *options, f"python={version}"]
    subprocess.run(command, stdout=sys.stderr, timeout=TIMEOUT_S, check=True)
