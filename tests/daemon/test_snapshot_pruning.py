"""Each scheduler prunes superseded snapshots from a real file server, based on its own database."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskd.config.settings import Config
from taskd.core.tasks.checkpoints import SnapshotId, record_snapshots, resume_state, state_for_retry
from taskd.core.tasks.spec import (
    Attempt,
    FilesSpec,
    Outcome,
    Record,
    Report,
    ResultFiles,
    TaskSpec,
    TaskState,
    encode,
)
from taskd.daemon import snapshot_pruning
from taskd.files.upload import SNAPSHOT_HEADER
from taskd.fileserver.blob_store import EXPIRED_UTC, NAME, SPARE_UTC, ArchiveStore
from taskd.protocol.messages import AttemptOrigin, DirectorySnapshot, SnapshotStatus, TaskRow, Term
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.outbox import Outbox
from taskd.store.sqlite.store import SQLiteStore
from tests.support.file_nodes import TASK_HEADERS, Node, sha256_hex
from tests.support.runner_harness import until
from tests.support.store_samples import commit, task_row

pytestmark = pytest.mark.slow


class StoringScheduler:
    def __init__(self, home: Path, node_id: int) -> None:
        self.node = Node(home, node_id, "scheduler")
        self.store = SQLiteStore(home / f"{node_id}.db")
        self._pruner = snapshot_pruning.SnapshotPruner(asyncio.Lock())

    async def commit_rows(self, *trainings: Training) -> None:
        for row in (training.row() for training in trainings):
            is_known = await self.store.existing([row.id])
            await self.store.commit(commit(updated=[row]) if is_known else commit([row]))

    async def prune(self, rounds: int = 2) -> bytes:
        """Run pruning rounds and return the concatenated contents of the remaining archives."""
        for _ in range(rounds):
            await self._pruner.prune(ArchiveStore(self.node.files, Config()), self.store, MetadataTable(Outbox()))
        return b"".join(sorted(path.read_bytes() for path in self.node.files.iterdir() if NAME.fullmatch(path.name)))

    def is_spare(self, content: bytes) -> bool:
        return (self.node.files / sha256_hex(content)).stat().st_mtime == SPARE_UTC


class Training:
    """A fake resumable task. Each snapshot's index is a single byte, and its output archive is not stored."""

    def __init__(self, number: int, leader: StoringScheduler, retry_of: Training | None = None) -> None:
        self.attempt = Attempt(1, Term(1, 1, 1), 1, 11, 1.0)
        self.state = TaskState.RUNNING
        self._number = number
        self._leader = leader.node
        self._snapshot_count = 0
        inherited = state_for_retry(retry_of.row()) if retry_of is not None else None
        self._spec = TaskSpec("command", files=FilesSpec(fetch=("ckpt",), resume=True, inherited=inherited))

    def save(self, *contents: bytes, pack: bytes = b"") -> None:
        for content in contents:
            self._snapshot_count += 1
            for archive in filter(None, (pack, content)):
                self._put(archive, self._snapshot_count)
            packs = (sha256_hex(pack),) if pack else ()
            snapshot = DirectorySnapshot(
                self._snapshot_count, sha256_hex(content), packs, sha256_hex(b""), 1, 1.0, 1000.0, is_final=False
            )
            record_snapshots(self.attempt, SnapshotStatus(AttemptOrigin("directory", "", ""), snapshot))

    def succeed(self, content: bytes) -> None:
        self._put(content, 0)
        self.attempt.report = encode(Report(files=ResultFiles(sha256_hex(content), 1, 1)))
        self.attempt.outcome = Outcome.OK
        self.state = TaskState.SUCCEEDED

    def fail(self) -> None:
        self.attempt.outcome = Outcome.EXIT_NONZERO
        self.state = TaskState.FAILED

    def _put(self, content: bytes, number: int) -> None:
        task_id = self.row().id
        snapshot_id = SnapshotId(
            resume_state(task_id, self._spec, Record([])).chain.hex(), self.attempt.key(task_id).fence, number
        )
        assert (
            self._leader.request(
                "PUT", sha256_hex(content), content, at=None, **TASK_HEADERS, **{SNAPSHOT_HEADER: snapshot_id.text}
            )[0]
            == 200
        )

    def row(self) -> TaskRow:
        row = task_row(self._number, self.state, finished_s=float(self.state.is_final), spec=encode(self._spec))
        return replace(row, record=encode(Record([self.attempt])))


Pair = tuple[StoringScheduler, StoringScheduler]


@pytest.fixture
async def pair(tmp_path: Path, scale_time) -> AsyncIterator[Pair]:
    """A leader and its standby, with the five-minute grace period disabled."""
    schedulers = StoringScheduler(tmp_path, 1), StoringScheduler(tmp_path, 2)
    scale_time(0)  # The file servers have been forked, and keep the real time scale.
    for scheduler in schedulers:
        scheduler.node.send_cluster_state(schedulers[0].node, schedulers[0].node, schedulers[1].node)
    for scheduler in schedulers:
        scheduler.node.wait_for_report("")
    yield schedulers
    for scheduler in schedulers:
        scheduler.node.stop()
    for scheduler in schedulers:
        scheduler.store.close()


