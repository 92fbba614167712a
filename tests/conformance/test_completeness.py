"""Fails if the fake has a method that this suite does not run, and that is not listed here with a reason.

It sees methods, not branches. In particular, the suite talks only to a leader, so a fake follower is never compared.
"""

import json
import subprocess
import sys

from tests.conformance.unexecuted import method_code
from tests.support.modules import ROOT

# Methods that are not part of the service: tests call them to set up a situation or to send a request.
CONTROLS = {
    "FakeService": {"add", "call", "request", "response"},
    "FakeWatch": {"stop"},
    "ScriptedService": {"change_cluster", "run_queued"},
}
# Methods that only record their arguments, or return a constant or what a test has stored.
CANNED = {
    "FakeService": {
        "absent_archives", "audit", "backup", "clean_archives", "delayed_tasks", "end_executor", "enter", "events",
        "explain_spec", "file_store", "forward_to_local_worker", "handler", "handlers", "is_access_revoked",
        "is_any_scheduler_offline", "is_excluded", "is_offline", "is_provisional", "key_ids", "limits", "live",
        "local_reads", "metrics", "new_task_id", "newest_metrics", "now_utc", "output", "protect_files",
        "protecting_archives", "query_directories", "read_stream", "ready", "reload", "reported_progress", "requeue",
        "running_on", "send_signal", "services", "set_pause", "status", "stored_series", "uploading_archive",
        "wait_for_offers", "worker_sizes", "would_reject",
    },
    "ScriptedService": {"explain_spec", "status"},
}  # fmt: skip
LISTED = {f"{owner}.{name}" for table in (CONTROLS, CANNED) for owner, names in table.items() for name in names}


def test_every_method_of_the_fake_is_compared_or_listed():
    run = subprocess.run(
        [sys.executable, "-m", "tests.conformance.unexecuted"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stdout + run.stderr
    unexecuted = set(json.loads(run.stdout.splitlines()[-1]))
    assert unexecuted - LISTED == set(), "add a conformance test for these methods, or list them"


def test_listed_methods_exist():
    assert LISTED - {code.co_qualname for code in method_code()} == set()
