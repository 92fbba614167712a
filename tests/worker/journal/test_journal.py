"""The worker's journal: what survives a crash, a torn or corrupt file, a failing disk, and compaction."""

import asyncio
import contextlib
import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskd.core.effects import WriteJournal
from taskd.errors import StoreError
from taskd.protocol.messages import AttemptEnded, AttemptKey, Term
from taskd.worker.journal import journal as journal_module
from taskd.worker.journal.journal import Journal
from taskd.worker.journal.records import MAGIC

TERM = Term(3, 5, 7)


def key(number: int) -> AttemptKey:
    return AttemptKey(number.to_bytes(16), 1, TERM, number)


def outcome(number: int, report: bytes = b"report") -> AttemptEnded:
    return AttemptEnded(key(number), 0, 1.5, 2.5, report)


def change(begun=(), ended=(), acknowledged=(), term: Term | None = None, report: bytes = b"report") -> WriteJournal:
    return WriteJournal(
        term, [key(n) for n in begun], [outcome(n, report) for n in ended], [key(n) for n in acknowledged]
    )


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "journal"


@contextlib.contextmanager
def opened(path: Path) -> Iterator[Journal]:
    with contextlib.closing(Journal.open(path)) as journal:
        yield journal


def loaded(path: Path) -> tuple[Term | None, list[int], list[int]]:
    """Reopen the journal and return its term, interrupted attempts and unacknowledged attempts."""
    with opened(path) as journal:
        found = journal.load()
    return found.term, [k.lsn for k in found.interrupted], [ended.key.lsn for ended in found.unacknowledged]


def write(path: Path, *changes: WriteJournal) -> None:
    with opened(path) as journal:
        for update in changes:
            journal.append(update)


# -- Persistence -------------------------------------------------------------------------------------------------------


def test_new_journal_is_empty_and_private(path: Path):
    assert loaded(path) == (None, [], [])
    assert path.read_bytes() == MAGIC
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ([change(begun=[1, 2])], (None, [1, 2], [])),
        ([change(begun=[1, 2]), change(ended=[1])], (None, [2], [1])),
        ([change(begun=[1], ended=[1, 2])], (None, [], [1, 2])),
        ([change(ended=[1, 2]), change(acknowledged=[1])], (None, [], [2])),
        ([change(begun=[1]), change(acknowledged=[1])], (None, [], [])),
        ([change(ended=[1], acknowledged=[1])], (None, [], [])),
        ([change(acknowledged=[9])], (None, [], [])),
        ([change(term=Term(1, 1, 1)), change(term=Term(2, 9, 1)), change(term=Term(2, 3, 1))], (Term(2, 3, 1), [], [])),
        ([change(term=Term(2, 3, 1)), change(term=Term(2, 4, 1))], (Term(2, 3, 1), [], [])),
    ],
)
def test_reopened_journal_reflects_appended_changes(path: Path, changes: list[WriteJournal], expected):
    write(path, *changes)
    assert loaded(path) == expected
    assert loaded(path) == expected  # Loading has no side effects.


def test_large_task_result_round_trips_through_journal(path: Path):
    write(path, change(ended=[1], report=bytes(range(256)) * 5000))
    with opened(path) as journal:
        assert journal.load().unacknowledged == [outcome(1, bytes(range(256)) * 5000)]


def test_append_continues_after_reopen(path: Path):
    write(path, change(begun=[1, 2]))
    write(path, change(ended=[1]))
    write(path, change(ended=[2], acknowledged=[1]))
    assert loaded(path) == (None, [], [2])


