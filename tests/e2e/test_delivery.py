"""Tests that result files arrive however the command exits, even if the upload outlasts every grace period."""

import json
import os
import random
import signal
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import pytest

from taskd.client import endpoints
from taskd.core.tasks.checkpoints import latest_result_files
from taskd.core.tasks.spec import decode_record
from taskd.files.archive import read_members
from taskd.store.sqlite.schema import open_reader
from tests.support.cluster import Cluster, UnixConnection, eventually, supervisor_pid
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.replicas import store_of

REASON = lan_skip_reason()
pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(REASON is not None, reason=str(REASON))]

LINK_BYTES_PER_S = 250_000
# Takes 20 s to upload. A command gets at most its 1 s grace period, plus 10 s when its worker stops.
FILE_BYTES = 20 * LINK_BYTES_PER_S
WAIT_S = 150.0
SETTINGS = {
    "TASKD_NETWORK_MDNS": "false",
    "TASKD_NETWORK_PEER_TIMEOUT_S": "30",  # On a busy machine, the leader pauses for longer than the default.
    "TASKD_WORKER_TASK_USER": "self",
    "TASKD_WORKER_STOP_GRACE_S": "1",
    "TASKD_SCHEDULER_WORKER_GRACE_S": "60",  # With this many workers on a busy machine, a restart is slow.
}

# `save` writes the result file. `begin` signals to the test that the command is ready.
EXITS = "save; begin"
FAILS = "save; begin; exit 3"
SAVES_AT_TERM = "trap 'save; exit 0' TERM; sleep 1000 & begin; wait"
IGNORES_TERM = "trap '' TERM; save; begin; sleep 1000"
TAKES_MEMORY = f"save; begin; {sys.executable} -c 'import time; x = bytes(range(256)) * 2**20; time.sleep(1000)'"


class Machine:
    """A worker behind a slow link, and its one task."""

    def __init__(self, cluster: Cluster, network: Lan, number: int) -> None:
        self.head = cluster.head
        self.name = f"slow{number}"
        self.directory = cluster.directory / f"{self.name}-files"
        self.directory.mkdir()
        network.limit(number, LINK_BYTES_PER_S)
        settings = {**SETTINGS, "PATH": f"{self.directory}:{os.environ['PATH']}"}
        self.worker = cluster.add(
            self.name, "worker", "--join", "10.99.0.1:7710", env=settings, prefix=network.prefix(number)
        )
        self.content = random.Random(number).randbytes(FILE_BYTES)
        self.task = ""

    def start(self) -> None:
        """Start the worker and upload a file, so that its supervisor and both file servers are running."""
        self.worker.start()
        task = {"shell": "head -c 200K /dev/urandom >first", "fetch": ["first"], "constraints": [f"node={self.name}"]}
        (result,) = self.head.wait(self.head.submit(task), WAIT_S).values()
        assert result["state"] == "succeeded", result

    def run(self, script: str, **fields: Any) -> None:
        """Submit the command and wait until it signals that it is ready."""
        (self.directory / "state").write_bytes(self.content)
        functions = f"save() {{ cp {self.directory}/state saved; }}; begin() {{ touch {self.directory}/begun; }}"
        task = {"shell": f"{functions}; {script}", "fetch": ["saved"], "grace": 1, "name": self.name, **fields}
        (self.task,) = self.head.submit({**task, "constraints": [f"node={self.name}"]})
        eventually((self.directory / "begun").exists, WAIT_S)

    def wait_for_delivery(self) -> None:
        eventually(lambda: self.head.ok("GET", f"/v1/tasks/{self.task}/explain")["reason"] == "Delivery", WAIT_S)

    def first_attempt(self) -> dict[str, Any]:
        """Wait for the first attempt to finish and return it."""

        def finished_attempt() -> Any:
            attempt = self.head.ok("GET", f"/v1/tasks/{self.task}")["attempts"][0]
            return attempt if attempt["outcome"] else None

        attempt: dict[str, Any] = eventually(finished_attempt, WAIT_S)
        return attempt

    def state(self) -> str:
        state: str = self.head.ok("GET", f"/v1/tasks/{self.task}")["state"]
        return state

    def has_delivered(self) -> bool:
        """Whether the leader has the result file with the expected content."""
        # The API does not expose the files of a requeued task without `resume`.
        with closing(open_reader(store_of(self.head))) as database:
            record = database.execute("SELECT record FROM tasks WHERE id = ?", (UUID(self.task).bytes,)).get
        files = latest_result_files(decode_record(record).attempts)
        if files is None:
            return False
        connection = UnixConnection(self.head.socket, WAIT_S)
        try:
            connection.request("GET", f"/v1/files/{files.name}")
            members = read_members(connection.getresponse())  # type: ignore[arg-type]
            return {member.name: b"".join(content) for member, content in members} == {"saved": self.content}
        finally:
            connection.close()


