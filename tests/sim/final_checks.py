"""Checks after healing: one leader, all tasks finished, identical stores and no leaked state."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core.tasks.arrays import (
    array_task_id,
    array_task_id_prefix,
    array_task_index,
    indexes_from,
    is_array,
    is_array_task,
)
from taskd.core.tasks.spec import TaskState
from taskd.protocol.messages import TaskRow
from tests.sim.rows import is_final, rank, spec_of
from tests.sim.sweep_rules import array_of, was_cancelled
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation


def convergence_problem(sim: Simulation) -> str:
    """Describe what has not converged yet, prefixed with the invariant number. Return "" if everything has."""
    for check in (
        _daemon_problem,
        _leadership_problem,
        _client_problem,
        _task_problem,
        _pending_state_problem,
        _store_problem,
    ):
        if problem := check(sim):
            return problem
    return ""


def _daemon_problem(sim: Simulation) -> str:
    for host in sim.members:
        if not host.is_up:
            return f"9 {host.name} is not running"
    return ""


def _leadership_problem(sim: Simulation) -> str:
    lowest = min(sim.schedulers, key=lambda host: host.node_id)
    leaders = sim.leaders()
    if leaders != [lowest]:
        names = ", ".join(host.name for host in leaders) or "no scheduler"
        return f"9 {names} leads instead of {lowest.name}"
    for host in sim.members:
        if (host.leader, host.term) != (lowest.leader, lowest.term):
            return f"9 {host.name} follows {host.leader} under {host.term}, but {lowest.name} leads under {lowest.term}"
    return ""


def _client_problem(sim: Simulation) -> str:
    return f"9 {sim.clients.open_count} clients are waiting" if sim.clients.open_count else ""


def _task_problem(sim: Simulation) -> str:
    for host in sim.schedulers:
        if unfinished_rows := [row for row in host.database.rows.values() if not is_final(row)]:
            return _describe_stuck_task(host, unfinished_rows)
    for host in sim.members:
        if host.processes.running:
            return f"2 {len(host.processes.running)} attempts are running on {host.name}"
        if host.processes.ended:
            return f"6 {len(host.processes.ended)} outcomes are uncollected on {host.name}"
    return ""


def _describe_stuck_task(host: Host, unfinished_rows: list[TaskRow]) -> str:
    """Describe an unfinished task, preferably one without dependencies, prefixed with the invariant for its kind."""
    row = min(unfinished_rows, key=lambda row: (row.state == TaskState.WAITING, is_array(row.id)))
    invariant = "13" if row.state == TaskState.WAITING else "14" if is_array(row.id) else "2"
    return f"{invariant} {short(row.id)} is {TaskState(row.state).name} at {host.name}"


def _pending_state_problem(sim: Simulation) -> str:
    for host in sim.members:
        if count := host.relay.pending_count:
            return f"9 {host.name} never responds to {count} calls"
        scheduler, worker = host.node.scheduler, host.node.worker
        if scheduler is not None and not scheduler.outbox.is_idle:
            return f"11 the outbox of {host.name} is not empty"
        if worker is not None and (worker.unacknowledged_count or worker.waiting_count or worker.running_count):
            return (
                f"6 {host.name} has {worker.unacknowledged_count} outcomes to report, {worker.waiting_count} attempts "
                f"waiting, {worker.running_count} running"
            )
        if host.commit is not None:
            return f"11 {host.name} still has a commit in flight"
    return ""


def _store_problem(sim: Simulation) -> str:
    first, *others = sim.schedulers
    for other in others:
        if text := _first_row_difference(first, other):
            return "2 " + text
        if first.database.metadata != other.database.metadata:
            return f"22 {first.name} and {other.name} have different settings"
    return ""


def _first_row_difference(one: Host, other: Host) -> str:
    ours, theirs = one.database.rows, other.database.rows
    for task_id in sorted(ours.keys() | theirs.keys()):
        our_row, their_row = ours.get(task_id), theirs.get(task_id)
        if our_row != their_row:
            states = " and ".join(
                f"{host.name} has {row and TaskState(row.state).name}"
                for host, row in ((one, our_row), (other, their_row))
            )
            return f"{short(task_id)} differs: {states}"
    return ""


def check_final_state(sim: Simulation) -> None:
    """Check the final state once the cluster is idle."""
    checker = sim.checker
    rows = sim.schedulers[0].database.rows
    for task_id, durability in checker.accepted.items():
        if task_id not in rows and task_id not in checker.purged and task_id not in checker.excused:
            raise Violation("1", f"{short(task_id)} was accepted ({durability}) but is lost")
    _check_no_id_collision(sim)
    age_max_s = sim.schedulers[0].settings.finished_age_max_s
    for row in rows.values():
        original = rows.get(spec_of(row.spec).retry_of)
        if original is not None and sim.clocks.age_s(original) >= age_max_s:
            original = None  # Only a dependent task or a clock error prevented its purge.
        if row.id in checker.accepted and original is not None and original.retried_as < row.id:
            raise Violation("1", f"{short(original.id)} does not record its retry {short(row.id)}")
        if is_array(row.id):
            _check_array_tasks(sim, row)
    for task_id, (announced, _) in checker.announced.items():
        row_on_disk = rows.get(task_id)
        if row_on_disk is not None and rank(row_on_disk.state) < rank(announced) and task_id not in checker.excused:
            raise Violation(
                "5",
                f"{short(task_id)} was {TaskState(announced).name}, but finished as "
                f"{TaskState(row_on_disk.state).name}",
            )
    for host in sim.schedulers:
        due = checker.knowledge(host).to_announce
        if due and host.leader == host.node_id:
            raise Violation("5", f"{host.name} silently changed announced results: {list(due)}")
    _check_memory(sim)


def _check_no_id_collision(sim: Simulation) -> None:
    """Check that each row holds the spec that its client submitted, not another task with the same ID."""
    rows = sim.schedulers[0].database.rows
    for request in sim.clients.requests:
        for task in request.tasks:
            row = rows.get(task.id)
            if row is not None and replace(spec_of(row.spec), job_number=0) != task.spec:
                raise Violation("23", f"{short(task.id)} was merged with another task")


def _check_array_tasks(sim: Simulation, array: TaskRow) -> None:
    """Check that each index has a row unless the array was cancelled, and that a successful array has no failed
    tasks.
    """
    rows, checker = sim.schedulers[0].database.rows, sim.checker
    spec = array_of(array)
    indexes = set(indexes_from(spec, 0))
    array_tasks = {
        row.id: row
        for row in rows.values()
        if is_array_task(row.id) and array_task_id_prefix(row.id) == array_task_id_prefix(array.id)
    }
    if unexpected := [short(task_id) for task_id in array_tasks if array_task_index(task_id) not in indexes]:
        raise Violation("14", f"{', '.join(unexpected)} are outside their array's indexes")
    if was_cancelled(array):
        return
    for index in indexes:
        task_id = array_task_id(array.id, index)
        array_task = array_tasks.get(task_id)
        if array_task is None and task_id not in checker.purged and task_id not in checker.excused:
            raise Violation(
                "14", f"{short(task_id)} was never materialized, but its array is {TaskState(array.state).name}"
            )
        if array_task is not None and array.state == TaskState.SUCCEEDED != array_task.state:
            raise Violation("15", f"{short(array.id)} succeeded, but {short(task_id)} did not")


def _check_memory(sim: Simulation) -> None:
    """Check that no node keeps finished tasks in memory."""
    for host in sim.members:
        scheduler, worker = host.node.scheduler, host.node.worker
        if scheduler is not None:
            leader = getattr(scheduler, "leader", scheduler)
            if leader is not None:
                if leader.task_cache.tasks or leader.task_cache.queue.waiting_counts():
                    raise Violation("11", f"{host.name} keeps tasks in memory")
                for known_worker in leader.registry:
                    if known_worker.assigned or any(known_worker.used.values()):
                        raise Violation("11", f"{host.name} still counts tasks or resources on {known_worker.node_id}")
        if worker is not None:
            lists = (worker._run_queue, worker._running, worker._unacknowledged, worker._newly_started)
            if any(lists) or any(worker._run_queue._used.values()) or len(worker._attempt_deadlines):
                raise Violation("11", f"worker {host.name} keeps attempts in memory")
