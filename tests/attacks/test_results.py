"""Hostile results from a worker for a task that it was really assigned.

The task must end up in an expected state and remain readable through the API.
"""

import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from taskd.core.tasks.spec import ErrorInfo, Outcome, Report
from taskd.protocol import messages as msg
from tests.attacks.intruder import Intruder
from tests.attacks.target import Target, intruder_node

# A new worker per case, because the leader may not have noticed yet that the previous one disconnected.
_node_ids = itertools.count(7000)
NAN, INF = float("nan"), float("inf")
OFFER = msg.Offer(8, {"cpus": 8000}, {"kind": "hostile"}, ("command",))
OK, EXIT, SIGNAL, OOM, LOST = Outcome.OK, Outcome.EXIT_NONZERO, Outcome.SIGNAL, Outcome.OOM, Outcome.LOST
FINISHED, UNFINISHED = {"succeeded", "failed", "cancelled", "timed_out"}, {"queued", "assigned", "running", "retrying"}


def report(**fields: Any) -> bytes:
    return msgspec.msgpack.encode(msgspec.structs.replace(Report(), **fields))


def error(*fields: str) -> bytes:
    return report(error=ErrorInfo(*fields))


# Outcome, start time, end time (None means now), encoded report, and the acceptable task states.
ATTACKS: dict[str, tuple[int, float | None, float | None, bytes, set[str]]] = {
    "success (control)": (OK, None, None, report(), {"succeeded"}),
    "failure (control)": (EXIT, None, None, report(), {"failed"}),
    "no report": (OK, None, None, b"", {"succeeded"}),
    "invalid msgpack": (OK, None, None, b"\xc1", FINISHED),
    "half a report": (OK, None, None, report()[:-1], FINISHED),
    "two reports": (OK, None, None, report() * 2, FINISHED),
    "a report of another kind": (OK, None, None, msgspec.msgpack.encode({"a": 1}), FINISHED),
    "a report with a field too many": (OK, None, None, msgspec.msgpack.encode([None] * 50), FINISHED),
    "nested a hundred thousand deep": (OK, None, None, b"\x91" * 100_000, FINISHED),
    "an array of 4 G": (OK, None, None, b"\xdd\xff\xff\xff\xff", FINISHED),
    "a report of 8 MiB": (OK, None, None, b"\xc6\x00\x80\x00\x00" + bytes(8 << 20), FINISHED),
    "an error of a megabyte": (EXIT, None, None, error("E", "x" * (1 << 20), ""), FINISHED),
    "error with terminal escapes": (EXIT, None, None, error("\x1b[2J", "\x1b]0;x\x07\r\n\x00", ""), FINISHED),
    "error with log injection": (
        EXIT,
        None,
        None,
        error("E", "x\n2026-01-01 info leading", ""),
        FINISHED,
    ),
    "error with markup": (EXIT, None, None, error("<script>alert(1)</script>", "[red]x[/red]", ""), FINISHED),
    "error with bidi and special characters": (
        EXIT,
        None,
        None,
        error("\u202e", "\ufeff\u2028\U0010ffff", ""),
        FINISHED,
    ),
    "invalid UTF-8": (EXIT, None, None, error("E", "AAAA", "").replace(b"AAAA", b"\xff\xfe\xfd\xfc"), FINISHED),
    "an outcome that does not exist": (255, None, None, report(), FINISHED | UNFINISHED),
    "end time before start time": (OK, 2e9, 1e9, report(), {"succeeded"}),
    "NaN start time": (OK, NAN, None, report(), UNFINISHED),
    "NaN end time": (OK, None, NAN, report(), FINISHED | UNFINISHED),
    "infinite end time": (OK, None, INF, report(), FINISHED | UNFINISHED),
    "ended in the year 10^300": (OK, None, 1e300, report(), FINISHED | UNFINISHED),
    "negative timestamps": (OK, -1e300, -1e300, report(), FINISHED | UNFINISHED),
    "signal outcome without signal number": (SIGNAL, None, None, report(), {"failed"}),
    "out of memory": (OOM, None, None, b"", {"failed"}),
    "lost": (LOST, None, None, b"", FINISHED | UNFINISHED),
}


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    victim = Target(Path(tmp_path_factory.mktemp("attacked")))
    try:
        yield victim
    finally:
        victim.cluster.close()


@pytest.fixture
def hostile(target: Target) -> Iterator[Intruder]:
    """A registered hostile worker."""
    intruder = Intruder.greeted(target.port, target.key.worker_key, intruder_node(node_id=next(_node_ids)))
    intruder.send(msg.Leading(None), msg.Register(OFFER, (), (), None))
    intruder.receive(msg.Registered)
    yield intruder
    intruder.close()


@pytest.mark.parametrize("attack", ATTACKS.values(), ids=ATTACKS)
def test_task_stays_readable_via_api_after_worker_reports_malformed_result(
    target: Target, hostile: Intruder, attack: Any
) -> None:
    outcome, started_utc, ended_utc, encoded_report, states = attack
    (task_id,) = target.head.submit({"argv": ["true"], "constraints": ["kind=hostile"], "on_lost": "fail"})
    (assignment,) = hostile.receive(msg.Run).assignments
    now_utc = time.time()
    times = (now_utc if started_utc is None else started_utc, now_utc if ended_utc is None else ended_utc)
    hostile.send(msg.Finished((msg.AttemptEnded(assignment.key, int(outcome), *times, encoded_report),)))
    hostile.send(msg.Ping(1, 0.0))
    hostile.until_pong(1)
    for path in (f"/v1/tasks/{task_id}", f"/v1/tasks/{task_id}/attempts", "/v1/tasks", f"/v1/tasks/{task_id}/explain"):
        status, response = target.head.request("GET", path)
        assert status < 500, (path, response)
    target.head.request("POST", f"/v1/tasks/{task_id}/cancel")
    view = target.head.ok("GET", f"/v1/tasks/{task_id}")
    assert view["state"] in states | ({"cancelled", "cancelling"} if states & UNFINISHED else set()), view["state"]


def test_daemon_is_healthy_after_hostile_results(target: Target) -> None:
    target.assert_unharmed()
    assert "\x1b" not in target.head.log.read_text()


def test_hostile_result_table_has_at_least_25_cases() -> None:
    assert len(ATTACKS) >= 25
