"""Generated programs save in many ways, in simulated time. No quiet moment may show half a checkpoint."""

from __future__ import annotations

import io
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from taskd.files.activity import EARLY_LOG_AFTER_S, QUIET_S, FileActivity
from taskd.files.archive import Member
from taskd.files.results import ResultSearch, SentTree
from taskd.files.snapshot import FileChanged, FileSnapshot
from taskd.supervisor.process_tree import files_open_for_writing
from tests.support.savers import Saver, whole_step

LOOK_S = 0.25


class Observer:
    def __init__(self, directory: Path) -> None:
        self.now = 0.0
        self._directory = directory
        self._next_look = LOOK_S
        self.activity = FileActivity(self.search(), self.now)

    def search(self) -> dict[str, Member]:
        search = ResultSearch(str(self._directory), "", ["."], SentTree({}, {}), bool)
        search.run()
        return search.changed

    def looks(self, seconds: float) -> Iterator[bool]:
        """Let time pass, and yield for each look whether it was quiet."""
        self.now += seconds
        while self._next_look <= self.now:
            names = {os.path.basename(member.path) for member in self.activity.may_be_open()}
            self.activity.look(self.search(), files_open_for_writing([os.getpid()], names), self._next_look)
            self._next_look += LOOK_S
            yield not self.activity.why_not_quiet()

    def is_quiet_after(self, seconds: float) -> bool:
        return list(self.looks(seconds))[-1]

    def logs(self) -> list[str]:
        return [name for name, file in self.activity.files.items() if file.is_log]


@pytest.mark.parametrize("seed", range(200))
@pytest.mark.sampled
def test_each_quiet_moment_has_a_whole_checkpoint_and_such_moments_come(tmp_path: Path, seed: int) -> None:
    saver = Saver.drawn(Random(seed))
    observer = Observer(tmp_path)
    seen = set()
    for pause_s in saver.run(tmp_path, steps=5):
        if any(list(observer.looks(pause_s))):
            seen.add(whole_step(saver, tmp_path))
    assert {2, 3, 4, 5} <= seen, saver
    assert observer.logs() == (["losses"] if saver.log else [])


@pytest.mark.parametrize("size", [10, 1 << 20])
def test_a_file_that_is_written_again_with_a_greater_size_is_no_log(tmp_path: Path, size: int) -> None:
    for name in ("appended", "rewritten"):
        (tmp_path / name).write_bytes(bytes(size))
    observer = Observer(tmp_path)
    (tmp_path / "rewritten").write_bytes(bytes(size - 1) + b"new")
    with (tmp_path / "appended").open("ab") as file:
        file.write(b"more")
    assert not observer.is_quiet_after(1)
    assert observer.logs() == ["appended"]


def test_a_save_that_stalls_is_not_taken_for_a_log_as_soon_as_an_early_file_is(tmp_path: Path) -> None:
    observer = Observer(tmp_path)
    with (tmp_path / "errors").open("w"):
        assert observer.is_quiet_after(EARLY_LOG_AFTER_S + QUIET_S + 1)
        observer.activity.first_copy_at = observer.now
        with (tmp_path / "model").open("wb", buffering=0) as file:
            file.write(b"half")
            assert not any(observer.looks(60))
            assert observer.activity.why_not_quiet() == "model was open for writing"


def test_a_new_log_after_each_save_is_known_by_its_name(tmp_path: Path) -> None:
    observer = Observer(tmp_path)
    observer.activity.first_copy_at = 0.0
    with (tmp_path / "epoch-2.log").open("w"):
        assert observer.is_quiet_after(QUIET_S + 1)


def test_a_file_that_was_created_empty_long_before_its_save_is_no_log(tmp_path: Path) -> None:
    (tmp_path / "model").touch()
    observer = Observer(tmp_path)
    with (tmp_path / "model").open("wb", buffering=0) as file:
        file.write(b"half")
        assert not any(observer.looks(5))


def test_a_mapped_file_is_never_quiet(tmp_path: Path) -> None:
    observer = Observer(tmp_path)
    (tmp_path / "array").write_bytes(bytes(10))
    with (tmp_path / "array").open("r+b") as file, mmap.mmap(file.fileno(), 0):
        assert not any(observer.looks(2 * EARLY_LOG_AFTER_S))


@pytest.mark.parametrize(("names", "is_copied"), [("a", True), ("ab", False)])
def test_a_program_that_never_pauses_is_copied_if_it_replaces_one_file(
    tmp_path: Path, names: str, is_copied: bool
) -> None:
    observer = Observer(tmp_path)
    were_quiet: list[bool] = []
    for name in names * 6:
        (tmp_path / "new").write_text("state")
        assert not observer.is_quiet_after(LOOK_S)
        (tmp_path / "new").rename(tmp_path / name)
        were_quiet += observer.looks(1)
    assert any(were_quiet) == is_copied


def test_a_snapshot_survives_all_changes_but_one_in_place(tmp_path: Path) -> None:
    for name in ("replaced", "removed", "log", "in place"):
        (tmp_path / name).write_text("old")
    observer = Observer(tmp_path)
    log = observer.activity.files["log"]
    with FileSnapshot(list(observer.search().values()), {log.member.path: log.sample}) as snapshot:
        (tmp_path / "new").write_text("new")
        (tmp_path / "new").rename(tmp_path / "replaced")
        (tmp_path / "removed").unlink()
        (tmp_path / "log").write_text("old and more")
        assert snapshot.pack(archive := io.BytesIO()) == 4
        assert archive.getvalue().count(b"old\0") == 4
        (tmp_path / "in place").write_text("older")
        with pytest.raises(FileChanged, match="in place was written again"):
            snapshot.pack(io.BytesIO())
