"""Collects the files of a release in one directory, with their checksums. `make release` calls this, and tests them.

python packaging/release.py --executable dist/taskd --folder dist/taskd-folder --output build/release
"""

import argparse
import hashlib
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from taskd.version import VERSION

HERE = Path(__file__).parent
ROOT = HERE.parent
EXECUTABLE_NAME = f"taskd-{VERSION}-linux-{platform.machine()}"
BUILD_SDIST = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"


def main() -> None:
    parser = argparse.ArgumentParser(description="Collect the files of a release of taskd.")
    parser.add_argument("--executable", type=Path, required=True, help="the executable as one file")
    parser.add_argument("--folder", type=Path, required=True, help="the executable as a directory")
    parser.add_argument("--output", type=Path, required=True, help="a new directory for the files")
    options = parser.parse_args()
    output = options.output.resolve()
    output.mkdir(parents=True)

    source_archive = build_source_archive(output)
    _run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "-w", output, source_archive)
    _run(sys.executable, HERE / "deb.py", "--program", options.folder, "--output", output)
    shutil.copy(options.executable, output / EXECUTABLE_NAME)
    with tarfile.open(output / f"{EXECUTABLE_NAME}.tar.gz", "w:gz", compresslevel=6) as archive:
        archive.add(options.folder, f"taskd-{VERSION}", filter=_owned_by_root)
    write_checksums(output)


def build_source_archive(output: Path) -> Path:
    """Build from a copy of the files that git tracks, so that no leftover in the checkout gets into a release."""
    with tempfile.TemporaryDirectory(prefix="taskd-release-") as checkout:
        for name in _run("git", "ls-files", "-z", directory=ROOT).split("\0")[:-1]:
            target = Path(checkout, name)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target, follow_symlinks=False)
        _run(sys.executable, "-c", BUILD_SDIST, output, directory=Path(checkout))
    return output / f"taskd_cluster-{VERSION}.tar.gz"


def write_checksums(directory: Path) -> None:
    """Write SHA256SUMS, in the format of `sha256sum`."""
    lines = [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in sorted(directory.iterdir())]
    (directory / "SHA256SUMS").write_text("".join(lines))


def _owned_by_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Make root own an archive member. Otherwise, when root unpacks it, it would belong to the builder's UID."""
    member.uid = member.gid = 0
    member.uname = member.gname = "root"
    member.mode = 0o755 if member.mode & 0o100 else 0o644
    return member


def _run(*command: str | Path, directory: Path | None = None) -> str:
    """Return the output of a command, or exit with its error."""
    completed = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if completed.returncode:
        sys.exit(f"release.py: {' '.join(map(str, command))} failed:\n{completed.stdout}{completed.stderr}")
    return completed.stdout


if __name__ == "__main__":
    main()
