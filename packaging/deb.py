"""Builds the Debian package: the self-contained program directory, units, users, settings, man pages and
completions.

    python packaging/deb.py --program dist/taskd-folder --output dist

The build is reproducible: timestamps come from SOURCE_DATE_EPOCH, if it is set.
"""

import argparse
import gzip
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from taskd.install.unit_files import NEEDRESTART, PROGRAM, service_files, settings_file
from taskd.version import VERSION

HERE = Path(__file__).parent
ROOT = HERE.parent
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/taskd",
    "zsh": "usr/share/zsh/vendor-completions/_taskd",
    "fish": "usr/share/fish/vendor_completions.d/taskd.fish",
}
# Debian's `taskd` package is an unrelated program that also ships /usr/bin/taskd. Declare only `Conflicts`: with
# `Replaces` or `Provides`, apt and dpkg could mistake one for the other.
CONTROL = """\
Package: taskd-cluster
Version: {version}
Architecture: {architecture}
Maintainer: The taskd developers <taskd@localhost>
Section: admin
Priority: optional
Depends: libc6 (>= {glibc}), passwd, systemd (>= 247)
Recommends: iproute2
Conflicts: taskd
Installed-Size: {size_kib}
Description: task service for the machines of a LAN
 taskd runs commands, Python handlers and HTTP calls on the machines of a
 local network. Schedulers and workers find each other, keep every task
 durably, and need no broker and no database server.
"""


def main() -> None:
    parser = argparse.ArgumentParser(description="Build taskd's Debian package.")
    parser.add_argument(
        "--program", type=Path, required=True, help="the directory that contains the `taskd` executable"
    )
    parser.add_argument("--output", type=Path, default=Path("dist"), help="output directory")
    parser.add_argument("--compression", default="xz", choices=["xz", "none"], help="none is faster but larger")
    options = parser.parse_args()
    executable = options.program / "taskd"
    if not os.access(executable, os.X_OK):
        sys.exit(f"deb.py: {executable} not found; run `make binary` first")
    sys.stdout.write(f"{build(options.program, options.output, options.compression)}\n")


def build(program: Path, output: Path, compression: str) -> Path:
    """Build the package from the program directory, and return its path."""
    architecture = _command_output("dpkg", "--print-architecture").strip()
    version = debian_version(VERSION)
    output.mkdir(parents=True, exist_ok=True)
    package = output / f"taskd-cluster_{version}_{architecture}.deb"
    with tempfile.TemporaryDirectory(prefix="taskd-deb-") as build_directory:
        tree = Path(build_directory) / "tree"
        tree.mkdir(mode=0o755)
        _populate_tree(tree, program)
        _write_control_files(tree, version, architecture)
        command = ["dpkg-deb", "--root-owner-group", f"-Z{compression}", "--build", str(tree), str(package)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return package


def debian_version(version: str) -> str:
    """Convert a Python version to Debian's syntax, in which pre-releases sort before the release."""
    return re.sub(r"\.?(dev|a|b|rc)(\d+)", r"~\1\2", version)


def _populate_tree(tree: Path, program: Path) -> None:
    shutil.copytree(program, tree / "usr/lib/taskd/program", symlinks=True)
    link = tree / PROGRAM.lstrip("/")
    link.parent.mkdir(parents=True)
    link.symlink_to("../lib/taskd/current/taskd")  # debian/postinst creates `current`.
    for file in service_files([PROGRAM], is_package=True):
        _write(tree / file.path, file.text)
    # debian/postinst copies the settings. They are not a conffile, because `taskd install` writes them too.
    _write(tree / "usr/share/taskd/taskd.toml", settings_file().text)
    for shell, path in COMPLETIONS.items():
        _write(tree / path, _command_output(str(program / "taskd"), "completion", shell))
    manuals = tree / "usr/share/man/man1"
    subprocess.run([sys.executable, str(HERE / "manpages.py"), str(manuals)], check=True)
    for page in manuals.iterdir():
        _compress(page)
    documents = tree / "usr/share/doc/taskd-cluster"
    licences = (program / "_internal/LICENSES.txt").read_text()
    _write(documents / "copyright", (HERE / "debian/copyright").read_text() + licences)
    _write(documents / "changelog", (ROOT / "CHANGELOG.md").read_text())
    _compress(documents / "changelog")
    for directory, _, names in os.walk(tree):
        os.chmod(directory, 0o755)  # programs and manuals are world-readable
        for name in names:
            path = Path(directory, name)
            if not path.is_symlink():
                path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)


def _write_control_files(tree: Path, version: str, architecture: str) -> None:
    size_kib = sum(-(-path.lstat().st_size // 1024) for path in tree.rglob("*"))
    glibc = platform.libc_ver()[1] or "2.36"  # The glibc that it was linked against is the minimum.
    directory = tree / "DEBIAN"
    fields = {"version": version, "architecture": architecture, "glibc": glibc, "size_kib": size_kib}
    _write(directory / "control", CONTROL.format(**fields))
    _write(directory / "conffiles", f"/{NEEDRESTART}\n")
    for script in ("postinst", "prerm", "postrm"):
        _write(directory / script, (HERE / "debian" / script).read_text())
        (directory / script).chmod(0o755)


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o644)


def _compress(path: Path) -> None:
    """Replace a file with its gzipped version, omitting the timestamp and name for reproducibility."""
    path.with_name(path.name + ".gz").write_bytes(gzip.compress(path.read_bytes(), mtime=0))
    path.unlink()


def _command_output(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


if __name__ == "__main__":
    main()