CRASHING_SCRIPT = """
import os, signal, sys
from tests.worker.journal.test_journal import *
journal = Journal.open(sys.argv[1])
for number in range(50):
    journal.append(change(begun=[number]))
    journal.append(change(ended=[number]))
journal.append(change(begun=[99]))
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_unsynced_appends_survive_sigkill(path: Path):
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])}
    completed = subprocess.run([sys.executable, "-c", CRASHING_SCRIPT, str(path)], env=environment, check=False)
    assert completed.returncode == -9
    assert loaded(path) == (None, [99], list(range(50)))


# -- Torn and corrupt files --------------------------------------------------------------------------------------------

HISTORY = [change(begun=[n], ended=[n - 1] if n else [], acknowledged=[n - 2] if n > 1 else []) for n in range(6)]
STATES = [
    (None, [n] if n >= 0 else [], [n - 1] if n > 0 else []) for n in range(-1, len(HISTORY))
]  # after 0, 1, 2, ... records


@pytest.fixture(scope="module")
def history(tmp_path_factory) -> bytes:
    """The bytes of a journal that contains HISTORY."""
    path = tmp_path_factory.mktemp("history") / "journal"
    write(path, *HISTORY)
    return path.read_bytes()


def reopened(directory: Path, content: bytes) -> tuple[tuple, Path]:
    """Load a journal with this content, and check that a later append preserves what was loaded.

    Returns the loaded state and the path to which corrupt data would be moved.
    """
    path = directory / "journal"
    path.write_bytes(content)
    found = loaded(path)
    write(path, change(begun=[77]))
    assert loaded(path) == (found[0], [*found[1], 77], found[2])
    return found, path.with_name("journal.damaged")


def test_truncated_journal_loads_complete_records(tmp_path: Path, history: bytes):
    reached = set()
    for length in range(len(history) + 1):
        found, quarantine_path = reopened(tmp_path, history[:length])
        assert found in STATES
        assert not quarantine_path.exists()  # A torn tail is not corruption.
        reached.add(STATES.index(found))
    assert reached == set(range(len(STATES)))


@settings(max_examples=150)
@given(data=st.data())
def test_bit_flip_loses_only_the_corrupt_record_and_later_ones(tmp_path_factory, history: bytes, data: st.DataObject):
    at = data.draw(st.integers(0, len(history) - 1))
    bit = data.draw(st.integers(0, 7))
    content = bytearray(history)
    content[at] ^= 1 << bit
    directory = tmp_path_factory.mktemp("flipped")
    found, quarantine_path = reopened(directory, bytes(content))
    assert found in STATES[:-1]
    assert content.endswith(quarantine_path.read_bytes())
    assert len(quarantine_path.read_bytes()) >= len(content) - at


@settings(max_examples=100)
@given(content=st.binary(max_size=300), keeps_magic=st.booleans())
def test_opening_journal_with_random_bytes_never_raises(tmp_path_factory, content: bytes, keeps_magic: bool):
    reopened(tmp_path_factory.mktemp("garbage"), MAGIC * keeps_magic + content)


def test_corrupt_tail_is_quarantined_and_reported(path: Path, history: bytes):
    garbage = b"\x01garbage" * 200_000
    path.write_bytes(history + garbage)
    with opened(path) as journal:
        assert journal.corruption is not None
        assert journal.corruption.moved_to == path.with_name("journal.damaged")
        assert journal.corruption.size_bytes == len(garbage)
    assert path.with_name("journal.damaged").read_bytes() == garbage
    assert stat.S_IMODE(path.with_name("journal.damaged").stat().st_mode) == 0o600
    assert loaded(path) == STATES[-1]
    with opened(path) as journal:
        assert journal.corruption is None


def test_trailing_zeros_are_treated_as_torn_write(path: Path, history: bytes):
    path.write_bytes(history + bytes(3 << 20))
    with opened(path) as journal:
        assert journal.corruption is None
    assert path.read_bytes() == history


def test_record_with_wrong_schema_is_treated_as_corruption(path: Path):
    from taskd.worker.journal.records import pack_record

    path.write_bytes(MAGIC + pack_record(b"\x93\x01\x02\x03"))
    with opened(path) as journal:
        assert journal.corruption is not None


@pytest.mark.parametrize("make", [lambda path: path.mkdir(), lambda path: path.parent.rmdir()])
def test_open_failure_raises_store_error(tmp_path: Path, make):
    path = tmp_path / "state" / "journal"
    path.parent.mkdir()
    make(path)
    with pytest.raises(StoreError, match="journal"):
        Journal.open(path)


# -- Syncing and compaction --------------------------------------------------------------------------------------------


@pytest.fixture
def fsyncs(monkeypatch) -> list[str]:
    """The names of the files synced, in order."""
    names: list[str] = []

    def recording(real):
        def call(fd: int) -> None:
            real(fd)
            names.append(Path(os.readlink(f"/proc/self/fd/{fd}")).name)

        return call

    monkeypatch.setattr(os, "fsync", recording(os.fsync))
    monkeypatch.setattr(os, "fdatasync", recording(os.fdatasync))
    return names


async def test_first_sync_also_fsyncs_directory(path: Path, fsyncs: list[str]):
    with opened(path) as journal:
        journal.append(change(begun=[1]))
        assert fsyncs == []
        await journal.sync()
        assert fsyncs == ["journal", path.parent.name]
        await journal.sync()
        assert fsyncs == ["journal", path.parent.name, "journal"]


async def settle(journal: Journal) -> None:
    """Wait until the journal's background thread is idle."""
    while journal._job is not None:
        await asyncio.wait([journal._job])
    await asyncio.sleep(0)


