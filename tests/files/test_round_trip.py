"""What the next attempt finds of a checkpoint, also of one that a hostile worker has made."""

from __future__ import annotations

import io
import os
import stat
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from taskd.core.tasks.spec import ProjectSpec
from taskd.files import tar
from taskd.files.results import NOTES, PARENT, pack_results
from taskd.files.staging import FileTransfer, Staging
from taskd.files.tar import Header
from tests.integration.programs.describe_tree import describe
from tests.support.packing import write_paths


class Attempts:
    """The attempts of one task, which has sent what the line `sent` makes."""

    def __init__(self, directory: Path, sent: str, fetch: Sequence[str], start: str = "") -> None:
        self.checkpoint = tar.END
        self.root = self._home = directory / "sent"
        self.root.mkdir()
        self.send(sent)
        self._transfer = FileTransfer("", "", tuple(fetch), project=ProjectSpec(start), resume=True)

    def send(self, line: str) -> None:
        """Change the user's files, and send them to the next attempts."""
        subprocess.run(["sh", "-ec", line], cwd=self._home, check=True)
        self._sent = io.BytesIO()
        write_paths((f"{self._home}/.",), self._sent)

    def run(self, line: str) -> str:
        """Run the next attempt, and return its output."""
        self.root = Path(tempfile.mkdtemp(dir=self.root.parent))
        staging = Staging(self._transfer, str(self.root), {}, lambda size: None)
        with tempfile.TemporaryFile(buffering=0) as sent, tempfile.TemporaryFile(buffering=0) as checkpoint:
            os.pwrite(sent.fileno(), self._sent.getvalue(), 0)
            os.pwrite(checkpoint.fileno(), self.checkpoint, 0)
            staging.unpack([sent.fileno()])
            staging.restore(checkpoint.fileno())
        output = subprocess.check_output(["sh", "-ec", line], cwd=self.root / self._transfer.directory, text=True)
        if members := staging.find_results(print, status=0):
            pack_results(members, file := io.BytesIO(), print)
            self.checkpoint = file.getvalue()
        return " ".join(output.split())


@pytest.mark.parametrize(
    ("sent", "fetch", "first", "second", "output"),
    [
        (
            "",
            "ck/",
            "mkdir -p ck/1; echo a > ck/1/x; ln -s $PWD/ck/1 ck/last",
            "readlink ck/last; cat ck/last/x",
            "1 a",
        ),
        ("", "ck/*/x", "mkdir -p ck/1; echo a > ck/1/x; ln -s 1 ck/last", "readlink ck/last", "1"),
        ("", "best", "echo a > unfetched; ln -s unfetched best", "stat -c %F best; cat best", "regular file a"),
        ("echo a > base", "best", "ln -s base best", "readlink best", "base"),
        ("", "out", "ln -s /etc/passwd out", "stat -c %F out", "regular file"),
        ("mkdir real; ln -s real out", "out/", "echo a > out/x", "readlink out; cat real/x", "real a"),
        ("mkdir real; ln -s real out", "out/", "rm out; mkdir out; touch out/x", "ls real out", "out: x real:"),
        ("touch a.pt b.pt main", "*.pt", "rm a.pt main", "ls", "b.pt main"),
        ("mkdir -p ck/1; touch ck/1/x", "ck/*/x", "rm -r ck/1; mkdir ck/2; touch ck/2/x", "ls ck", "2"),
        ("mkdir last; touch last/x", "*/x", "rm -r last; mkdir 2; touch 2/x; ln -s 2 last", "readlink last", "2"),
        ("", "*/x", "mkdir 2; touch 2/x; ln -s 2 last; ln -s last current", "readlink current", "last"),
        ("mkdir -p ck/a; touch ck/a/x", "ck", "rm -r ck/a; echo b > ck/a", "cat ck/a", "b"),
    ],
)
def test_links_and_removed_files(tmp_path: Path, sent: str, fetch: str, first: str, second: str, output: str) -> None:
    attempts = Attempts(tmp_path, sent, [fetch])
    attempts.run(first)
    assert [attempts.run(second), attempts.run(second)] == [output, output]


