"""`python -m tests.e2e.altered` runs taskd with a fake version, a test-controlled clock, or an injected bug.

FAKE_VERSION and FAKE_PROTOCOL override the versions. FAKE_CLOCK is the path of a file with the seconds to add to UTC.
With STUCK_RUN_QUEUE, the worker accepts tasks but never starts them.
"""

import os
import runpy
import time
from pathlib import Path

from taskd import version
from taskd.protocol import messages
from taskd.worker.state.run_queue import RunQueue

if __name__ == "__main__":
    version.VERSION = os.environ.get("FAKE_VERSION", version.VERSION)
    messages.PROTOCOL_VERSION = int(os.environ.get("FAKE_PROTOCOL", messages.PROTOCOL_VERSION))
    if clock := os.environ.get("FAKE_CLOCK"):
        real_time = time.time
        time.time = lambda: real_time() + float(Path(clock).read_text())
    if "STUCK_RUN_QUEUE" in os.environ:
        RunQueue.pop_startable = lambda self, running_count: []
    runpy.run_module("taskd", run_name="__main__")