# -- User actions ------------------------------------------------------------------------------------------------------


def cancel(machine: Machine) -> None:
    machine.head.ok("POST", "/v1/tasks/cancel", {"ids": [machine.task]})


def interrupt_run(machine: Machine) -> None:
    """Send the request that `taskd run` sends on Ctrl-C."""
    machine.head.ok("POST", "/v1/tasks/cancel", json.loads(endpoints.cancel_once(machine.task).body))


def cancel_by_filter(machine: Machine) -> None:
    machine.head.ok("POST", "/v1/tasks/cancel", {"names": [machine.name]})


def pause(machine: Machine) -> None:
    machine.worker.ok("POST", "/v1/node/pause", {"duration": 3600, "stop": True})


def drain(machine: Machine) -> None:
    machine.head.ok("POST", f"/v1/nodes/{machine.name}/drain", {})


def stop(machine: Machine) -> None:
    machine.worker.signal(signal.SIGTERM)


def upgrade(machine: Machine) -> None:
    machine.worker.signal(signal.SIGUSR2)
    assert machine.worker.wait_exit() == 0
    machine.worker.start()


def stop_supervisor(machine: Machine) -> None:
    os.kill(supervisor_pid(machine.worker.home), signal.SIGTERM)


def shut_down(machine: Machine) -> None:
    systemctl = machine.directory / "systemctl"
    systemctl.write_text("#!/bin/sh\necho stopping; exit 1\n")
    systemctl.chmod(0o755)
    stop(machine)


def block_files(machine: Machine) -> None:
    """Replace the socket with a regular file, so that the worker cannot repair it."""
    (machine.directory / "begun").replace((machine.worker.home / "files.sock").resolve())


delivering = Machine.wait_for_delivery


class DeliveryScenario(NamedTuple):
    """One way for an attempt to finish, and the expected result."""

    script: str
    steps: list[Callable[[Machine], None]]
    outcome: str
    state: str
    fields: dict[str, Any] = {}  # noqa: RUF012  # never changed
    lost_reason: str = ""


