"""The bundle for another CPU architecture. No worker can run under qemu-user, which does not support subreapers."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from taskd.install.deploy.machine_facts import PYTHON
from taskd.install.deploy.program import Program
from taskd.version import VERSION
from tests.install.deploy.mirror import fill_mirror
from tests.support.conda import conda_skip_reason

QEMU = shutil.which("qemu-aarch64-static")
LIBRARIES = "/usr/aarch64-linux-gnu"
NEEDS = "needs x86_64 and: apt install qemu-user-static libc6-arm64-cross libstdc++6-arm64-cross"
pytestmark = [
    pytest.mark.skipif(not (QEMU and os.path.isdir(LIBRARIES) and os.uname().machine == "x86_64"), reason=NEEDS),
    pytest.mark.skipif(bool(conda_skip_reason()), reason=conda_skip_reason()),
    pytest.mark.timeout(900),
]


def test_arm64_bundle_starts_and_loads_compiled_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in fill_mirror(tmp_path, "aarch64", tmp_path).items():
        monkeypatch.setenv(name, value)
    bundle = tmp_path / "bundle"
    bundle.mkdir()
    subprocess.run(["tar", "-xzf", "-", "-C", bundle], input=Program().archive("aarch64"), check=True)

    def output(*command: object) -> str:
        variables = {"PYTHONPATH": f"{bundle}/lib/{PYTHON}/site-packages"}
        return subprocess.check_output([str(QEMU), "-L", LIBRARIES, *map(str, command)], env=variables, text=True)

    python = bundle / "python/bin" / PYTHON
    assert output(python, "-P", "-m", "taskd", "--version") == f"taskd {VERSION}\n"
    imports = "import apsw, cryptography.x509, platform, taskd.daemon.main, uvloop; print(platform.machine())"
    assert output(python, "-P", "-c", imports) == "aarch64\n"
    assert "aarch64" in output(bundle / "bin/uv", "--version")
