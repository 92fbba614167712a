"""micromamba runs on workers, so only a download with the pinned checksum is used."""

import hashlib
import platform
import tarfile
from pathlib import Path

import pytest

from taskd.client.project import micromamba
from taskd.errors import InvalidRequest

INSTALLED = "#!/bin/sh\necho 2.0.0\n"


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Local stand-in for the conda-forge package. A different micromamba is on PATH."""
    (tmp_path / "micromamba").write_text(INSTALLED)
    (tmp_path / "micromamba").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(micromamba, "_URL", (tmp_path / "package").as_uri())
    return tmp_path / "package"


def publish_and_pin(package: Path, content: str, monkeypatch: pytest.MonkeyPatch) -> None:
    program = package.with_name("program")
    program.write_text(content)
    with tarfile.open(package, "w:bz2") as archive:
        archive.add(program, "bin/micromamba")
    sha256 = hashlib.sha256(package.read_bytes()).hexdigest()
    monkeypatch.setitem(micromamba._BY_ARCHITECTURE, platform.machine(), ("linux", sha256))


def test_checksum_mismatch_fails_and_caches_nothing(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    publish_and_pin(package, "genuine", monkeypatch)
    package.write_text("forged")
    with pytest.raises(InvalidRequest, match="wrong checksum"):
        micromamba.find_micromamba()
    assert not package.with_name("cache").exists()


def test_micromamba_is_downloaded_once_per_pinned_checksum(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for content in ("old", "new"):
        publish_and_pin(package, content, monkeypatch)
        assert micromamba.find_micromamba().read_text() == content
    package.unlink()
    assert micromamba.find_micromamba().read_text() == "new"


def test_offline_machine_falls_back_to_installed_micromamba(package: Path) -> None:
    assert micromamba.find_micromamba().read_text() == INSTALLED
