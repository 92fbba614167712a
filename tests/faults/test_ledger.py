"""The oracle for calls accepts a correct history, and rejects each kind of wrong one."""

from dataclasses import replace
from typing import Any

import pytest

from tests.faults.fault import MayFail, MayRepeat
from tests.faults.lab import HEALTHY_WORKER, WORKER, Json
from tests.faults.ledger import LIMIT, MAX_CONCURRENT, Audit, Call, Step

RECOVERED_AT = 100.0
FIRST = Step("1", "first", is_limited=False)
SECOND = Step("2", "second", is_limited=False, previous=FIRST)
FAILED = {"state": "failed", "result": None, "error": None, "reason": "", "attempts": 3}


def call(step: Step, started_at: float, machine: str = WORKER, **changes: Any) -> Call:
    correct = Call(f"{step.id}@{started_at}", machine, step.id, step.id, started_at, started_at + 1, has_worked=True)
    return replace(correct, **changes)


def audit(steps: list[Step], *calls: Call, **changes: Any) -> Audit:
    """Return a history in which each task has the result of its last call."""
    values = {step.id: step.value for step in steps}
    results: dict[str, Json] = {
        it.task: {"state": "succeeded", "result": {"value": values[it.task], "call": it.id}} for it in calls
    }
    return replace(Audit(steps, results, calls, RECOVERED_AT), **changes)


def simultaneous(count: int, machine: str, *, is_limited: bool, is_repeated: bool = False, **changes: Any) -> Audit:
    steps = [Step(str(number), "step", is_limited) for number in range(count)]
    repeats = [call(steps[0], 5)] if is_repeated else []
    return audit(steps, *(call(step, 0, machine) for step in steps), *repeats, **changes)


CHAIN = audit([FIRST, SECOND], call(FIRST, 0), call(SECOND, 1))
LOST: dict[str, Any] = {"may_repeat": MayRepeat.LOST}
TIMED_OUT: dict[str, Any] = {"may_repeat": MayRepeat.FAILED, "is_repeated": True}
LOST_CHAIN = {"1": FAILED, "2": FAILED | {"state": "cancelled"}}

CORRECT = [
    CHAIN,
    audit([FIRST], call(FIRST, 0, ended_at=None, has_worked=False), call(FIRST, 5, HEALTHY_WORKER), **LOST),
    audit([FIRST, SECOND], results=LOST_CHAIN, may_fail=MayFail.LOST_TOO_OFTEN),
    audit([FIRST], call(FIRST, 0, HEALTHY_WORKER), call(FIRST, 5, HEALTHY_WORKER), may_repeat=MayRepeat.ANYWHERE),
    simultaneous(LIMIT, WORKER, is_limited=True),
    simultaneous(LIMIT + 1, WORKER, is_limited=True, **TIMED_OUT),
    simultaneous(MAX_CONCURRENT, WORKER, is_limited=False),
    simultaneous(MAX_CONCURRENT + 1, WORKER, is_limited=False, is_repeated=True, **LOST),
]
WRONG = [
    ("is lost", replace(CHAIN, results={"1": CHAIN.results["1"]})),
    ("nobody submitted", replace(CHAIN, steps=[FIRST])),
    ("did not succeed", audit([FIRST], results={"1": FAILED})),
    ("did not succeed", audit([FIRST], results={"1": FAILED | {"attempts": 1}}, may_fail=MayFail.LOST_TOO_OFTEN)),
    ("wrong result", replace(CHAIN, results={"1": CHAIN.results["1"], "2": CHAIN.results["1"]})),
    ("wrong result", audit([FIRST], call(FIRST, 0, has_worked=False))),
    ("before the previous step", audit([FIRST, SECOND], call(FIRST, 0), call(SECOND, 0.5))),
    ("upstream result", audit([FIRST, SECOND], call(FIRST, 0), call(SECOND, 1, upstream_error="running"))),
    ("Idempotency-Key", audit([FIRST], call(FIRST, 0), call(FIRST, 5, key="other"), **LOST)),
    ("2 times", audit([FIRST], call(FIRST, 0), call(FIRST, 5))),
    ("2 times", audit([FIRST], call(FIRST, 0, HEALTHY_WORKER), call(FIRST, 5, HEALTHY_WORKER), **LOST)),
    ("2 times", audit([FIRST], call(FIRST, RECOVERED_AT), call(FIRST, RECOVERED_AT + 5), **LOST)),
    ("under a limit", simultaneous(LIMIT + 1, WORKER, is_limited=True)),
    ("under a limit", simultaneous(LIMIT + 1, HEALTHY_WORKER, is_limited=True, **LOST)),
    ("max_concurrent", simultaneous(MAX_CONCURRENT + 1, WORKER, is_limited=False, **LOST)),
    ("max_concurrent", simultaneous(MAX_CONCURRENT + 1, WORKER, is_limited=False, **TIMED_OUT)),
]


@pytest.mark.parametrize("history", CORRECT)
def test_correct_history_is_accepted(history: Audit) -> None:
    assert list(history.violations()) == []


@pytest.mark.parametrize(("phrase", "history"), WRONG)
def test_wrong_history_is_rejected(phrase: str, history: Audit) -> None:
    (violation,) = history.violations()
    assert phrase in violation
