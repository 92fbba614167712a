"""Every row and message must fit in a frame and be decodable, whatever users, tasks and workers send."""

import zlib
from math import nan

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks import size_limits
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.spec import (
    ERROR_TEXT_CHARS_MAX,
    OUTPUT_TAIL_BYTES,
    RESULT_BYTES_MAX,
    ArraySpec,
    Attempt,
    Backoff,
    FilesSpec,
    Outcome,
    Record,
    Report,
    ResultFiles,
    TaskSpec,
    TaskState,
    decode_record,
    decode_report,
    encode,
    error_info,
)
from taskd.core.tasks.task import Task
from taskd.errors import TooLarge
from taskd.files.archive import INLINE_BYTES_MAX
from taskd.protocol import frames
from taskd.protocol import messages as msg
from taskd.scheduler.replication.merge_rules import merge_rows
from taskd.scheduler.replication.page_sender import PAGE_BYTES
from taskd.worker.state.reports import FINISHED_BYTES_MAX
from taskd.worker.supervisor.shim.attempt_output import WARNING_CHARS_MAX, WARNINGS_MAX
from tests.support.core_simulation import CoreSimulation, Host, offer

LARGEST = (1 << 63) - 1
TERM = msg.Term((1 << 48) - 1, LARGEST, LARGEST)
ROW_BYTES_MAX = 15 << 20  # Spec and record. The rest of a frame is for the row's columns and the message around it.
COMMIT = msg.CommitId(TERM, LARGEST)
WIDE = "\U0001f600"  # four bytes
NO_BACKOFF = Backoff(0.0)


def nested(depth: int) -> bytes:
    return b'{"a":' + b"[" * (depth - 1) + b"]" * (depth - 1) + b"}"


BAD_REPORTS = {
    "frame": (encode(Report(result=bytes(frames.FRAME_BYTES_MAX))), "ResultTooLarge"),
    "output": (encode(Report(stdout_tail=bytes(9 << 20))), "ResultTooLarge"),
    "result": (encode(Report(result=b"1" * (RESULT_BYTES_MAX + 1))), "ResultTooLarge"),
    "deep result": (encode(Report(result=nested(size_limits.RESULT_DEPTH_MAX + 1))), "ResultTooLarge"),
    "deep report": (b"\x81\xa1x" + b"\x91" * 5000 + b"\x01", "UnreadableReport"),
    "garbage": (b"\xc1", "UnreadableReport"),
    "not UTF-8": (b"\x81\xa5error\x81\xa4type\xa1\xff", "UnreadableReport"),
    "not a number": (encode(Report(cpu_s=nan)), "UnreadableReport"),
}


class WiredWorld(CoreSimulation):
    """A simulated cluster that encodes and decodes every message as a frame."""

    def execute(self, node_id: int, host: Host, effect: fx.Effect) -> None:
        if isinstance(effect, fx.Send):
            frames.FrameReader().feed(frames.encode(effect.message))
        super().execute(node_id, host, effect)

    def report(self, outcome: int, report: bytes, ended_utc: float | None = None) -> None:
        """Finish the only running attempt with the given report."""
        key, _ = self.hosts[11].running.popitem()
        self.post(11, ev.Progressed([], [msg.AttemptEnded(key, outcome, self.utc, ended_utc or self.utc, report)]))
        self.run(0.1)

    def error(self, task_id: bytes) -> str:
        error = decode_report(self.record(task_id).attempts[-1].report).error
        return error.type if error is not None else ""

    def is_replicated(self, node_id: int = 2) -> bool:
        return self.hosts[node_id].rows == self.hosts[1].rows


@pytest.fixture
def world() -> WiredWorld:
    world = WiredWorld()
    world.cluster()
    world.add(2, "scheduler")
    world.run(2.0)
    return world


# -- Worst-case sizes --------------------------------------------------------------------------------------------------


def test_largest_task_row_fits_in_network_frame() -> None:
    growth_bytes = 1 << 10  # The leader adds a job number and a restart count to the spec.
    without_attempts = encode(Record([], True, 1.0, WIDE * 4096, COMMIT, COMMIT))
    assert size_limits.SPEC_BYTES_MAX + growth_bytes + size_limits.RECORD_BYTES_MAX <= ROW_BYTES_MAX
    assert size_limits.ARRAY_SPEC_BYTES_MAX + growth_bytes + len(without_attempts) <= ROW_BYTES_MAX
    name = WIDE * 255
    row = msg.TaskRow(
        bytes(16), 255, -LARGEST, name, name, WIDE * 4096, name, 1.0, 1.0, 1.0, TERM.epoch, LARGEST, LARGEST, LARGEST,
        bytes(ROW_BYTES_MAX), b"", bytes(16), (1 << 31) - 1,
    )  # fmt: skip
    terms = (COMMIT,) * 25_000  # One failover per hour for three years.
    frames.encode(msg.Page(TERM, LARGEST, (row,), terms, is_last=False))
    frames.encode(msg.Replicate(TERM, LARGEST, (row,), (), terms, is_last=True))
    assert PAGE_BYTES + size_limits.SPEC_BYTES_MAX + growth_bytes < ROW_BYTES_MAX  # any batch, also in Run
    assert FINISHED_BYTES_MAX + size_limits.REPORT_BYTES_MAX < ROW_BYTES_MAX