@pytest.mark.parametrize(
    ("fetch", "edit", "line", "output"),
    [
        ("ck/", "mkdir -p ck/last; echo old > ck/last/x", "readlink ck/last; cat ck/last/x", "1 new"),
        ("ck/*/x", "mkdir -p ck/last; echo old > ck/last/x", "cat ck/last/x", "new"),
        ("ck/", "rm base", "cat ck/base", "sent"),
        (".", "touch lib/added", "ls lib", "added"),
    ],
)
def test_a_retry_sends_other_files(tmp_path: Path, fetch: str, edit: str, line: str, output: str) -> None:
    attempts = Attempts(tmp_path, "echo sent > base; mkdir lib; touch lib/old", [fetch])
    attempts.run("mkdir -p ck/1; echo new > ck/1/x; ln -s 1 ck/last; ln -s ../base ck/base; rm -r lib")
    attempts.send(edit)
    assert attempts.run(line) == output


@pytest.mark.parametrize(
    "inner", [Header("x.pt/__init__.py", stat.S_IFREG), Header(f"{NOTES}/d/__init__.py", stat.S_IFLNK)]
)
def test_a_hostile_checkpoint_cannot_add_a_package(tmp_path: Path, inner: Header) -> None:
    attempts = Attempts(tmp_path, "", ["**/*.pt", "d/*"])
    inner.target = "../a.pt" if inner.is_link else ""
    link = Header(f"{NOTES}/random", stat.S_IFLNK, target="d" if inner.is_link else "x.pt")
    attempts.checkpoint = b"".join(map(tar.encode, (Header("a.pt", stat.S_IFREG), link, inner))) + tar.END
    assert "random" not in attempts.run("ls")


def test_a_checkpoint_that_was_removed_stays_removed(tmp_path: Path) -> None:
    attempts = Attempts(tmp_path, "", ["ck"])
    attempts.run("touch ck")
    assert [attempts.run("ls; rm ck"), attempts.run("ls")] == ["ck", ""]


def test_a_checkpoint_may_be_anywhere_in_a_project(tmp_path: Path) -> None:
    attempts = Attempts(tmp_path, "mkdir -p 'a/[b]' ck; touch ck/old", ["../../ck", "x"], start="a/[b]")
    attempts.run("echo 1 > x; cd ../../ck; rm old; echo 2 > x; ln -s x last")
    assert attempts.run("cat x ../../ck/last; ls -F ../../ck") == "1 2 last@ x"


@pytest.mark.parametrize("fetch", ["ck/", "**/*.pt"])
@pytest.mark.parametrize(
    "member",
    [
        Header("main.sh", stat.S_IFREG | 0o755),
        Header(f"{PARENT}/ck/a.pt", stat.S_IFREG | 0o644),
        Header("ck/a.pt", stat.S_IFLNK, target="../main.sh"),
        Header(f"{NOTES}/main.sh", stat.S_IFREG),
        Header(f"{NOTES}/lib", stat.S_IFREG),
        Header(f"{NOTES}/main.sh", stat.S_IFDIR),
        Header(f"{NOTES}/main.sh", stat.S_IFLNK, target="lib"),
        Header(f"{NOTES}/json.py", stat.S_IFLNK, target="lib/code"),
        Header(f"{NOTES}/ck/a.pt", stat.S_IFLNK, target="/etc"),
        Header(f"{NOTES}/ck/a.pt", stat.S_IFLNK, target="../.."),
        Header(f"{NOTES}/ck/top/a.pt", stat.S_IFLNK, target="../.."),
    ],
)
def test_a_hostile_checkpoint_changes_nothing_else(tmp_path: Path, fetch: str, member: Header) -> None:
    attempts = Attempts(tmp_path, "mkdir lib ck; echo 1 > main.sh; touch lib/code; ln -s .. ck/top", [fetch])
    before = {name: it[::2] for name, it in describe(attempts.root).items()}
    attempts.checkpoint = tar.encode(member) + tar.END
    attempts.run("true")
    assert {name: it[::2] for name, it in describe(attempts.root).items()} == before
    assert len(os.listdir(tmp_path)) == 2
