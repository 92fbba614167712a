"""Detection of wall clock jumps."""

from __future__ import annotations

from taskd.daemon.status.clock_jumps import ACCEPTED_AFTER_S, ClockJumpDetector


def texts(jumps: ClockJumpDetector, offset_s: float, now: float) -> list[str]:
    return [problem.text for problem in jumps.problems(offset_s, now)]


def test_small_corrections_never_add_up_to_a_jump() -> None:
    jumps = ClockJumpDetector(0.0)
    assert not any(texts(jumps, step, step) for step in range(100))


def test_a_jump_ends_when_the_clock_is_set_back() -> None:
    jumps = ClockJumpDetector(0.0)
    assert texts(jumps, 86_400.0, 1.0) == ["the clock has jumped forward by 1d"]
    assert texts(jumps, 0.5, 9.0) == []
    assert texts(jumps, 0.5, 1.0 + ACCEPTED_AFTER_S) == []


def test_a_clock_that_stays_where_it_has_jumped_to_is_accepted() -> None:
    jumps = ClockJumpDetector(0.0)
    assert texts(jumps, -60.0, 5000.0) == texts(jumps, -60.0, 4999.0 + ACCEPTED_AFTER_S) != []
    assert texts(jumps, -60.0, 5000.0 + ACCEPTED_AFTER_S) == []
