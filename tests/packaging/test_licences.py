"""The executable, the Debian package and the installations made by `taskd node add` include their components'
licenses.
"""

import io
import os
import re
import runpy
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from taskd.install.deploy.program import Program

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "dist/taskd-folder"
LICENCES = FOLDER / "_internal/LICENSES.txt"
LGPL = "GNU LESSER GENERAL PUBLIC LICENSE"

needs_executable = pytest.mark.skipif(not FOLDER.exists(), reason="dist/taskd-folder is missing: run make binary")
needs_debian = pytest.mark.skipif(not shutil.which("dpkg-deb"), reason="requires dpkg")


def licence_text(file: str | Path) -> str:
    return runpy.run_path(str(ROOT / "packaging/binary/licences.py"))["licence_text"]([file])


def test_bundled_file_without_known_license_fails_the_build(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match=r"no licence is known for .*libstray\.so"):
        licence_text(tmp_path / "libstray.so")


def test_package_without_license_fails_the_build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    metadata = tmp_path / "bare-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: bare\nVersion: 1.0\n")
    (metadata / "RECORD").write_text("bare.py,,\n")
    (tmp_path / "bare.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SystemExit, match=r"bare 1\.0 has no licence text"):
        licence_text(tmp_path / "bare.py")


@needs_debian
def test_license_of_bundled_debian_file_includes_referenced_common_license_text() -> None:
    text = licence_text("/bin/bash")
    assert "\n- bash " in text
    assert Path("/usr/share/common-licenses/GPL-3").read_text() in text


@needs_executable
def test_directory_build_includes_licenses_of_python_bootloader_and_dependencies() -> None:
    text = LICENCES.read_text()
    for name in ("Python", "pyinstaller", "uv", "zeroconf", "certifi", "tzdata"):
        assert f"\n- {name} " in text
    for phrase in (LGPL, "PYTHON SOFTWARE FOUNDATION LICENSE", "Bootloader Exception", "lit-html"):
        assert phrase in text


@needs_executable
def test_single_file_build_has_same_licenses_as_directory_build() -> None:
    readers = pytest.importorskip("PyInstaller.archive.readers")
    assert readers.CArchiveReader(str(ROOT / "dist/taskd")).extract(LICENCES.name) == LICENCES.read_bytes()


@needs_executable
def test_bundled_zeroconf_is_replaceable_as_lgpl_requires(tmp_path: Path) -> None:
    copy = shutil.copytree(FOLDER, tmp_path / "folder", symlinks=True)
    (copy / "_internal/zeroconf/__init__.py").write_text("import os; os._exit(42)")
    start = [copy / "taskd", "start", "--role=scheduler", f"--state-dir={tmp_path}/state", f"--key-file={tmp_path}/key"]
    assert subprocess.call(start, env={**os.environ, "TASKD_NETWORK_MDNS": "1"}, timeout=60) == 42


@needs_executable
@needs_debian
def test_debian_copyright_file_has_all_licenses(tmp_path: Path) -> None:
    options = ["--program", FOLDER, "--output", tmp_path, "--compression=none"]
    package = subprocess.check_output([sys.executable, ROOT / "packaging/deb.py", *options], text=True).strip()
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path / "root"], check=True)
    assert LICENCES.read_text() in (tmp_path / "root/usr/share/doc/taskd-cluster/copyright").read_text()


def test_installation_archive_has_license_for_every_package() -> None:
    with tarfile.open(fileobj=io.BytesIO(Program().archive())) as archive:
        names = "\n".join(archive.getnames())
    packages = set(re.findall(r"([^/]+)\.dist-info/METADATA", names))
    assert any(package.startswith("zeroconf-") for package in packages)
    assert packages == set(re.findall(r"([^/]+)\.dist-info/.*(?:LICENSE|COPYING)", names))
    assert "taskd/dashboard/ui/lib/LICENSES" in names
