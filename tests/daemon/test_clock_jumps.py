"""Detection of wall clock jumps."""

from taskd.daemon.status.clock_jumps import ACCEPTED_AFTER_S, ClockJumpDetector


def problem_texts(jumps: ClockJumpDetector, offset_s: float, now: float) -> list[str]:
    return [problem.text for problem in jumps.problems(offset_s, now)]


def test_small_corrections_do_not_accumulate_into_jump() -> None:
    jumps = ClockJumpDetector(0.0)
    assert not any(problem_texts(jumps, step, step) for step in range(100))


def test_clock_jump_warning_clears_when_clock_is_restored() -> None:
    jumps = ClockJumpDetector(0.0)
    assert problem_texts(jumps, 86_400.0, 1.0) == ["the clock has jumped forward by 1d"]
    assert problem_texts(jumps, 0.5, 9.0) == []
    assert problem_texts(jumps, 0.5, 1.0 + ACCEPTED_AFTER_S) == []


def test_warning_about_permanent_clock_jump_expires() -> None:
    jumps = ClockJumpDetector(0.0)
    assert problem_texts(jumps, -60.0, 5000.0) == problem_texts(jumps, -60.0, 4999.0 + ACCEPTED_AFTER_S) != []
    assert problem_texts(jumps, -60.0, 5000.0 + ACCEPTED_AFTER_S) == []
