"""Feeds 50,000 fuzzed frames: none may crash or hang a session or a core, and none from a worker may change the leader.
`make fuzz N=1000000` runs more.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from taskd.protocol import messages as msg
from taskd.scheduler.election.leadership import Leadership
from tests.fuzz.__main__ import run
from tests.fuzz.targets import Tally, play_world

FRAMES = 50_000


def test_no_frame_breaks_anything() -> None:
    tally = run(seed=7_000_000, count=FRAMES)
    assert tally.frames >= FRAMES
    assert tally.refused > FRAMES / 10, "too few frames were invalid"
    assert set(tally.taken) == {kind.__name__ for kind in msg.MAY_SEND} - {"Hello", "Ping", "Pong", "Goodbye"}


def test_the_fuzzer_notices_a_core_that_believes_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reintroduces a past vulnerability: a worker reports a term, and the leader steps down."""
    learn = Leadership._observe_term

    def believe(self: Leadership, sender: int, do: Callable[[], None], now: float) -> bool:
        is_possible = learn(self, sender, do, now)
        if not is_possible and self.leader is not None:
            self._step_down("a worker says so", now)
        return is_possible

    monkeypatch.setattr(Leadership, "_observe_term", believe)

    def play() -> None:
        for seed in range(20):
            play_world(Random(seed), Tally(), 300, with_scheduler=False)

    with pytest.raises(AssertionError, match=r"leads|change of leaders"):
        play()
