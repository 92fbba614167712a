"""The state machine that terminates an attempt."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from signal import SIGKILL, SIGTERM

import pytest

from taskd.core.tasks.spec import ErrorInfo, Outcome, Report
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.shim.lifecycle import LEFTOVERS_S, AttemptLifecycle

EXITED_WELL = Report(exit_code=0)


def test_a_timeout_sends_term_and_then_kill() -> None:
    ending = AttemptLifecycle(0, timeout_s=10, grace_s=5)
    assert [ending.advance(now) for now in (9, 10, 14, 15, 16)] == [0, SIGTERM, 0, SIGKILL, 0]
    assert (ending.outcome(EXITED_WELL), ending.due_at) == (Outcome.TIMEOUT, math.inf)


def test_the_setup_does_not_count_towards_the_timeout() -> None:
    ending = AttemptLifecycle(0, timeout_s=10, grace_s=5)
    ending.suspend_timeout()
    assert ending.advance(100) == 0
    ending.restart_timeout(100)
    assert ending.due_at == 110


@pytest.mark.parametrize(("quiet_at", "term_at"), [(0, 10), (12, 12), (99, 14)])
def test_term_waits_a_bounded_time_for_a_save_and_the_grace_period_follows(quiet_at: int, term_at: int) -> None:
    ending = AttemptLifecycle(0, timeout_s=10, grace_s=16, term_delay_s=4)
    sent = {now: number for now in range(50) if (number := ending.advance(now, is_quiet=now >= quiet_at))}
    assert sent == {term_at: SIGTERM, term_at + 16: SIGKILL}


def test_a_command_that_ends_while_term_waits_keeps_its_outcome() -> None:
    ending = AttemptLifecycle(0, timeout_s=10, grace_s=16, term_delay_s=4)
    ending.advance(10, is_quiet=False)
    ending.on_exit()
    assert (ending.advance(20), ending.outcome(EXITED_WELL)) == (0, Outcome.OK)
    assert ending.leftovers_deadline(11) == 11 + LEFTOVERS_S


def test_a_command_that_exits_well_after_term_has_not_succeeded() -> None:
    ending = AttemptLifecycle(0, timeout_s=0, grace_s=30)
    ending.stop(1)
    assert (ending.advance(1), ending.due_at) == (SIGTERM, math.inf)
    ending.on_exit()
    assert (ending.outcome(EXITED_WELL), ending.leftovers_deadline(2)) == (Outcome.PREEMPTED, 32)


def test_the_first_cause_counts() -> None:
    ending = AttemptLifecycle(0, timeout_s=10, grace_s=5)
    ending.fail(ErrorInfo("first"), Outcome.OOM)
    ending.fail(ErrorInfo("second"), Outcome.LOST)
    assert (ending.advance(10), ending.error, ending.outcome(Report())) == (SIGKILL, ErrorInfo("first"), Outcome.OOM)


@pytest.mark.parametrize(
    ("report", "outcome"),
    [
        (Report(signal=11), Outcome.SIGNAL),
        (Report(exit_code=1), Outcome.EXIT_NONZERO),
        (Report(exit_code=0, error=ErrorInfo("InvalidJson")), Outcome.EXCEPTION),
        (Report(exit_code=0, error=ErrorInfo(MACHINE_ERROR)), Outcome.LOST),
    ],
)
def test_without_a_cause_of_ours_the_report_decides(report: Report, outcome: Outcome) -> None:
    assert AttemptLifecycle(0, 0, 5).outcome(report) is outcome


def test_in_any_order_of_events_no_signal_is_repeated_or_follows_the_exit() -> None:
    events: list[Callable[[AttemptLifecycle], object]] = [
        lambda ending: ending.stop(0),
        lambda ending: ending.fail(ErrorInfo("any")),
        AttemptLifecycle.force_stop,
        AttemptLifecycle.on_exit,
        bool,
    ]
    for story in itertools.product(events, repeat=5):
        ending = AttemptLifecycle(0, timeout_s=2, grace_s=1, term_delay_s=1)
        sent = []
        for now, event in enumerate(story):
            event(ending)
            if number := ending.advance(now, is_quiet=False):
                assert AttemptLifecycle.on_exit not in story[: now + 1]
                sent.append(number)
            assert ending.due_at > now
        assert sent in ([], [SIGTERM], [SIGKILL], [SIGTERM, SIGKILL])
        assert SIGKILL in sent or AttemptLifecycle.on_exit in story
