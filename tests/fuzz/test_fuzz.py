"""Feeds 50,000 fuzzed frames: none may crash or hang a session or a core, and none from a worker may change the leader.
`make fuzz N=1000000` runs more.
"""

from collections.abc import Callable
from random import Random

import pytest

from taskd.protocol import messages as msg
from taskd.scheduler.election.leadership import Leadership
from tests.fuzz.__main__ import run
from tests.fuzz.targets import FuzzCounters, fuzz_cluster

FRAMES = 50_000


def test_no_fuzzed_frame_causes_crash_or_hang() -> None:
    counters = run(seed=7_000_000, count=FRAMES)
    assert counters.frames >= FRAMES
    assert counters.rejected > FRAMES / 10, "too few frames were invalid"
    assert set(counters.accepted) == {kind.__name__ for kind in msg.MAY_SEND} - {"Hello", "Ping", "Pong", "Goodbye"}


def test_fuzzer_detects_injected_bug_that_lets_worker_force_leader_to_step_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Reintroduces a past vulnerability: a worker reports a term, and the leader steps down."""
    observe_term = Leadership._observe_term

    def trust_worker(self: Leadership, sender: int, do: Callable[[], None], now: float) -> bool:
        is_possible = observe_term(self, sender, do, now)
        if not is_possible and self.leader is not None:
            self._step_down("a worker says so", now)
        return is_possible

    monkeypatch.setattr(Leadership, "_observe_term", trust_worker)

    def fuzz() -> None:
        for seed in range(20):
            fuzz_cluster(Random(seed), FuzzCounters(), 300, with_scheduler=False)

    with pytest.raises(AssertionError, match=r"leads|change of leaders"):
        fuzz()
