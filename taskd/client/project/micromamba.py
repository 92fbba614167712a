"""Obtains micromamba, which is sent with a conda environment and builds it on the worker."""

import contextlib
import hashlib
import http.client
import io
import os
import platform
import re
import shutil
import subprocess
import tarfile
import urllib.request
from pathlib import Path

from taskd.errors import InvalidRequest
from taskd.files.tar import Header
from taskd.files.writing import make_durable, replace_file
from taskd.util.system import paths

_URL = "https://conda.anaconda.org/conda-forge/{}/micromamba-2.9.0-0.tar.bz2"
_BY_ARCHITECTURE = {  # conda's name for the platform, and the SHA-256 of the package
    "x86_64": ("linux-64", "8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd"),
    "aarch64": ("linux-aarch64", "e705ffeed90ce0659eb546e4b1e1028c9eaf0bc9cc854867b19ac5ce0ba5852f"),
}
TIMEOUT_S = 20.0


def find_micromamba() -> Path:
    """Return the path of micromamba in the user's cache, fetching it on first use. Raises InvalidRequest and OSError.

    It comes from conda-forge, and from PATH only if the download fails. A checksum mismatch is an error.
    """
    # The name includes the checksum, so that a new pin also reaches users with an older version in their cache.
    _, sha256 = _BY_ARCHITECTURE.get(platform.machine(), ("", "unpinned"))
    path = Path(paths.cache_directory(), f"micromamba-{platform.machine()}-{sha256[:16]}")
    if not (path.is_file() and path.stat().st_size):
        try:
            content = _download()
        except (OSError, http.client.HTTPException) as error:
            content = _read_from_path(download_error=str(error))
        os.makedirs(path.parent, 0o700, exist_ok=True)
        replace_file(str(path), Header(path.name, 0o700), [content])
        make_durable([str(path)])
    return path


def _download() -> bytes:
    """Download the pinned micromamba release for this CPU, verify its checksum, and return the executable."""
    if platform.machine() not in _BY_ARCHITECTURE:
        raise OSError(f"no micromamba build is available for {platform.machine()}")
    subdir, sha256 = _BY_ARCHITECTURE[platform.machine()]
    url = _URL.format(subdir)
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:  # noqa: S310  # a fixed URL
        package = response.read()
    if hashlib.sha256(package).hexdigest() != sha256:
        raise InvalidRequest(
            f"the micromamba download from {url} has the wrong checksum and was discarded: "
            "check whether a proxy or captive portal is intercepting downloads, then try again"
        )
    with tarfile.open(fileobj=io.BytesIO(package)) as archive:
        program = archive.extractfile("bin/micromamba")
        assert program is not None
        return program.read()


def _read_from_path(download_error: str) -> bytes:
    """Read the micromamba binary in PATH, as a fallback. Raises InvalidRequest unless it is version 2 or later."""
    if program := shutil.which("micromamba"):
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            if re.match(rb"[2-9]\.", subprocess.check_output([program, "--version"], timeout=TIMEOUT_S)):
                return Path(program).read_bytes()
    raise InvalidRequest(
        f"workers build a conda environment with micromamba, which cannot be downloaded ({download_error}): "
        "put it into your PATH once, for example with `conda install 'micromamba>=2'`"
    )
