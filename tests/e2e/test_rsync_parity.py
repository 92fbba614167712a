"""Tests with generated trees and programs that sent files match rsync, and that `resume` acts like one directory.

The differences that these tests allow are listed in docs/how-to/send-and-fetch-files.md.
"""

import contextlib
import json
import os
import random
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd.client import Client
from taskd.client.files import archives, parts
from tests.e2e.programs import describe_tree
from tests.e2e.programs.describe_tree import describe
from tests.support.cluster import Cluster

NAMES = [
    "a",
    "a.b",
    "a b",
    "b",
    "-rf",
    "*",
    "é",
    "e\u0301",
    "caf\udce9",
    "new\nline",
    "back\\slash",
    ".hidden",
    "x" * 200,
]
DESCRIBE = [sys.executable, "-IS", describe_tree.__file__]
Tree = dict[str, list[Any]]


@pytest.fixture
def client(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client that splits even tiny directories into parts and caches each part's digest immediately."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(parts, "UNSPLIT_BYTES_MAX", 0)
    monkeypatch.setattr(parts, "LARGE_BYTES", 8000)
    monkeypatch.setattr(archives, "LARGE_BYTES", 0)
    monkeypatch.setattr(archives, "RACY_NS", 20_000_000)
    with Client(shared.head.socket) as opened:
        yield opened


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def edit(rng: random.Random, root: Path) -> None:
    """Make one random change under `root`."""
    paths = [Path(parent, name) for parent, *inner in sorted(os.walk(root)) for name in sorted([*inner[0], *inner[1]])]
    real = [path for path in paths if not path.is_symlink()]
    files = [path for path in real if path.is_file()]
    new = rng.choice([root, *(path for path in real if path.is_dir())]) / rng.choice(NAMES)
    kind = rng.choice(["file"] * 5 + ["directory", "directory", "link", "mode", "same size", "rename", "remove"])
    if kind in ("file", "directory", "link"):
        new = rng.choice(files) if files and rng.random() < 0.2 else new
        remove(new)
    if kind == "file":
        new.write_bytes(rng.randbytes(rng.choice([0, 1, 512, 9000, 300_000])))
    elif kind == "directory":
        new.mkdir()
    elif kind == "link":
        new.symlink_to(os.path.relpath(rng.choice([root / "absent", *real]), new.parent))
    elif kind == "mode" and real:
        path = rng.choice(real)
        path.chmod(rng.choice([0o700, 0o777, 0o750] if path.is_dir() else [0o400, 0o666, 0o755, 0o640]))
    elif kind == "same size" and files:
        path = rng.choice(files)
        status = path.stat()
        with contextlib.suppress(PermissionError):
            path.write_bytes(rng.randbytes(status.st_size))
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    elif kind == "rename" and files and not new.is_dir():
        rng.choice(files).rename(new)
    elif kind == "remove" and paths:
        remove(rng.choice(paths))


def without_directory_mtimes(tree: Tree) -> Tree:
    return {name: [mode, 0 if mode[0] == "d" else time, content] for name, (mode, time, content) in tree.items()}


def without_write_bits(tree: Tree) -> Tree:
    return {name: [mode if mode[0] == "l" else mode.replace("w", "-"), *rest] for name, (mode, *rest) in tree.items()}


@pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed")
@pytest.mark.parametrize("seed", range(8))
def test_random_input_directory_arrives_identical_to_rsync_copy(client: Client, seed: int) -> None:
    rng = random.Random(seed)
    root = Path("set")
    root.mkdir()
    for edits in (60, 1, 1, 3, 10, 1):
        for _ in range(edits):
            edit(rng, root)
        subprocess.run(["rsync", "-a", "--delete", "--checksum", "--modify-window=-1", "set/", "copy"], check=True)
        expected = without_directory_mtimes(describe("copy"))
        for option, expected_tree in (("send", expected), ("data", without_write_bits(expected))):
            task = client.submit_command([*DESCRIBE, "set/"], **{option: ["set"]})
            task.result(timeout=60)
            assert without_directory_mtimes(json.loads(task.output())) == expected_tree


def random_step(rng: random.Random) -> str:
    """Return a random shell line that operates on `ck`. It may fail."""
    one, other = ("/".join(rng.choices(["a", "b", "c d", ".e"], k=rng.choice([1, 1, 2, 3]))) for _ in range(2))
    path = shlex.quote(f"ck/{one}")
    second = shlex.quote(f"ck/{other}")
    target = shlex.quote("../" * one.count("/") + other)
    parent = shlex.quote(os.path.dirname(f"ck/{one}"))
    in_real_directory = f'test "$(cd {parent} && pwd -P)" = "$(pwd -P)"/{parent}'
    return rng.choice(
        [
            f"echo {rng.random()} > {path}",
            f"echo {rng.random()} >> {path}",
            f"seq {rng.randrange(9000)} > {path}",
            f"mkdir -p {path}",
            f"mkdir -p {path}",
            f"rm -rf {path}",
            f"rm -rf {path}; mkdir {path}",
            f"test -L {second} || find {second} -type l | grep -q . || mv -T {second} {path}",
            f"{in_real_directory} && ln -sfT {target} {path}",
            f"{in_real_directory} && rm -rf {path} && ln -s {target} {path}",
            f"chmod {rng.choice(['700', '777', '555', '750'])} {path}",
            f"touch -c -h -d @{rng.randrange(10**9)}.5 {path}",
            "rm -rf ck" if rng.random() < 0.2 else "mkdir ck",
        ]
    )


@pytest.mark.parametrize("seed", range(25))
def test_resumed_attempts_match_repeated_runs_in_one_directory(client: Client, seed: int) -> None:
    rng = random.Random(seed)
    os.mkdir("ck")
    subprocess.run(["sh", "-c", "\n".join(random_step(rng) for _ in range(25))], capture_output=True, check=False)
    os.makedirs("ck", exist_ok=True)
    subprocess.run(["chmod", "-R", "u+w", "ck"], check=True)
    log_tree = f'{shlex.join(DESCRIBE)} ck >> "$LOG"'
    runs = ("\n".join([f"{number})", *(random_step(rng) for _ in range(15)), ";;"]) for number in (1, 2, 3))
    program = "\n".join([log_tree, "case $TASKD_ATTEMPT in", *runs, "esac", log_tree, "test $TASKD_ATTEMPT = 3"])

    options = {"send": ["ck"], "fetch": ["ck/"], "resume": True, "retries": 2, "backoff": 0.01}
    client.submit_command(program, env={"LOG": os.path.abspath("by-taskd")}, **options).result(timeout=60)
    for number in "123":
        variables = {**os.environ, "LOG": "by-hand", "TASKD_ATTEMPT": number}
        subprocess.run(["sh", "-c", program], env=variables, capture_output=True, check=False)

    taskd_trees, local_trees = (
        list(map(json.loads, Path(log).read_text().splitlines())) for log in ("by-taskd", "by-hand")
    )
    assert (taskd_trees[2], taskd_trees[4]) == (taskd_trees[1], taskd_trees[3]), (
        "an attempt must start from the previous one's final state"
    )
    for ours, theirs in zip(taskd_trees, local_trees, strict=True):
        assert {name: it[::2] for name, it in ours.items()} == {name: it[::2] for name, it in theirs.items()}
