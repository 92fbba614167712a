"""The workload of call_table.py: chains of calls to a service that runs next to each worker.

When the fault is injected, both instances are full and more chains are queued. Some open calls return at once, and
others stay open for a while. ledger.py checks what the service saw.
"""

import fcntl
import http.client
import json
import shutil
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.faults import service
from tests.faults.fault import Fault
from tests.faults.lab import HEALTHY_WORKER, WORKER, Json, Lab, repeating
from tests.faults.ledger import LIMIT, MAX_CONCURRENT, Audit, Step, read_ledger
from tests.faults.oracle import SETUP_TIMEOUT_S, within
from tests.faults.service import Instance, Mode
from tests.faults.sweeps import POLL_S
from tests.support.handler_harness import world_executable_python
from tests.support.runner_harness import USER

PYTHON = sys.executable  # the one that forked daemons have
CHAIN_STEPS = 3
CALL_S = 0.3
REQUEST_TIMEOUT_S = 15.0


@dataclass(frozen=True)
class Chain:
    is_limited: bool = False
    is_long: bool = False  # Its first call is.


# These fill both instances and the limit. Each instance gets a long call, because there are more than one can hold.
FIRST = (Chain(is_limited=True, is_long=True), Chain(is_limited=True), *[Chain(is_long=True)] * MAX_CONCURRENT, Chain())
MIXED = (Chain(is_limited=True), Chain())
assert len(FIRST) == 2 * MAX_CONCURRENT


class Calls:
    """Implements oracle.Workload. The ledger and the service's output are left in `logs`."""

    def __init__(self, lab: Lab, fault: Fault, logs: Path) -> None:
        self.batches: list[Chains] = []
        self._lab = lab
        self._fault = fault
        self._logs = logs
        self._instances = [Instance(lab.directory, machine) for machine in (WORKER, HEALTHY_WORKER)]
        self._ledger = self._instances[0].ledger
        self._gate = self._instances[0].gate
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._recovered_at = 0.0
        self._stack = ExitStack()

    def prepare(self) -> None:
        # As in the system service, calls then pass through a process that the supervisor starts.
        self._lab.settings[WORKER]["TASKD_WORKER_TASK_USER"] = USER
        self._lab.cleanup.enter_context(world_executable_python())
        if sys.executable != PYTHON:
            self._lab.without_fork.add(WORKER)
        self._ledger.touch()
        self._gate.touch()
        for instance in self._instances:
            instance.mode = Mode.WORKING

    @contextmanager
    def running(self) -> Iterator[None]:
        try:
            with repeating(self._start_exited_instances, POLL_S), self._stack:
                yield
        finally:
            for process in self._processes.values():
                process.kill()
                process.wait()
            shutil.copy(self._ledger, self._logs)

    @contextmanager
    def held_midway(self) -> Iterator[None]:
        with self._gate.open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            assert within(SETUP_TIMEOUT_S, self._are_instances_up), self._lab.get("/v1/services")
            first = self._start("first", FIRST)
            assert within(SETUP_TIMEOUT_S, lambda: len(read_ledger(self._ledger)) >= len(FIRST)), first.describe()
            queued = self._start("queued", MIXED * 3)
            assert within(SETUP_TIMEOUT_S, lambda: queued.is_accepted), queued.describe()
            yield

    def submit_during_fault(self) -> None:
        self._start("during", MIXED * 2, f"node={WORKER}")

    def submit_after_repair(self) -> None:
        self._recovered_at = time.monotonic()
        self._start("last", MIXED * 2, f"node={WORKER}")

    def violations(self) -> Iterator[str]:
        # The results are read again, because one that a batch has seen may have been lost or replaced since.
        steps = [step for batch in self.batches if batch.is_accepted for step in batch.steps]
        results = {step.id: result for step in steps if (result := self._result(step.id))}
        fault = self._fault
        calls = read_ledger(self._ledger)
        return Audit(steps, results, calls, self._recovered_at, fault.may_repeat, fault.may_fail).violations()

    def _result(self, task_id: str) -> Json | None:
        status, result = self._lab.daemon(HEALTHY_WORKER).request("GET", f"/v1/tasks/{task_id}/result")
        assert status in (200, 404), result
        return result if status == 200 else None

    def _start(self, name: str, chains: Sequence[Chain], *constraints: str) -> Chains:
        batch = Chains(self._lab, name, chains, self._fault.call_options.long_call_s, constraints)
        self._stack.enter_context(batch.running())
        self.batches.append(batch)
        return batch

    def _are_instances_up(self) -> bool:
        return [it["health"] for it in (self._lab.get("/v1/services") or {}).get("instances", ())] == ["up", "up"]

    def _start_exited_instances(self) -> None:
        """Emulate a unit with `Restart=always` that starts after the worker."""
        lab, options = self._lab, self._fault.call_options
        declaration = {
            "url": "http://{}:{}/".format(*service.ADDRESS),
            "max_concurrent": MAX_CONCURRENT,
            "retries": options.retries,
            "timeout": options.timeout_s,
        }
        for instance in self._instances:
            machine = instance.machine
            is_running = machine in self._processes and self._processes[machine].poll() is None
            if is_running or instance.mode is Mode.DOWN or lab.daemon(machine).process is None:
                continue
            program = (sys.executable, "-I", service.__file__, str(lab.directory), machine, json.dumps(declaration))
            with (self._logs / f"{machine}-service.log").open("ab") as log:
                command = (*lab.network.prefix(lab.host(machine)), *program)
                self._processes[machine] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


