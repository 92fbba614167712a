"""The executable built by `make binary`, for tests in systemd containers."""

import subprocess
import zlib
from pathlib import Path

from taskd.version import VERSION
from tests.support.machine import boot_skip_reason

ROOT = Path(__file__).parents[2]
PROGRAM = ROOT / "dist" / "taskd-folder"


def package_skip_reason() -> str:
    """Return the reason why the package tests cannot run here, or an empty string."""
    if not (PROGRAM / "taskd").exists():
        return "dist/taskd-folder is missing: make binary"
    sources = (path for path in (ROOT / "taskd").rglob("*") if path.is_file() and path.suffix != ".pyc")
    if (PROGRAM / "taskd").stat().st_mtime < max(path.stat().st_mtime for path in sources):
        return "dist/taskd-folder is older than the code: make binary"
    return boot_skip_reason()


def patch_version(program: Path, newer: str) -> None:
    """Patch an executable's VERSION to another of the same length, because a second build takes a minute."""
    from PyInstaller.archive.readers import CArchiveReader

    modules = CArchiveReader(str(program)).open_embedded_archive("PYZ.pyz")
    _, offset, length = modules.toc["taskd.version"]
    start = modules._start_offset + offset
    content = program.read_bytes()
    code = zlib.decompress(content[start : start + length]).replace(VERSION.encode(), newer.encode())
    changed = zlib.compress(code, 9)
    assert len(changed) <= length
    program.write_bytes(content[:start] + changed + content[start + len(changed) :])


def run_on_host(*command: object) -> str:
    """Run a command in the repository root and return its stdout."""
    completed = subprocess.run([*map(str, command)], cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert completed.returncode == 0, completed.stderr
    return completed.stdout