def test_largest_valid_attempt_report_is_not_truncated() -> None:
    text = "\udc80" * ERROR_TEXT_CHARS_MAX  # Each character becomes six bytes.
    report = Report(
        result=b"1" * RESULT_BYTES_MAX,
        error=error_info(text, text, text),
        stdout_tail=bytes(OUTPUT_TAIL_BYTES),
        stderr_tail=bytes(OUTPUT_TAIL_BYTES),
        files=ResultFiles("0" * 64, 1, 1, bytes(2 * INLINE_BYTES_MAX)),
        warnings=(WIDE * WARNING_CHARS_MAX,) * 2 * WARNINGS_MAX,
    )
    ended = msg.AttemptEnded(msg.AttemptKey(bytes(16), 1, TERM, 1), Outcome.OK, 1.0, 2.0, encode(report))
    assert size_limits.sanitize_attempt_ended(ended) == ended
    # The last report and the checkpoint are always retained.
    assert 3 * size_limits.REPORT_BYTES_MAX < size_limits.RECORD_BYTES_MAX


@pytest.mark.parametrize(
    "result",
    [
        nested(size_limits.RESULT_DEPTH_MAX),
        b"[" + b",".join([b'{"a":[]}'] * 1000) + b"]",
        b'"' + b"[" * 1000 + b'"',
        b'["\\\\","","\\"' + b"{" * 1000 + b'"]',
    ],
    ids=["deepest", "wide", "text", "escapes"],
)
def test_result_depth_limit_ignores_sibling_values_and_brackets_in_strings(world: WiredWorld, result: bytes) -> None:
    (task,) = world.submit()
    world.report(Outcome.OK, encode(Report(result=result)))
    assert world.state(task) is TaskState.SUCCEEDED


# -- Reports -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", BAD_REPORTS)
def test_worker_replaces_oversized_or_corrupt_attempt_report_before_journaling(world: WiredWorld, name: str) -> None:
    report, error = BAD_REPORTS[name]
    (task,) = world.submit()
    world.report(Outcome.OK, report)
    assert (world.state(task), world.error(task)) == (TaskState.FAILED, error)
    (journaled,) = [ended for change in world.hosts[11].journal for ended in change.ended]
    assert len(journaled.report) < 200
    assert world.is_replicated()


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("name", BAD_REPORTS)
def test_leader_replaces_oversized_or_corrupt_attempt_report_with_error(
    world: WiredWorld, name: str, is_late: bool
) -> None:
    report, error = BAD_REPORTS[name]
    (task,) = world.submit(on_lost="fail")
    (key,) = world.hosts[11].running
    if is_late:
        world.post(1, ev.Received(11, [msg.Inventory(1, ())]))
        world.run(0.1)
        key = replace(key, number=2, signature=world.scheduler.signer.sign_attempt(task, 2, key.term, key.lsn))
    world.post(1, ev.Received(11, [msg.Finished((msg.AttemptEnded(key, Outcome.OK, 1.0, 2.0, report),))]))
    world.run(0.1)
    stored = world.record(task).attempts[0].report
    assert (world.state(task), len(stored) < 200, error.encode() in stored) == (TaskState.FAILED, True, True)
    assert world.is_replicated()


def test_stdout_tail_is_kept_when_oversized_result_is_dropped(world: WiredWorld) -> None:
    (task,) = world.submit()
    world.report(Outcome.OK, encode(Report(result=nested(1000), stdout_tail=b"done")))
    assert decode_report(world.record(task).attempts[-1].report).stdout_tail == b"done"


@pytest.mark.parametrize(("outcome", "time_s"), [(Outcome.OK, nan), (Outcome.OK, -1.0), (Outcome.OK, 1e12), (999, 1.0)])
def test_worker_sanitizes_invalid_times_and_outcomes(world: WiredWorld, outcome: int, time_s: float) -> None:
    (task,) = world.submit()
    (key,) = world.hosts[11].running
    world.post(11, ev.Progressed([msg.AttemptStarted(key, time_s, msg.AttemptProgress(7.0, "x" * 999))], []))
    world.run(2.0)
    world.report(outcome, b"", time_s)
    assert world.state(task).is_final


# -- Rows --------------------------------------------------------------------------------------------------------------


