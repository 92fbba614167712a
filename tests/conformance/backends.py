"""The two implementations under test, with the same controls for what the API cannot do.

Each has a scheduler `head` and a worker `arm`, and runs the commands and handlers that ScriptedService lists.
"""

from pathlib import Path

from msgspec.structs import replace

from taskd.schema.cluster import EventView
from tests.support.cluster import Cluster, eventually, free_port
from tests.support.scripted_service import ARM

_HOLD = """
touch "$CONTROLS/ready"
until [ -e "$CONTROLS/release" ]; do
    if [ -e "$CONTROLS/output" ]; then mv "$CONTROLS/output" "$CONTROLS/taken"; cat "$CONTROLS/taken"; fi
    sleep 0.02
done
exit 0
"""
_WRITE_ERRORS = 'for line; do echo "$line" >&2; done'
# Real versions of the commands that ScriptedService imitates. `true` exists already, and `expire` never starts.
PROGRAMS = {
    "hold": _HOLD,
    "stubborn": f"""trap 'touch "$CONTROLS/signalled"' TERM; {_HOLD}""",
    "print": f'echo "$1"; shift; {_WRITE_ERRORS}',
    "exit": f'code=$1; shift; {_WRITE_ERRORS}; exit "$code"',
    "signal": 'kill -"$1" $$',
    "timeout": "exec sleep 1000",
}
_NO_DISCOVERY = {"TASKD_NETWORK_MDNS": "false"}
_WORKER_ENV = {
    **_NO_DISCOVERY,
    "TASKD_WORKER_HANDLERS": "handlers_for_conformance",
    "TASKD_WORKER_HANDLER_PATH": str(Path(__file__).parent),
    "TASKD_WORKER_SLOTS": "4",
    "TASKD_WORKER_TASK_USER": "self",  # Other users cannot enter pytest's temporary directories.
}


class FakeBackend:
    def __init__(self, daemon):
        self.socket = daemon.path
        self.command_env = {}
        self.held_call = {"type": "hold"}
        self._daemon = daemon
        # The fake filters events, but does not produce them.
        daemon.service.event_views = [EventView(kind, 1.0, node_id=ARM) for kind in ("node.drained", "node.resumed")]

    def wait_until_held(self):
        """Do nothing, because a fake command needs no time to start."""

    def wait_until_signalled(self):
        """Do nothing, because a fake command receives no signals."""

    def write(self, text):
        self._daemon.write(text)

    def release(self):
        self._daemon.release("released")

    def add_stopped_worker(self, name):
        service = self._daemon.service
        view = replace(service.nodes_by_id[ARM], node_id=ARM + 1, name=name, state="stopped")
        service.nodes_by_id[view.node_id] = view


class RealCluster(Cluster):
    def __init__(self, directory):
        super().__init__(directory)
        self.address = f"127.0.0.1:{free_port()}"
        self.programs = directory / "bin"

    def start(self):
        self.programs.mkdir()
        for name, script in PROGRAMS.items():
            (self.programs / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.programs / name).chmod(0o755)
        self.add("head", "scheduler", "--listen", self.address, env=_NO_DISCOVERY).start()
        self.add("arm", "worker", "--join", self.address, env=_WORKER_ENV).start()
        self.wait_for_workers(1)
        return self


class RealBackend:
    """One test's use of a shared cluster. `controls` is an empty directory, which held commands watch."""

    def __init__(self, cluster, controls):
        self.socket = cluster.head.socket
        self.command_env = {"PATH": f"{cluster.programs}:/usr/bin:/bin", "CONTROLS": str(controls)}
        self.held_call = {"type": "hold", "params": {"controls": str(controls)}}
        self._cluster = cluster
        self._controls = controls

    def wait_until_held(self):
        """Wait until a held command has set up its signal handling, which is after its task counts as running."""
        eventually((self._controls / "ready").exists)

    def wait_until_signalled(self):
        """Wait until `stubborn` has received SIGTERM, and thus until its worker knows about the cancellation."""
        eventually((self._controls / "signalled").exists)

    def write(self, text):
        """Make the held command write to stdout. Read that output before the next `write` or `release`."""
        draft = self._controls / "draft"
        draft.write_text(text)
        draft.rename(self._controls / "output")

    def release(self):
        """Make the held commands exit with code 0, and the held calls return "released"."""
        (self._controls / "release").touch()

    def add_stopped_worker(self, name):
        head = self._cluster.head
        worker = self._cluster.add(name, "worker", "--join", self._cluster.address, env=_NO_DISCOVERY).start()
        self._cluster.wait_for_workers(2)
        worker.stop()
        eventually(lambda: head.ok("GET", f"/v1/nodes/{name}")["state"] == "stopped")

    def clean_up(self):
        """Undo whatever could affect the next test. Finished tasks stay."""
        head = self._cluster.head
        self.release()
        for schedule in head.ok("GET", "/v1/schedules")["schedules"]:
            head.ok("DELETE", f"/v1/schedules/{schedule['name']}")
        head.ok("POST", "/v1/tasks/cancel", {"states": ["unfinished"]})
        eventually(lambda: not head.ok("GET", "/v1/tasks?state=unfinished")["tasks"])
        for queue in head.ok("GET", "/v1/queues")["queues"]:
            head.ok("DELETE", f"/v1/queues/{queue['name']}")
        head.ok("POST", "/v1/nodes/arm/resume")
