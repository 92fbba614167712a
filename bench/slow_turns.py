"""A daemon whose event loop notes the turns in which it is busy for long: nobody is answered meanwhile.

`python -m bench.slow_turns start ...` is `taskd start ...` on asyncio's own loop. Its log gets a line for
each slow turn: its milliseconds, and where it was looked at every few of them. They are CPU time, because what other
processes take of a busy machine is no fault of the daemon. They are counted as on a machine where `unit` takes UNIT_S,
because CPU time grows too where caches are shared.
"""

from __future__ import annotations

import re
import signal
import sys
import time
from asyncio import base_events
from pathlib import Path
from types import FrameType
from typing import Any

NOTED_S = 0.010
LOOK_S = 0.004  # Of CPU time.
UNIT_S = 0.0007


def unit() -> float:
    """CPU seconds of a piece of work that is always the same, the shorter of two."""
    taken = []
    for _ in range(2):
        begun = time.thread_time()
        known = {number.to_bytes(16): (number, str(number)) for number in range(3000)}
        for key in list(known):
            del known[key]
        taken.append(time.thread_time() - begun)
    return min(taken)


def slow_turns(log: Path) -> list[tuple[float, str]]:
    """Milliseconds of the slow turns that a daemon has noted, and where it was; the slowest first."""
    found = re.findall(r"^slow turn: ([0-9.]+) ms in (.*)$", log.read_text(), re.MULTILINE)
    return sorted(((float(took_ms), places) for took_ms, places in found), reverse=True)


def watch() -> None:
    """Note slow turns of all loops from now on."""
    clock = time.thread_time
    places: dict[str, None] = {}
    base: Any = base_events.BaseEventLoop
    run_turn = base._run_once

    def look(_number: int, frame: FrameType | None) -> None:
        while frame is not None and "/taskd/" not in frame.f_code.co_filename:
            frame = frame.f_back
        if frame is not None:
            places[f"{Path(frame.f_code.co_filename).stem}.{frame.f_code.co_name}:{frame.f_lineno}"] = None

    def turn(loop: Any) -> None:
        places.clear()
        begun = clock()
        run_turn(loop)
        took_s = clock() - begun
        if took_s > NOTED_S:
            took_ms = 1e3 * took_s / max(1.0, unit() / UNIT_S)
            print(f"slow turn: {took_ms:.1f} ms in {', '.join(places)}", file=sys.stderr, flush=True)

    base._run_once = turn
    signal.signal(signal.SIGPROF, look)
    signal.setitimer(signal.ITIMER_PROF, LOOK_S, LOOK_S)


if __name__ == "__main__":
    sys.modules["uvloop"] = None  # type: ignore[assignment]  # Its loop cannot be looked into.
    watch()
    from taskd.cli.main import main

    main()