class Chains:
    """Chains submitted in one request. Like the PHP client, it chooses the IDs and repeats a failed request."""

    def __init__(
        self, lab: Lab, name: str, chains: Sequence[Chain], long_call_s: float, constraints: Sequence[str]
    ) -> None:
        self.steps: list[Step] = []
        self.is_accepted = False
        self.has_finished = False
        self._lab = lab
        self._name = name
        self._submissions: list[Json] = []
        self._last_error = ""
        self._is_abandoned = threading.Event()
        for number, chain in enumerate(chains):
            previous = None
            for index in range(CHAIN_STEPS):
                step = Step(str(uuid.uuid7()), f"{name}-{number}-{index}", chain.is_limited, previous)
                seconds = long_call_s if chain.is_long and previous is None else CALL_S
                self.steps.append(step)
                self._submissions.append(_submission(step, seconds, constraints))
                previous = step
        self._pending = [step.id for step in self.steps]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Simulate the application in a thread for the duration of the block."""
        with ThreadPoolExecutor(1) as thread:
            future = thread.submit(self._submit_and_wait)
            try:
                yield
            finally:
                self._is_abandoned.set()
            future.result()

    def describe(self) -> str:
        if not self.is_accepted:
            return f"the chains {self._name!r} are being submitted: {self._last_error}"
        explained = [self._lab.get(f"/v1/tasks/{task_id}/explain") or {} for task_id in self._pending[:1]]
        reason = self._last_error or "".join(it.get("text", "") for it in explained)
        return f"{len(self._pending)} tasks of the chains {self._name!r} have not finished: {reason}"

    def _submit_and_wait(self) -> None:
        while self._pending and not self._is_abandoned.is_set():
            if not self.is_accepted:
                self.is_accepted = self._post("/v1/tasks", self._submissions) is not None
            elif response := self._post("/v1/tasks/wait", {"ids": self._pending, "timeout": 1}):
                finished = {result["id"] for result in response["results"]}
                self._pending = [task_id for task_id in self._pending if task_id not in finished]
        self.has_finished = not self._pending

    def _post(self, path: str, body: object) -> Json | None:
        """Return the response, or None after an error and a pause."""
        error = "no response"
        with suppress(OSError, http.client.HTTPException):
            status, response = self._lab.daemon(HEALTHY_WORKER).request("POST", path, body, REQUEST_TIMEOUT_S)
            if status == 200:
                self._last_error = ""
                return dict(response)
            error = str(response)
        self._last_error = error
        self._is_abandoned.wait(POLL_S)
        return None


def _submission(step: Step, seconds: float, constraints: Sequence[str]) -> Json:
    """Return a task without `retries` and `timeout`, so that the service's declaration applies."""
    return {
        "id": step.id,
        "type": service.TYPE,
        "name": step.name,
        "params": {"name": step.name, "seconds": seconds},
        "after": [f"@{step.previous.name}"] if step.previous else [],
        "limits": [f"database:{LIMIT}"] if step.is_limited else [],
        "constraints": list(constraints),
        "backoff": {"max": 2},
    }
