"""The wheel and the sdist are complete, and the installed package runs."""

import os
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from pathlib import Path

import pytest

from taskd.version import VERSION
from tests.support.cluster import LOOPBACK, Daemon

ROOT = Path(__file__).parents[2]
DATA_SUFFIXES = {".sql", ".typed", ".service", ".conf", ".toml", ".socket", ".timer", ".html", ".js", ".css", ".svg"}


def run(*command: object) -> None:
    result = subprocess.run([*map(str, command)], capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The wheel and the sdist it was built from. Like a release, they are built from the files that git lists."""
    directory = tmp_path_factory.mktemp("built")
    source = directory / "source"
    git_files = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.split("\n")
    for name in filter(None, git_files):
        if not (ROOT / name).exists() and not (ROOT / name).is_symlink():
            continue  # Deleted in the working tree, but not yet committed.
        target = source / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_symlink():
            target.symlink_to(os.readlink(ROOT / name))
        else:
            target.write_bytes((ROOT / name).read_bytes())
    code = "import sys; from setuptools import build_meta as b; print(b.build_sdist(sys.argv[1]))"
    subprocess.run([sys.executable, "-c", code, str(directory)], cwd=source, capture_output=True, check=True)
    sdist = next(directory.glob("*.tar.gz"))
    with tarfile.open(sdist) as archive:
        archive.extractall(directory / "unpacked")
    unpacked = next((directory / "unpacked").iterdir())
    code = code.replace("build_sdist", "build_wheel")
    subprocess.run([sys.executable, "-c", code, str(directory)], cwd=unpacked, capture_output=True, check=True)
    return next(directory.glob("*.whl")), sdist


def package_files() -> set[str]:
    """Return the paths of all code and data files in the package."""
    paths = (path for path in (ROOT / "taskd").rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    suffixes = DATA_SUFFIXES | {".py"}
    return {str(path.relative_to(ROOT)) for path in paths if path.suffix in suffixes or "ui" in path.parts}


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="requires a git checkout")
def test_distributions_are_complete_and_installed_wheel_runs(built: tuple[Path, Path], tmp_path: Path) -> None:
    wheel, sdist = built
    assert wheel.name == f"taskd_cluster-{VERSION}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as archive:
        assert package_files() - set(archive.namelist()) == set()
        assert b"Redistribution and use" in archive.read("taskd/dashboard/ui/lib/LICENSES")
        assert f"taskd_cluster-{VERSION}.dist-info/licenses/LICENSE" in archive.namelist()
        assert not any(archive.getinfo(name).file_size == 0 for name in package_files() if name.endswith(".toml"))
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert package_files() | {"LICENSE", "README.md", "pyproject.toml"} <= names

    # Dependencies come from this interpreter; taskd itself comes only from the wheel.
    venv = tmp_path / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", venv)
    packages = Path(sysconfig.get_path("purelib", vars={"base": str(venv), "platbase": str(venv)}))
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(packages)
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    python = venv / "bin" / "python"
    import_result = subprocess.run(
        [python, "-P", "-c", "import taskd; print(taskd.__file__)"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )
    assert import_result.stdout.startswith(str(packages))

    node = Daemon(tmp_path / "node", tmp_path / "key", "scheduler,worker", env={**LOOPBACK, "TASKD_NETWORK_MDNS": "0"})
    node.is_forked = False
    node._command = [str(python), "-P", "-m", "taskd", *node._command[3:]]
    node.start()
    try:
        view = node.ok("GET", "/v1/cluster")
        assert view["version"] == VERSION
        results = node.wait(node.submit({"type": "command", "argv": ["true"]}))
        assert [result["state"] for result in results.values()] == ["succeeded"]
    finally:
        assert node.stop() == 0
