"""Runs a daemon that logs slow event loop iterations, during which no request is served.

`python -m bench.slow_iterations start ...` is `taskd start ...` on the standard asyncio loop. The log gets one line per
slow iteration, with its duration and the code locations sampled every few milliseconds. Durations are CPU time, because
time taken by other processes on a busy machine is not the daemon's fault. They are normalized to a machine on which
`calibrate` takes CALIBRATION_S, because shared caches inflate CPU time too.
"""

import re
import signal
import sys
import time
from asyncio import base_events
from pathlib import Path
from types import FrameType
from typing import Any

LOG_THRESHOLD_S = 0.010
SAMPLE_INTERVAL_S = 0.004  # Of CPU time.
CALIBRATION_S = 0.0007


def calibrate() -> float:
    """Return the CPU seconds of a fixed workload (best of two runs)."""
    durations = []
    for _ in range(2):
        started_at = time.thread_time()
        table = {number.to_bytes(16): (number, str(number)) for number in range(3000)}
        for key in list(table):
            del table[key]
        durations.append(time.thread_time() - started_at)
    return min(durations)


def read_slow_iterations(log: Path) -> list[tuple[float, str]]:
    """Return the milliseconds and code locations of each slow iteration in a daemon's log, slowest first."""
    matches = re.findall(r"^slow iteration: ([0-9.]+) ms in (.*)$", log.read_text(), re.MULTILINE)
    return sorted(((float(took_ms), locations) for took_ms, locations in matches), reverse=True)


def install_profiler() -> None:
    """Patch all asyncio event loops to log their slow iterations."""
    clock = time.thread_time
    locations: dict[str, None] = {}
    base: Any = base_events.BaseEventLoop
    run_once = base._run_once

    def sample_stack(_number: int, frame: FrameType | None) -> None:
        while frame is not None and "/taskd/" not in frame.f_code.co_filename:
            frame = frame.f_back
        if frame is not None:
            locations[f"{Path(frame.f_code.co_filename).stem}.{frame.f_code.co_name}:{frame.f_lineno}"] = None

    def timed_run_once(loop: Any) -> None:
        locations.clear()
        started_at = clock()
        run_once(loop)
        took_s = clock() - started_at
        if took_s > LOG_THRESHOLD_S:
            took_ms = 1e3 * took_s / max(1.0, calibrate() / CALIBRATION_S)
            print(f"slow iteration: {took_ms:.1f} ms in {', '.join(locations)}", file=sys.stderr, flush=True)

    base._run_once = timed_run_once
    signal.signal(signal.SIGPROF, sample_stack)
    signal.setitimer(signal.ITIMER_PROF, SAMPLE_INTERVAL_S, SAMPLE_INTERVAL_S)


if __name__ == "__main__":
    sys.modules["uvloop"] = None  # type: ignore[assignment] # uvloop cannot be instrumented.
    install_profiler()
    from taskd.cli.main import main

    main()
