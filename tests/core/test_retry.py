"""Retry accounting and backoff delays."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.core.tasks import retry
from taskd.core.tasks.spec import Attempt, Backoff, Outcome, Record
from taskd.protocol.messages import Term
from taskd.util.formats.limits import RETRIES_MAX


def record(*outcomes: Outcome | None, started_utc: float = 5.0) -> Record:
    term = Term(1, 1, 1)
    return Record([Attempt(n, term, 1, 11, 1.0, started_utc, outcome=outcome) for n, outcome in enumerate(outcomes, 1)])


class ConstantRandom(Random):
    """A Random whose `random` always returns the same value in [0, 1)."""

    def __init__(self, value: float) -> None:
        super().__init__()
        self.value = value

    def random(self) -> float:
        return self.value


@given(
    st.builds(
        Backoff,
        initial_s=st.floats(0, 1e6),
        factor=st.floats(1, 1e6),
        max_s=st.floats(0, 1e9),
        jitter=st.floats(0, 1),
    ),
    st.integers(1, RETRIES_MAX + 1),
    st.integers(0, 100),
)
def test_backoff_stays_within_jitter_bounds(backoff: Backoff, count: int, seed: int) -> None:
    wait_s = retry.backoff_delay_s(backoff, count, Random(seed))
    try:
        base_s = min(backoff.initial_s * backoff.factor ** (count - 1), backoff.max_s)
    except OverflowError:
        base_s = backoff.max_s if backoff.initial_s else 0.0
    assert base_s * (1 - backoff.jitter) <= wait_s <= base_s * (1 + backoff.jitter)


@pytest.mark.parametrize(("count", "plain_s"), [(1, 10.0), (2, 30.0), (3, 90.0), (4, 100.0), (10_000, 100.0)])
def test_backoff_grows_exponentially_up_to_max(count: int, plain_s: float) -> None:
    backoff = Backoff(initial_s=10.0, factor=3.0, max_s=100.0, jitter=0.5)
    assert retry.backoff_delay_s(backoff, count, ConstantRandom(0.5)) == pytest.approx(plain_s)
    assert retry.backoff_delay_s(backoff, count, ConstantRandom(0.0)) == pytest.approx(plain_s * 0.5)
    assert retry.backoff_delay_s(backoff, count, ConstantRandom(1 - 1e-12)) == pytest.approx(plain_s * 1.5)


def test_zero_backoff_stays_zero_when_factor_overflows() -> None:
    assert retry.backoff_delay_s(Backoff(initial_s=0.0, factor=1e6), RETRIES_MAX, ConstantRandom(0.5)) == 0.0


def test_lost_and_preempted_attempts_do_not_count_against_retries() -> None:
    assert retry.count_failures(record(*Outcome, None)) == len(Outcome) - 5
    assert retry.count_failures(record(Outcome.OK, Outcome.LOST, Outcome.PREEMPTED, None)) == 0


def test_only_started_attempts_count_toward_lost_attempt_limit() -> None:
    assert retry.count_losses(record(Outcome.LOST, Outcome.SIGNAL, Outcome.LOST, None).attempts) == 2
    assert retry.count_losses(record(Outcome.LOST, Outcome.LOST, started_utc=0.0).attempts) == 0


def test_attempts_lost_before_starting_count_fractionally_toward_lost_attempt_limit() -> None:
    assert retry.count_losses(record(*[Outcome.LOST] * 19, started_utc=0.0).attempts) == 1
    assert retry.count_losses(record(*[Outcome.LOST] * 20, started_utc=0.0).attempts) == 2