@pytest.fixture
def compact_bytes(monkeypatch) -> int:
    """Lower the compaction threshold and return it, in bytes."""
    monkeypatch.setattr(journal_module, "COMPACT_BYTES", 20_000)
    return 20_000


async def test_large_journal_is_compacted(path: Path, compact_bytes: int, fsyncs: list[str]):
    with opened(path) as journal:
        journal.append(change(begun=[1000, 1001], term=TERM))
        journal.append(change(ended=[2000, 2001]))
        await journal.sync()
        fsyncs.clear()
        for number in range(1000):
            journal.append(change(ended=[number], acknowledged=[number - 1] if number else []))
            await settle(journal)
        assert os.stat(path).st_size < compact_bytes + 200
        assert set(fsyncs) == {"journal.new"}  # Durable before it replaces the old file.
        await journal.sync()
        assert fsyncs[-2:] == ["journal", path.parent.name]  # The directory entry is synced too.
    assert os.listdir(path.parent) == ["journal"]
    assert loaded(path) == (TERM, [1000, 1001], [2000, 2001, 999])


async def test_id_of_most_recent_task_attempt_survives_journal_compaction(path: Path, compact_bytes: int):
    with opened(path) as journal:
        journal.append(WriteJournal(None, [], [outcome(7)], [], newest=key(7)))
        journal.append(change(acknowledged=[7]))
        journal.append(change(ended=[1], report=bytes(compact_bytes)))
        await settle(journal)
        journal.append(change(acknowledged=[1]))
    with opened(path) as journal:
        assert journal.load().newest == key(7)


async def test_entries_appended_during_compaction_are_kept(path: Path, compact_bytes: int):
    with opened(path) as journal:
        journal.append(change(ended=[1]))
        journal.append(change(ended=[2], report=bytes(compact_bytes)))
        assert journal._job is not None  # Compaction is running.
        journal.append(change(ended=[3], acknowledged=[1]))
        journal.append(change(begun=[4], acknowledged=[2]))
        await settle(journal)
        journal.append(change(ended=[5]))
    assert os.stat(path).st_size < 2 * compact_bytes
    assert loaded(path) == (None, [4], [3, 5])


async def test_many_unacknowledged_results_do_not_cause_repeated_compaction(
    path: Path, compact_bytes: int, fsyncs: list[str]
):
    with opened(path) as journal:
        for number in range(200):
            journal.append(change(ended=[number], report=bytes(1000)))
            await settle(journal)
        assert len(fsyncs) <= 5  # At 20,000 bytes, then whenever it has doubled.
    assert loaded(path) == (None, [], list(range(200)))


async def test_large_state_is_compacted_into_several_records(path: Path, monkeypatch):
    monkeypatch.setattr(journal_module, "COMPACT_BYTES", 1 << 20)
    monkeypatch.setattr(journal_module, "RECORD_BYTES", 1 << 16)
    with opened(path) as journal:
        journal.append(change(ended=range(30), report=bytes(40_000)))
        await settle(journal)
        journal.append(change(acknowledged=[3]))
    assert loaded(path) == (None, [], [number for number in range(30) if number != 3])


async def test_closing_during_compaction_keeps_the_old_file(path: Path, compact_bytes: int):
    with opened(path) as journal:
        journal.append(change(ended=[1], report=bytes(compact_bytes)))
        assert journal._job is not None
    assert os.listdir(path.parent) == ["journal"]
    assert loaded(path) == (None, [], [1])


async def test_leftover_compaction_file_is_ignored(path: Path, compact_bytes: int):
    path.with_name("journal.new").write_bytes(b"half of it")
    with opened(path) as journal:
        journal.append(change(ended=[1, 2], report=bytes(compact_bytes)))
        await settle(journal)
    assert os.listdir(path.parent) == ["journal"]
    assert loaded(path) == (None, [], [1, 2])