def test_task_record_size_limit_drops_old_attempt_reports_but_keeps_snapshot(world: WiredWorld) -> None:
    resuming = FilesSpec(fetch=("a",), resume=True)
    (task,) = world.submit(retries=9, backoff=NO_BACKOFF, files=resuming, input=bytes(size_limits.SPEC_BYTES_MAX - 300))
    snapshot = msg.DirectorySnapshot(1, "0" * 64, (), "1" * 64, 1, 1.0, 1.0, is_final=True)
    snapshot_status = msg.SnapshotStatus(msg.AttemptOrigin("beginning", "", ""), snapshot)
    for number in range(10):
        report = Report(
            stdout_tail=bytes(size_limits.REPORT_BYTES_MAX - 1000), snapshots=None if number else snapshot_status
        )
        world.report(Outcome.EXIT_NONZERO, encode(report))
    attempts = world.record(task).attempts
    assert [attempt.number for attempt in attempts if attempt.report] == [7, 8, 9, 10]
    assert attempts[0].snapshots == (snapshot,)
    assert world.is_replicated()


def test_repeatedly_requeued_task_drops_oldest_attempts(world: WiredWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(size_limits, "RECORD_BYTES_MAX", 1000)
    (task,) = world.submit()
    for _ in range(50):
        world.report(Outcome.PREEMPTED, b"")
    assert len(world.hosts[1].rows[task].record) <= 1000
    assert [attempt.number for attempt in world.record(task).attempts][-3:] == [49, 50, 51]


def failed_row(task_id: bytes, term: msg.Term, reports: list[bytes]) -> msg.TaskRow:
    spec = TaskSpec("command")
    attempts = [
        Attempt(number, term, 1, 11, 1.0, outcome=Outcome.EXCEPTION, report=report)
        for number, report in enumerate(reports, 1)
    ]
    row = Task(task_id, spec, encode(spec), TaskState.FAILED, Record([])).row(msg.CommitId(term, 1))
    return replace(row, record=encode(replace(decode_record(row.record), attempts=attempts)))


def test_merging_two_maximum_size_task_records_stays_within_size_limit() -> None:
    reports = [encode(Report(stdout_tail=bytes(size_limits.REPORT_BYTES_MAX - 200)))] * 3
    one, other = (failed_row(bytes(16), msg.Term(1, node_id, 1), reports) for node_id in (1, 2))
    assert len(merge_rows(one, other, COMMIT).record) <= size_limits.RECORD_BYTES_MAX


@pytest.mark.parametrize("is_array", [False, True])
def test_leader_rejects_oversized_spec(world: WiredWorld, is_array: bool) -> None:
    """The API validates a submission but then adds conditions, and an array retry can have many more ranges."""
    spec = TaskSpec("command", input=bytes(size_limits.SPEC_BYTES_MAX))
    if is_array:
        spec = TaskSpec("command", array=ArraySpec(((1, 1),), items=(bytes(size_limits.ARRAY_SPEC_BYTES_MAX),)))
    reply = world.request(lambda call: ev.Submitted(call, [ev.NewTask(world.fresh_id(), spec, encode(spec))]))
    assert isinstance(reply, TooLarge)
    assert not world.hosts[1].rows


def test_array_task_with_long_item_name_is_replicated(world: WiredWorld) -> None:
    array = array_id(world.fresh_id(), bytes(16))
    items = (zlib.compress(b'["' + b"x" * 5000 + b'"]'),)
    spec = TaskSpec("command", name="{}", argv=("true",), array=ArraySpec(((1, 1),), items=items))
    world.request(lambda call: ev.Submitted(call, [ev.NewTask(array, spec, encode(spec))]))
    world.run(1.0)
    assert array_task_id(array, 1) in world.hosts[2].rows
    assert world.is_replicated()


# -- Batches -----------------------------------------------------------------------------------------------------------


def test_node_and_metadata_rows_replicate_in_batches(world: WiredWorld) -> None:
    for node_id in range(100, 1200):
        world.scheduler.nodes.write(msg.NodeRow(node_id, "drained", ("worker",), WIDE * 4096, world.utc))
    for number in range(70):
        world.scheduler.metadata.raise_watermark("", f"mark {number}", 1.0, world.utc, bytes(msg.METADATA_BYTES_MAX))
    world.run(1.0)
    world.add(3, "scheduler")
    world.run(2.0)
    for standby in (world.hosts[2], world.hosts[3]):
        assert standby.metadata == world.hosts[1].metadata


def test_worker_advertises_only_handlers_that_fit_in_one_message(world: WiredWorld) -> None:
    handlers = tuple(msg.HandlerInfo(f"handler{number}", bytes(1 << 16)) for number in range(300))
    world.add(12, "worker", offer=replace(offer(), handlers=handlers))
    world.post(11, ev.OfferChanged(replace(offer(), handlers=handlers)))
    world.run(1.0)
    assert [0 < len(worker.offer.handlers) < 300 for worker in world.scheduler.registry] == [True, True]
    assert sum(log.event.startswith("some handlers are not offered") for log in world.logs) == 2
