"""A fake cgroup tree made of regular files, and a supervisor that uses it."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from taskd.worker.supervisor import main as supervisor
from taskd.worker.supervisor.cgroups import CONTROLLERS, CgroupTree, set_up_delegated_tree

ROOT_VARIABLE = "FAKE_CGROUP_ROOT"
FILES = {
    "cgroup.type": "domain\n",
    "cgroup.procs": "",
    "cgroup.controllers": "cpuset cpu io memory pids\n",
    "cgroup.subtree_control": "",
    "cgroup.events": "populated 0\nfrozen 0\n",
    "cgroup.kill": "",
    "cpu.stat": "usage_usec 2500000\nuser_usec 2000000\n",
    "cpu.max": "max 100000\n",
    "cpu.weight": "",
    "memory.events": "low 0\noom 0\noom_kill 0\n",
    "memory.max": "",
    "memory.oom.group": "",
    "memory.swap.max": "",
    "pids.max": "",
}


class FakeCgroupFs:
    """Emulates cgroupfs: creates a cgroup's files on mkdir, and moves them to `removed` on rmdir."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.membership = root.parent / "membership"
        self.removed = root.parent / "removed"
        self._mkdir, self._rmdir = os.mkdir, os.rmdir

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Route this process's `os.mkdir` and `os.rmdir` through the fake during the block."""
        os.mkdir, os.rmdir = self.mkdir, self.rmdir  # type: ignore[assignment]
        try:
            yield
        finally:
            os.mkdir, os.rmdir = self._mkdir, self._rmdir

    def mkdir(self, path: str | Path, mode: int = 0o777) -> None:
        self._mkdir(path, mode)
        if Path(path).is_relative_to(self.root):
            for name, text in FILES.items():
                Path(path, name).write_text(text)

    def rmdir(self, path: str | Path, *, dir_fd: int | None = None) -> None:
        if Path(path).is_relative_to(self.root):
            shutil.move(path, self.removed / Path(path).name)
        else:
            self._rmdir(path, dir_fd=dir_fd)

    def read_removed(self, name: str, file: str) -> str:
        """Return the final content of a removed cgroup's file."""
        return (self.removed / name / file).read_text().strip()

    def create_group(self, path: str) -> Path:
        """Create a cgroup that contains this process, and return its path."""
        os.makedirs(self.root / path, exist_ok=True)
        (self.root / path / "cgroup.procs").write_text(f"{os.getpid()}\n")
        self.membership.write_text(f"12:pids:/x\n0::/{path}\n")
        return self.root / path

    def delegated(self) -> CgroupTree | str:
        return set_up_delegated_tree(self.root, self.membership)


def main(arguments: list[str]) -> None:
    """Run the supervisor against the fake cgroup tree at the path in ROOT_VARIABLE."""
    cgroup_fs = FakeCgroupFs(Path(os.environ[ROOT_VARIABLE]))
    vars(supervisor)["set_up_delegated_tree"] = lambda: CgroupTree(cgroup_fs.root, frozenset(CONTROLLERS))
    with cgroup_fs.installed():
        supervisor.main(arguments)
