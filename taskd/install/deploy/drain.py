"""Drains workers for an upgrade, waits for their calls, and resumes them.

This runs before the upgrade, so it may use only commands and fields that the previous release has.
"""

import json
import signal
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from taskd.errors import ConfigError
from taskd.install.deploy.cluster import Node, is_connected, list_nodes
from taskd.install.deploy.fleet import Fleet, run_in_parallel
from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.shell import MachineFailed
from taskd.util.formats.limits import STOP_CALL_WAIT_S, UNAWAITED_TYPES

# Marks our drains, so that the next upgrade resumes them if this process is killed.
DRAIN_REASON = "taskd node upgrade is in progress"
POLL_S = 1.0
PROGRESS_INTERVAL_S = 10.0
RESUME_TIMEOUT_S = 60.0
_ACTIVE_STATES = ("--state=assigned", "--state=running", "--state=cancelling")


@contextmanager
def drained(fleet: Fleet, workers: list[Node]) -> Iterator[None]:
    """Drain those of the workers that are not drained yet, and resume them on exit. Raises TaskdError."""
    node_ids = [worker["node_id"] for worker in workers if worker["state"] == "up"]

    def drain(node_id: int) -> None:
        fleet.local_machine.taskd("node", "drain", str(node_id), f"--reason={DRAIN_REASON}")

    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):  # Treat these like Ctrl-C.
            if signal.getsignal(number) == signal.SIG_DFL:
                stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        stack.callback(resume_workers, fleet)  # Even if none is drained here: an earlier upgrade may have been killed.
        for error in run_in_parallel(node_ids, drain).values():
            raise ConfigError(f"no daemon was restarted, because a worker cannot be drained: {error.message}")
        yield


def resume_workers(fleet: Fleet) -> None:
    """Resume the workers that an upgrade has drained. Raises ConfigError if the cluster does not respond."""
    local_machine = fleet.local_machine
    deadline = time.monotonic() + RESUME_TIMEOUT_S
    while True:
        try:
            # Checking again also catches a drain request that was in flight during Ctrl-C.
            while node_ids := [it["node_id"] for it in list_nodes(local_machine) if it["drain_reason"] == DRAIN_REASON]:
                errors = run_in_parallel(node_ids, lambda it: local_machine.taskd("node", "resume", str(it)))
                for error in errors.values():
                    raise error
            return
        except MachineFailed as error:
            if time.monotonic() >= deadline:
                raise ConfigError(
                    f"workers may still be drained: {error.message}",
                    advice="when the cluster has a leader, resume them by repeating: taskd node upgrade",
                ) from None
        time.sleep(POLL_S)


def wait_for_calls(fleet: Fleet, graces_s: Mapping[int, float]) -> set[int]:
    """Wait for drained workers as long as they would wait at a stop, and return those that still have such tasks.

    `graces_s` has each worker's `stop_grace_s`, by node ID. Commands are not awaited. Raises MachineFailed.
    """
    started_at = next_progress_at = time.monotonic()
    while graces_s:
        nodes = {it["node_id"]: it for it in list_nodes(fleet.local_machine) if it["node_id"] in graces_s}
        busy = {node_id for node_id, it in nodes.items() if is_connected(it) and it["state"] != "drained"}
        active = _active_tasks(fleet.local_machine) if busy else []
        tasks = [task for task in active if task["worker"] in busy]
        waited_s = time.monotonic() - started_at
        remaining_s = [_wait_s(task["type"], graces_s[task["worker"]]) - waited_s for task in tasks]
        if all(seconds <= 0 for seconds in remaining_s):
            return {task["worker"] for task in tasks}
        if time.monotonic() >= next_progress_at:
            next_progress_at = time.monotonic() + PROGRESS_INTERVAL_S
            counts = Counter(nodes[task["worker"]]["name"] for task in tasks)
            listed = ", ".join(f"{count} on {name}" for name, count in sorted(counts.items()))
            fleet.console.info(f"waiting up to {max(remaining_s):.0f} s for open calls: {listed}")
            fleet.run_on_each(lambda machine: machine.shell.run("true"))  # An idle ssh connection would expire.
        time.sleep(POLL_S)
    return set()


def _wait_s(task_type: str, grace_s: float) -> float:
    return grace_s if task_type in UNAWAITED_TYPES else max(grace_s, STOP_CALL_WAIT_S)


def _active_tasks(local_machine: ManagedMachine, *scope: str) -> list[dict[str, Any]]:
    """Return the tasks other than commands that are on a worker, including those in sweeps."""
    output = local_machine.taskd("list", "--owner=all", "--all", "--json", *_ACTIVE_STATES, *scope)
    tasks: list[dict[str, Any]] = []
    for task in map(json.loads, output.split("\n")[:-1]):  # `splitlines` would also split at U+2028 in an error.
        if task["type"] == "command":
            continue
        is_sweep = task["count"] is not None and not scope
        tasks += _active_tasks(local_machine, f"--in={task['id']}") if is_sweep else [task]
    return tasks
