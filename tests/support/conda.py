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
        platform = "linux-64" if architecture == "x86_64" else f"linux-{architecture}"
        options = ["--quiet", "--yes", "--root-prefix", prefix.with_name("mamba"), "--platform", platform]
        command = [
            "micromamba",
            "create",
            *options,
            "--prefix",
            prefix,
            "--channel",
            "conda-forge",
            f"python={version}",
        ]
        subprocess.run(list(map(str, command)), stdout=sys.stderr, timeout=TIMEOUT_S, check=True)
        (prefix / "complete").touch()
    return prefix