async def test_each_scheduler_retains_snapshots_its_database_may_need(pair: Pair) -> None:
    leader, standby = pair
    training = Training(1, leader)
    training.save(b"a", b"b", b"c")
    await standby.commit_rows(training)
    training.save(b"d")
    await leader.commit_rows(training)
    training.save(b"e")  # The leader has not received this report yet.
    assert (await leader.prune(), await standby.prune()) == (b"cde", b"bcde")


async def test_snapshot_is_retained_for_five_minutes_after_use(pair: Pair, scale_time) -> None:
    leader, _ = pair
    training = Training(1, leader)
    training.save(b"a", b"b", b"c", b"d")
    await leader.commit_rows(training)
    scale_time(1)
    assert await leader.prune() == b"abcd"
    scale_time(0)
    Training(2, leader).save(b"a")
    assert await leader.prune(rounds=1) == b"acd"


async def test_archive_shared_by_two_tasks_snapshots_is_retained_until_neither_needs_it(pair: Pair) -> None:
    leader, _ = pair
    fast, slow = Training(1, leader), Training(2, leader)
    fast.save(b"a", b"b", b"c", b"d")
    slow.save(b"a")
    await leader.commit_rows(fast, slow)
    assert await leader.prune() == b"acd"
    slow.save(b"e", b"f")
    await leader.commit_rows(slow)
    assert await leader.prune() == b"cdef"


async def test_standby_prunes_nothing_until_it_has_newest_snapshot(pair: Pair) -> None:
    leader, standby = pair
    training = Training(1, leader)
    training.save(b"a", b"b", b"c")
    (standby.node.files / sha256_hex(b"c")).unlink()
    for scheduler in pair:
        await scheduler.commit_rows(training)
    assert (await leader.prune(), await standby.prune()) == (b"bc", b"ab")
    for scheduler in (standby, leader):  # Trigger a file comparison. The leader must not refetch the pruned snapshot.
        scheduler.node.send_cluster_state(leader.node, leader.node, standby.node)
    await until(lambda: standby.node.has(b"c"))
    assert (await leader.prune(rounds=0), await standby.prune()) == (b"bc", b"bc")


async def test_snapshots_are_pruned_and_only_result_files_retained_after_task_succeeds(pair: Pair) -> None:
    leader, _ = pair
    training = Training(1, leader)
    training.save(b"a", b"b", b"c")
    training.succeed(b"r")
    await leader.commit_rows(training)
    assert await leader.prune() == b"r"


def failed_training(leader: StoringScheduler) -> Training:
    training = Training(1, leader)
    training.save(b"a", pack=b"P")
    training.fail()
    return training


async def test_snapshot_data_inherited_from_purged_task_is_pruned_when_its_retry_succeeds(pair: Pair) -> None:
    leader, _ = pair
    retry = Training(2, leader, failed_training(leader))
    retry.save(b"b", b"c", b"d", pack=b"P")
    await leader.commit_rows(retry)
    assert await leader.prune() == b"Pcd"
    retry.succeed(b"r")
    await leader.commit_rows(retry)
    assert await leader.prune() == b"r"


async def test_snapshot_of_failed_task_is_kept_but_evictable_after_retry_succeeds(pair: Pair) -> None:
    leader, _ = pair
    first = failed_training(leader)
    retry = Training(2, leader, first)
    retry.succeed(b"r")
    await leader.commit_rows(first, retry)
    assert (await leader.prune(rounds=3), leader.is_spare(b"P")) == (b"Par", True)


@pytest.mark.parametrize("has_failed", [False, True])
async def test_snapshot_needed_by_one_of_two_retries_is_never_marked_evictable(pair: Pair, has_failed: bool) -> None:
    leader, _ = pair
    first = failed_training(leader)
    ahead, behind = Training(2, leader, first), Training(3, leader, first)
    ahead.save(b"b", b"c")
    if has_failed:
        behind.save(b"d", pack=b"P")
        behind.fail()
    await leader.commit_rows(first, ahead, behind)
    for _ in range(3):
        await leader.prune(rounds=1)
        assert not leader.is_spare(b"P")


async def test_expired_snapshot_is_renewed_if_new_retry_needs_it(pair: Pair) -> None:
    leader, _ = pair
    first = failed_training(leader)
    retry = Training(2, leader, first)
    retry.save(b"b", pack=b"P")
    await leader.commit_rows(retry)
    await leader.prune()
    pack = leader.node.files / sha256_hex(b"P")
    retry.succeed(b"r")
    await leader.commit_rows(retry)
    await leader.prune(rounds=1)
    assert pack.stat().st_mtime == EXPIRED_UTC
    await leader.commit_rows(Training(3, leader, first))
    assert b"P" in await leader.prune()
    assert pack.stat().st_mtime not in (EXPIRED_UTC, SPARE_UTC)