# -- Disk failures -----------------------------------------------------------------------------------------------------


class Faults:
    """Injects failures into `write` (after `write_bytes` bytes), `fdatasync` and `fsync`."""

    def __init__(self, monkeypatch) -> None:
        self.write_bytes: int | None = None
        self.fails: set[str] = set()
        self.calls: list[str] = []
        self._write = os.write
        monkeypatch.setattr(os, "write", self.write)
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, self._sync(name, getattr(os, name)))

    def write(self, fd: int, data: bytes) -> int:
        if self.write_bytes is None:
            return self._write(fd, data)
        if self.write_bytes == 0:
            raise OSError(28, "No space left on device")
        written = self._write(fd, data[: self.write_bytes])
        self.write_bytes -= written
        return written

    def _sync(self, name: str, real):
        def call(fd: int) -> None:
            self.calls.append(name)
            if name in self.fails:
                raise OSError(5, "Input/output error")
            real(fd)

        return call


@pytest.fixture
def faults(monkeypatch) -> Faults:
    return Faults(monkeypatch)


@pytest.mark.parametrize("space_bytes", [0, 1, 11, 12, 30])
def test_failed_write_is_retried_on_next_append(path: Path, faults: Faults, space_bytes: int):
    with opened(path) as journal:
        journal.append(change(begun=[1, 2]))
        faults.write_bytes = space_bytes
        for number in (1, 2):
            with pytest.raises(StoreError, match="No space left"):
                journal.append(change(ended=[number]))
        faults.write_bytes = None
        journal.append(change(acknowledged=[1]))
    assert loaded(path) == (None, [], [2])


def test_exit_after_failed_write_leaves_valid_journal(path: Path, faults: Faults):
    with opened(path) as journal:
        journal.append(change(begun=[1]))
        faults.write_bytes = 20
        with pytest.raises(StoreError):
            journal.append(change(ended=[1]))
    faults.write_bytes = None
    with opened(path) as journal:
        assert journal.corruption is None
        assert journal.load().interrupted == [key(1)]


async def test_sync_retries_failed_write_before_fsync(path: Path, faults: Faults):
    with opened(path) as journal:
        faults.write_bytes = 0
        with pytest.raises(StoreError):
            journal.append(change(ended=[1]))
        with pytest.raises(StoreError, match="No space left"):
            await journal.sync()
        faults.write_bytes = None
        await journal.sync()
    assert loaded(path) == (None, [], [1])


async def test_failed_fsync_is_never_retried_on_same_file(path: Path, faults: Faults):
    with opened(path) as journal:
        journal.append(change(ended=[1, 2]))
        file = os.stat(path).st_ino
        faults.fails = {"fdatasync"}
        with pytest.raises(StoreError, match="Input/output error"):
            await journal.sync()
        faults.fails = {"fsync"}
        with pytest.raises(StoreError, match="Input/output error"):
            await journal.sync()
        assert os.stat(path).st_ino == file
        faults.fails = set()
        faults.calls.clear()
        journal.append(change(acknowledged=[1]))
        await journal.sync()
        assert os.stat(path).st_ino != file
        assert faults.calls == ["fsync", "fdatasync", "fsync"]  # the new file, later appends, the directory
        await journal.sync()
    assert loaded(path) == (None, [], [2])


async def test_full_disk_postpones_compaction(path: Path, compact_bytes: int, faults: Faults):
    with opened(path) as journal:
        faults.fails = {"fsync"}
        journal.append(change(ended=[1], report=bytes(compact_bytes)))
        await settle(journal)
        journal.append(change(ended=[2]))
        assert journal._job is None  # Not retried on every append.
        faults.fails = set()
        journal.append(change(acknowledged=[1], ended=[3], report=bytes(compact_bytes)))
        await settle(journal)
        assert os.stat(path).st_size < 2 * compact_bytes
    assert os.listdir(path.parent) == ["journal"]
    assert loaded(path) == (None, [], [2, 3])


async def test_concurrent_syncs_during_compaction_succeed(path: Path, compact_bytes: int):
    with opened(path) as journal:
        journal.append(change(ended=[1], report=bytes(compact_bytes)))  # This starts a compaction.
        await asyncio.gather(*(journal.sync() for _ in range(5)))
    assert loaded(path) == (None, [], [1])
