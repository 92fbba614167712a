"""`python -m tests.e2e.altered` runs taskd with a fake version, a test-controlled clock, or an injected bug.

ALTERED_VERSION and ALTERED_PROTOCOL override the versions. ALTERED_CLOCK is the path of a file with the seconds to add
to UTC. With ALTERED_RUN_QUEUE, the worker accepts tasks but never starts them. ALTERED_IDLE_S and ALTERED_STOPPED_S set
how long it takes for an idle reservation and a stopped worker to be reported as problems. ALTERED_PREEMPTION_S sets
both how long a task waits before it preempts others and how long those must have run.
"""

import os
import runpy
import time
from pathlib import Path

from msgspec.structs import replace

from taskd import version
from taskd.daemon import startup
from taskd.daemon.status import cluster_problems
from taskd.protocol import messages
from taskd.scheduler.leader import stalls
from taskd.worker.state.run_queue import RunQueue

if __name__ == "__main__":
    version.VERSION = os.environ.get("ALTERED_VERSION", version.VERSION)
    messages.PROTOCOL_VERSION = int(os.environ.get("ALTERED_PROTOCOL", messages.PROTOCOL_VERSION))
    stalls.IDLE_RESERVATION_S = float(os.environ.get("ALTERED_IDLE_S", stalls.IDLE_RESERVATION_S))
    cluster_problems.STOPPED_S = float(os.environ.get("ALTERED_STOPPED_S", cluster_problems.STOPPED_S))
    if clock := os.environ.get("ALTERED_CLOCK"):
        real_time = time.time
        time.time = lambda: real_time() + float(Path(clock).read_text())
    if seconds := float(os.environ.get("ALTERED_PREEMPTION_S", "0")):
        original = startup.scheduler_settings
        startup.scheduler_settings = lambda config: replace(
            original(config), preemption_wait_s=seconds, preemption_exempt_s=seconds
        )
    if "ALTERED_RUN_QUEUE" in os.environ:
        RunQueue.pop_startable = lambda self, running_count: []  # type: ignore[method-assign]
    runpy.run_module("taskd", run_name="__main__")
