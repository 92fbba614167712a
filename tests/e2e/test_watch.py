"""`taskd status -w` with real daemons."""

import signal
import subprocess
import sys

from tests.support.replicas import Replicas


def test_status_watch_shows_new_leader_after_failover(pair: Replicas) -> None:
    pair.wait_until_converged()
    command = [sys.executable, "-m", "taskd", "status", "-w", "--socket", str(pair.workers[0].socket)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        assert any("healthy" in line for line in watching.stdout)
        assert any(line.startswith("worker2 ") for line in watching.stdout)
        pair.schedulers[0].kill()
        assert any("scheduler2 leads" in line for line in watching.stdout)
        pair.schedulers[0].start()
        watching.send_signal(signal.SIGINT)
        assert watching.communicate(timeout=20)[1] == "\n"
