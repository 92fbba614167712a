"""Runs a daemon that logs slow event loop iterations, during which no request is served.

`python -m bench.slow_iterations start ...` is `taskd start ...` on the standard asyncio loop. The log gets one line per
slow iteration, with its duration and the code locations sampled every few milliseconds. Durations are CPU time, because
time taken by other processes on a busy machine is not the daemon's fault. They are normalized to a machine on which
`calibrate` takes CALIBRATION_S, because shared caches inflate CPU time too.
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
    """Return the CPU seconds of a fixed workload (best of two runs)."""
    taken = []
    for _ in range(2):
        begun = time.thread_time()
        known = {number.to_bytes(16): (number, str(number)) for number in range(3000)}
        for key in list(known):
            del known[key]
        taken.append(time.thread_time() - begun)
    return min(taken)


def slow_turns(log: Path) -> list[tuple[float, str]]:
    """Return the milliseconds and code locations of each slow iteration in a daemon's log, slowest first."""
    found = re.findall(r"^slow turn: ([0-9.]+) ms in (.*)$", log.read_text(), re.MULTILINE)
    return sorted(((float(took_ms), places) for took_ms, places in found), reverse=True)


def watch() -> None:
    """Patch all asyncio event loops to log their slow iterations."""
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
    sys.modules["uvloop"] = None  # type: ignore[assignment] # uvloop cannot be instrumented.
    watch()
    from taskd.cli.main import main

    main()
