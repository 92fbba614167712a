"""The leader's approximate call statistics, compared with exact values."""

from math import ceil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import RUNNING, Outcome, Record, TaskSpec
from taskd.core.tasks.task import Task
from taskd.protocol.messages import AttemptEnded, AttemptKey, Offer, ServiceInfo, Term
from taskd.scheduler.leader import call_history
from taskd.scheduler.leader.call_history import STEP_S, STEPS, CallHistory
from taskd.scheduler.leader.worker_registry import WorkerRegistry

WINDOW_S = STEP_S * STEPS
KEY = AttemptKey(bytes(16), 1, Term(1, 1, 1), 1)
SHOP = ServiceInfo("shop", ("mail", "invoice"))


class CallRecorder:
    def __init__(self) -> None:
        registry = WorkerRegistry()
        self.worker = registry.get_or_add(11)
        self.offer(SHOP)
        self.history = CallHistory()

    def offer(self, *services: ServiceInfo) -> None:
        self.worker.set_offer(Offer(4, {}, {}, (), services=services))

    def record(self, now: float, duration_s: float = 1.0, outcome: Outcome = Outcome.OK, type: str = "mail") -> None:
        task = Task(bytes(16), TaskSpec(type), b"", RUNNING, Record([]))
        self.history.record(self.worker, [(task, AttemptEnded(KEY, outcome, 1.0, 1.0 + duration_s))], now)

    def count(self, key: str | tuple[int, str], now: float) -> int | None:
        summary = self.history.summary(key, now)
        return None if summary is None else sum(summary.calls)


@given(st.lists(st.tuples(st.floats(0, 2 * WINDOW_S), st.floats(0.001, 3600), st.booleans()), min_size=1))
def test_call_counts_are_exact_and_duration_quantiles_within_five_percent(
    calls: list[tuple[float, float, bool]],
) -> None:
    recorder = CallRecorder()
    calls.sort()
    for at, duration_s, has_failed in calls:
        recorder.record(at, duration_s, Outcome.EXCEPTION if has_failed else Outcome.OK)
    now = calls[-1][0]
    window_s = recorder.history.window_s(now)
    assert min(now, WINDOW_S - STEP_S) <= window_s <= WINDOW_S
    recent = [call for call in calls if call[0] >= round(now - window_s)]
    durations_s = sorted(duration_s for _, duration_s, _ in recent)
    for key in ("mail", (11, "shop")):
        summary = recorder.history.summary(key, now)
        assert summary is not None
        assert (sum(summary.calls), sum(summary.failures)) == (len(recent), sum(call[2] for call in recent))
        assert summary.median_s == pytest.approx(durations_s[ceil(0.5 * len(recent)) - 1], rel=0.05)
        assert summary.p95_s == pytest.approx(durations_s[ceil(0.95 * len(recent)) - 1], rel=0.05)


def test_failed_calls_and_task_types_expire_from_history_window() -> None:
    recorder = CallRecorder()
    recorder.record(0.0, outcome=Outcome.TIMEOUT)
    for now, count in ((WINDOW_S - 1, 1), (WINDOW_S, 0)):
        summary = recorder.history.summary("mail", now)
        assert summary is not None
        assert len(summary.failed_tasks) == len(recorder.history.types(now)) == count


def test_preempted_attempt_is_not_counted() -> None:
    recorder = CallRecorder()
    recorder.record(0.0, outcome=Outcome.PREEMPTED)
    assert recorder.count("mail", 0.0) == 0


def test_call_finishing_after_service_deregisters_is_still_attributed_to_it() -> None:
    recorder = CallRecorder()
    call = Task(bytes(16), TaskSpec("mail"), b"", RUNNING, Record([]))
    call.scheduling_class = SchedulingClass(call.spec)
    recorder.worker.assign(call)
    recorder.offer()
    recorder.record(0.0)
    assert (recorder.count((11, "shop"), 0.0), recorder.count((11, ""), 0.0)) == (1, 0)


def test_task_types_beyond_series_limit_are_not_tracked_until_others_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_history, "SERIES_MAX", 2)
    recorder = CallRecorder()
    recorder.record(0.0)
    recorder.record(0.0, type="invoice")
    assert recorder.count("invoice", 0.0) is None
    recorder.record(WINDOW_S, type="invoice")
    assert recorder.count("invoice", WINDOW_S) == 1