DELIVERED = {
    "exit": DeliveryScenario(EXITS, [], "ok", "succeeded"),
    "failure": DeliveryScenario(FAILS, [], "exit_nonzero", "failed"),
    "timeout": DeliveryScenario(SAVES_AT_TERM, [], "timeout", "timed_out", {"timeout": 3}),
    "timeout and KILL": DeliveryScenario(IGNORES_TERM, [], "timeout", "timed_out", {"timeout": 3}),
    "memory": DeliveryScenario(TAKES_MEMORY, [], "oom", "failed", {"memory": "100M"}),
    "cancel": DeliveryScenario(SAVES_AT_TERM, [cancel], "preempted", "cancelled"),
    "cancel and KILL": DeliveryScenario(IGNORES_TERM, [cancel], "signal", "cancelled"),
    "repeated Ctrl-C and cancel by filter": DeliveryScenario(
        SAVES_AT_TERM, [interrupt_run, delivering, cancel_by_filter, interrupt_run], "preempted", "cancelled"
    ),
    "pause --stop": DeliveryScenario(SAVES_AT_TERM, [pause], "preempted", "queued"),
    "stop": DeliveryScenario(SAVES_AT_TERM, [stop], "preempted", "queued"),
    "cancel, then upgrade": DeliveryScenario(SAVES_AT_TERM, [cancel, delivering, upgrade], "preempted", "cancelled"),
    "timeout, then stop": DeliveryScenario(SAVES_AT_TERM, [delivering, stop], "timeout", "timed_out", {"timeout": 3}),
    "failure, then pause --stop": DeliveryScenario(FAILS, [delivering, pause], "exit_nonzero", "failed"),
    "exit, then cancel": DeliveryScenario(EXITS, [delivering, cancel], "ok", "succeeded"),
    "exit, then pause --stop": DeliveryScenario(EXITS, [delivering, pause], "ok", "succeeded"),
    "exit, then drain": DeliveryScenario(EXITS, [delivering, drain], "ok", "succeeded"),
    "exit, then stop": DeliveryScenario(EXITS, [delivering, stop], "ok", "succeeded"),
    "exit, then upgrade": DeliveryScenario(EXITS, [delivering, upgrade], "ok", "succeeded"),
}
ABANDONED = {
    "second cancel": DeliveryScenario(
        SAVES_AT_TERM, [cancel, delivering, cancel], "preempted", "cancelled", {}, "the task was cancelled"
    ),
    "second Ctrl-C": DeliveryScenario(
        SAVES_AT_TERM, [stop, delivering, stop], "preempted", "queued", {}, "its worker was told a second time to stop"
    ),
    "shutdown": DeliveryScenario(
        EXITS, [delivering, shut_down], "preempted", "queued", {}, "the machine was shut down"
    ),
    "supervisor stop": DeliveryScenario(
        EXITS, [delivering, drain, stop_supervisor], "preempted", "queued", {}, "the task supervisor on its machine"
    ),
    "no progress": DeliveryScenario(
        SAVES_AT_TERM, [block_files, cancel], "preempted", "cancelled", {}, "the task had to stop"
    ),
}


@pytest.fixture
def network() -> Iterator[Lan]:
    with lan(1 + len(DELIVERED)) as created:
        yield created


@pytest.fixture
def cluster(network: Lan, tmp_path: Path) -> Iterator[Cluster]:
    """A scheduler on the first host."""
    created = Cluster(tmp_path)
    created.env = {}
    try:
        created.add("head", "scheduler", env=SETTINGS, prefix=network.prefix(1)).start()
        yield created
    finally:
        created.close()


def run_scenarios(
    scenarios: dict[str, DeliveryScenario], cluster: Cluster, network: Lan
) -> dict[str, tuple[Machine, dict[str, Any]]]:
    """Run the scenarios concurrently, each on its own machine. Return each one's machine and finished attempt."""
    machines = [Machine(cluster, network, 2 + index) for index in range(len(scenarios))]
    # On a busy machine, starting all processes concurrently would exceed the upload stall timeout.
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(Machine.start, machines))

    def run_one(scenario: DeliveryScenario, machine: Machine) -> tuple[Machine, dict[str, Any]]:
        machine.run(scenario.script, **scenario.fields)
        for step in scenario.steps:
            step(machine)
        return machine, machine.first_attempt()

    with ThreadPoolExecutor(len(scenarios)) as pool:
        return dict(zip(scenarios, pool.map(run_one, scenarios.values(), machines), strict=True))


def test_slow_result_upload_completes_however_attempt_finishes(cluster: Cluster, network: Lan) -> None:
    results = run_scenarios(DELIVERED, cluster, network)
    found = {
        name: (attempt["outcome"], machine.state(), machine.has_delivered())
        for name, (machine, attempt) in results.items()
    }
    assert found == {name: (scenario.outcome, scenario.state, True) for name, scenario in DELIVERED.items()}
    stopped = results["stop"][0].worker
    assert stopped.wait_exit() == 0
    assert "waiting for the files of tasks" in stopped.log.read_text()


def test_aborted_result_upload_adds_warning_with_file_names_and_reason(cluster: Cluster, network: Lan) -> None:
    for name, (machine, attempt) in run_scenarios(ABANDONED, cluster, network).items():
        scenario = ABANDONED[name]
        assert (attempt["outcome"], machine.state(), machine.has_delivered()) == (
            scenario.outcome,
            scenario.state,
            False,
        ), name
        (warning,) = attempt["warnings"]
        assert warning.startswith(f"saved (4.77MiB) is only on the worker, because {scenario.lost_reason}"), name
