"""Invalid rows from another scheduler are rejected, and none of the batch is stored."""

from collections.abc import Callable

import pytest
from msgspec import structs

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.spec import Attempt, Outcome, Record, TaskSpec, TaskState, decode_spec, encode
from taskd.protocol import messages as msg
from taskd.protocol.messages import TaskRow
from taskd.scheduler.replication.row_checks import validate_rows
from tests.scheduler.schedulers import cluster, leaders, submit
from tests.support.core_simulation import CoreSimulation, offer
from tests.support.store_samples import node_row

NAN, INFINITE = float("nan"), float("inf")
TERM = msg.Term(1, 2, 3)


@pytest.fixture
def row() -> TaskRow:
    spec = TaskSpec("command", argv=("true",), submitted_s=5.0)
    return TaskRow(
        bytes(16), int(TaskState.QUEUED), 0, "default", "command", "", "", 5.0, 5.0, 0.0, 1, 2, 3, 4, encode(spec),
        encode(Record([], accepted=msg.CommitId(TERM, 4))),
    )  # fmt: skip


def with_spec(row: TaskRow, **changes: object) -> TaskRow:
    return structs.replace(row, spec=encode(structs.replace(decode_spec(row.spec), **changes)))


ACTIVE_RECORD = encode(Record([Attempt(1, TERM, 4, 11, 5.0)]))
FINISHED_RECORD = encode(Record([Attempt(1, TERM, 4, 11, 5.0, 5.0, 6.0, Outcome.OK)]))
INVALID_ROWS: dict[str, tuple[Callable[[TaskRow], TaskRow], str]] = {
    "no specification": (lambda row: structs.replace(row, spec=b""), "cannot be read"),
    "a truncated specification": (lambda row: structs.replace(row, spec=row.spec[:-3]), "cannot be read"),
    "a specification of the wrong type": (lambda row: structs.replace(row, spec=encode([1, 2])), "cannot be read"),
    "invalid UTF-8": (lambda row: structs.replace(row, spec=b"\x81\xa4type\xa2\xff\xfe"), "cannot be read"),
    "no record": (lambda row: structs.replace(row, record=b"\xc1"), "cannot be read"),
    "an unknown outcome": (
        lambda row: structs.replace(row, record=encode([[[1, [1, 2, 3], 4, 11, 5.0, 5.0, 6.0, 99]]])), "cannot be read",
    ),
    "an unknown state": (lambda row: structs.replace(row, state=99), "unknown state 99"),
    "mismatched queue": (lambda row: structs.replace(row, queue="other"), "columns"),
    "mismatched task type": (lambda row: structs.replace(row, type="http"), "columns"),
    "an invalid constraint": (lambda row: with_spec(row, constraints=("gpu", "a ~= b")), "constraint"),
    "mismatched priority": (lambda row: structs.replace(row, priority=1), "columns"),
    "a priority out of range": (
        lambda row: with_spec(structs.replace(row, priority=1 << 63), priority=1 << 63), "priority",
    ),
    "a NaN time": (lambda row: structs.replace(row, changed_s=NAN), "time"),
    "an infinite time": (lambda row: with_spec(row, not_before_utc=INFINITE), "time"),
    "an infinite due time": (lambda row: structs.replace(row, record=encode(Record([], due_utc=INFINITE))), "time"),
    "running without an attempt": (lambda row: structs.replace(row, state=int(TaskState.RUNNING)), "attempts"),
    "running with a finished attempt": (
        lambda row: structs.replace(row, state=int(TaskState.RUNNING), record=FINISHED_RECORD), "attempts",
    ),
    "queued with an active attempt": (lambda row: structs.replace(row, record=ACTIVE_RECORD), "attempts"),
}  # fmt: skip


def test_valid_rows_are_accepted(row: TaskRow) -> None:
    assert validate_rows([row, structs.replace(row, state=int(TaskState.ASSIGNED), record=ACTIVE_RECORD)], []) == ""


@pytest.mark.parametrize("name", INVALID_ROWS)
def test_invalid_rows_are_rejected_with_reason(row: TaskRow, name: str) -> None:
    corrupt, expected_error = INVALID_ROWS[name]
    assert expected_error in validate_rows([row, corrupt(row)], [])


def test_node_row_with_nan_time_is_rejected() -> None:
    assert "node '7'" in validate_rows([], [node_row(msg.NodeRow(7, "seven", ("worker",), None, NAN))])


@pytest.mark.parametrize("name", INVALID_ROWS)
def test_standby_disconnects_from_leader_that_sends_invalid_rows(row: TaskRow, name: str) -> None:
    simulation = cluster(CoreSimulation(), schedulers=2, workers=0)
    term = simulation.hosts[1].term
    assert term is not None
    before = dict(simulation.hosts[2].rows)
    bad = INVALID_ROWS[name][0](row)
    message = msg.Replicate(term, simulation.hosts[2].version_vector[term] + 1, (row, bad), (), (), is_last=True)
    disconnects = record_disconnects(simulation)
    simulation.post(2, ev.Received(1, [message]))
    simulation.settle()
    assert simulation.hosts[2].rows == before
    assert disconnects == [(2, 1)]


def test_leader_disconnects_from_standby_that_sends_invalid_rows(row: TaskRow) -> None:
    simulation = cluster(CoreSimulation(), schedulers=2, workers=0)
    ids = submit(simulation, 1)
    term = simulation.hosts[1].term
    assert term is not None
    disconnects = record_disconnects(simulation)
    for message in (
        msg.Attach(term, (msg.CommitId(TERM, 9),), has_unreplicated=False),
        msg.Page(term, 1, (structs.replace(row, state=99),), (msg.CommitId(TERM, 9),), is_last=True),
    ):
        simulation.post(1, ev.Received(2, [message]))
    simulation.settle()
    assert disconnects == [(1, 2)]
    assert leaders(simulation) == [1]
    assert list(simulation.hosts[1].rows) == ids


def test_worker_reports_undecodable_task_as_spawn_failure() -> None:
    simulation = CoreSimulation().cluster()
    worker = simulation.hosts[11].node.worker
    assert worker is not None
    assert worker.term is not None
    key = msg.AttemptKey(bytes(16), 1, worker.term, 1)
    simulation.post(11, ev.Received(1, [msg.Run(worker.term, (msg.Assignment(key, b"\xc1"),))]))
    simulation.settle()
    (finished,) = [message for _, _, message in simulation.sent if isinstance(message, msg.Finished)]
    assert finished.attempts[0].outcome == Outcome.SPAWN_FAILED
    assert b"UnreadableTask" in finished.attempts[0].report
    assert worker.offer == offer()


def record_disconnects(simulation: CoreSimulation) -> list[tuple[int, int]]:
    """Return a list that collects a (node, peer) pair for every disconnect from now on."""
    disconnects: list[tuple[int, int]] = []
    original = simulation.execute

    def recording(node_id: int, host: object, effect: fx.Effect) -> None:
        if isinstance(effect, fx.Disconnect):
            disconnects.append((node_id, effect.node_id))
        original(node_id, host, effect)  # type: ignore[arg-type]

    simulation.execute = recording  # type: ignore[method-assign]
    return disconnects
