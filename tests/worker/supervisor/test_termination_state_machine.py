"""The state machine that terminates an attempt."""

import itertools
import math
from collections.abc import Callable
from signal import SIGKILL, SIGTERM

import pytest

from taskd.core.tasks.spec import ErrorInfo, Outcome, Report
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.shim.lifecycle import LEFTOVERS_S, AttemptLifecycle

CLEAN_EXIT = Report(exit_code=0)


def test_timeout_sends_sigterm_then_sigkill() -> None:
    termination = AttemptLifecycle(0, timeout_s=10, grace_s=5)
    assert [termination.advance(now) for now in (9, 10, 14, 15, 16)] == [0, SIGTERM, 0, SIGKILL, 0]
    assert (termination.outcome(CLEAN_EXIT), termination.due_at) == (Outcome.TIMEOUT, math.inf)


def test_setup_time_before_command_starts_does_not_count_toward_timeout() -> None:
    termination = AttemptLifecycle(0, timeout_s=10, grace_s=5)
    termination.suspend_timeout()
    assert termination.advance(100) == 0
    termination.restart_timeout(100)
    assert termination.due_at == 110


@pytest.mark.parametrize(("quiet_at", "term_at"), [(0, 10), (12, 12), (99, 14)])
def test_sigterm_waits_limited_time_for_checkpoint_write_then_grace_period_starts(quiet_at: int, term_at: int) -> None:
    termination = AttemptLifecycle(0, timeout_s=10, grace_s=16, term_delay_s=4)
    sent = {now: number for now in range(50) if (number := termination.advance(now, is_quiet=now >= quiet_at))}
    assert sent == {term_at: SIGTERM, term_at + 16: SIGKILL}


def test_command_exiting_0_before_delayed_timeout_sigterm_still_succeeds() -> None:
    termination = AttemptLifecycle(0, timeout_s=10, grace_s=16, term_delay_s=4)
    termination.advance(10, is_quiet=False)
    termination.on_exit()
    assert (termination.advance(20), termination.outcome(CLEAN_EXIT)) == (0, Outcome.OK)
    assert termination.leftovers_deadline(11) == 11 + LEFTOVERS_S


def test_exit_code_0_after_sigterm_is_reported_as_preempted() -> None:
    termination = AttemptLifecycle(0, timeout_s=0, grace_s=30)
    termination.stop(1)
    assert (termination.advance(1), termination.due_at) == (SIGTERM, math.inf)
    termination.on_exit()
    assert (termination.outcome(CLEAN_EXIT), termination.leftovers_deadline(2)) == (Outcome.PREEMPTED, 32)


def test_grace_period_of_call_only_postpones_leftovers_deadline() -> None:
    termination = AttemptLifecycle(0, timeout_s=0, grace_s=0)
    termination.spare_leftovers(until=30)
    termination.spare_leftovers(until=20)
    termination.on_exit()
    assert (termination.leftovers_deadline(1), termination.leftovers_deadline(40)) == (30, 40 + LEFTOVERS_S)


def test_attempt_reports_first_of_several_failure_causes() -> None:
    termination = AttemptLifecycle(0, timeout_s=10, grace_s=5)
    termination.fail(ErrorInfo("first"), Outcome.OOM)
    termination.fail(ErrorInfo("second"), Outcome.LOST)
    assert (termination.advance(10), termination.error, termination.outcome(Report())) == (
        SIGKILL,
        ErrorInfo("first"),
        Outcome.OOM,
    )


@pytest.mark.parametrize(
    ("report", "outcome"),
    [
        (Report(signal=11), Outcome.SIGNAL),
        (Report(exit_code=1), Outcome.EXIT_NONZERO),
        (Report(exit_code=0, error=ErrorInfo("InvalidJson")), Outcome.EXCEPTION),
        (Report(exit_code=0, error=ErrorInfo(MACHINE_ERROR)), Outcome.LOST),
    ],
)
def test_exit_status_determines_outcome_when_attempt_was_not_terminated(report: Report, outcome: Outcome) -> None:
    assert AttemptLifecycle(0, 0, 5).outcome(report) is outcome


def test_no_signal_is_repeated_or_sent_after_exit_in_any_event_order() -> None:
    events: list[Callable[[AttemptLifecycle], object]] = [
        lambda termination: termination.stop(0),
        lambda termination: termination.fail(ErrorInfo("any")),
        AttemptLifecycle.force_stop,
        AttemptLifecycle.on_exit,
        bool,
    ]
    for sequence in itertools.product(events, repeat=5):
        termination = AttemptLifecycle(0, timeout_s=2, grace_s=1, term_delay_s=1)
        sent = []
        for now, event in enumerate(sequence):
            event(termination)
            if number := termination.advance(now, is_quiet=False):
                assert AttemptLifecycle.on_exit not in sequence[: now + 1]
                sent.append(number)
            assert termination.due_at > now
        assert sent in ([], [SIGTERM], [SIGKILL], [SIGTERM, SIGKILL])
        assert SIGKILL in sent or AttemptLifecycle.on_exit in sequence
