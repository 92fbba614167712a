"""Flap damping: how long a reconnected scheduler remains a standby."""

import pytest

from taskd.scheduler.replication.flaps import HISTORY_S, STEADY_S, WAIT_MAX_S, FlapDetector


@pytest.mark.parametrize(
    ("times", "wait_s"), [(0, 10.0), (1, 10.0), (2, 20.0), (3, 40.0), (9, WAIT_MAX_S), (99, WAIT_MAX_S)]
)
def test_each_disconnect_doubles_delay_before_scheduler_may_lead(times: int, wait_s: float) -> None:
    flaps = FlapDetector()
    for number in range(times):
        flaps.record_disconnect(7, float(number))
    assert flaps.leadership_delay_s(7, float(times), 10.0) == wait_s
    assert flaps.leadership_delay_s(8, float(times), 10.0) == 10.0


def test_flaps_expire_after_an_hour() -> None:
    flaps = FlapDetector()
    flaps.record_disconnect(7, 0.0)
    flaps.record_disconnect(7, 1.0)
    assert flaps.leadership_delay_s(7, HISTORY_S - 1, 10.0) == 20.0
    assert flaps.leadership_delay_s(7, HISTORY_S + 1, 10.0) == 10.0
    flaps.record_disconnect(7, 2 * HISTORY_S)
    assert flaps.leadership_delay_s(7, 2 * HISTORY_S, 10.0) == 10.0


def test_flapping_does_not_change_zero_or_very_long_configured_leadership_delay() -> None:
    flaps = FlapDetector()
    for _ in range(5):
        flaps.record_disconnect(7, 0.0)
    assert flaps.leadership_delay_s(7, 1.0, 3600.0) == 3600.0
    assert flaps.leadership_delay_s(7, 1.0, 0.0) == 0.0


def test_peer_is_flapping_after_many_disconnects_until_stable() -> None:
    flaps = FlapDetector()
    for now in (0.0, 12.0, 24.0, 36.0):
        flaps.record_disconnect(7, now)
        assert not flaps.is_flapping(7, now), "a few restarts are not flapping"
    flaps.record_disconnect(7, 48.0)
    assert flaps.is_flapping(7, 48.0 + STEADY_S - 1)
    assert not flaps.is_flapping(7, 48.0 + STEADY_S)
    flaps.record_disconnect(7, 100.0)
    assert not flaps.is_flapping(7, 100.0), "a single disconnect must not count as flapping again"
