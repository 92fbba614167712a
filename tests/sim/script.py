"""Building blocks for scripted cases: hosts, partitions, tasks and waits.

A script waits for conditions instead of relying on a seed, so changes to the core do not shift what it exercises. If a
condition becomes unreachable, the script reports what it was waiting for.
"""

from collections.abc import Callable, Sequence
from typing import Any, Literal

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import ArraySpec, Backoff, Condition, FilesSpec, TaskSpec, TaskState, encode, to_milli_units
from taskd.protocol import messages as msg
from tests.sim.host import Host
from tests.sim.processes import Plan
from tests.sim.rows import record_of
from tests.sim.run import ScriptStalled
from tests.sim.simulation import Simulation
from tests.sim.sweeps import new_array

LONG_S = 100.0  # Longer than any script, so the attempt does not finish by itself.
WAIT_MAX_S = 40.0


def settings(
    *, worker_grace_s: float = 60.0, window: int = 8192, min_replicas: int = 0, finished_age_max_s: float = 7 * 86_400.0
) -> SchedulerSettings:
    """Return settings with long grace periods and no prefetching."""
    return SchedulerSettings(
        worker_grace_s=worker_grace_s,
        restart_grace_s=60.0,
        prefetch_s=0.0,
        prefetch_max=0,
        empty_wait_s=1.0,
        window=window,
        min_replicas=min_replicas,
        finished_age_max_s=finished_age_max_s,
        history_age_max_s=4 * finished_age_max_s,
    )


def wait_until(sim: Simulation, condition: Callable[[], object], description: str) -> None:
    """Step the simulation until `condition` holds. Raise ScriptStalled on timeout."""
    end = sim.engine.now + WAIT_MAX_S
    while not condition():
        if sim.engine.now > end:
            raise ScriptStalled(f"timed out after {WAIT_MAX_S:.0f} s waiting until: {description}")
        sim.engine.step()


def wait(sim: Simulation, duration_s: float) -> None:
    """Advance simulated time."""
    sim.engine.run_until(sim.engine.now + duration_s)


def cut(sim: Simulation, one: Host, *others: Host) -> None:
    """Cut the links between `one` and `others` in both directions."""
    for other in others:
        sim.link(one, other).cut()
        sim.link(other, one).cut()


def heal(sim: Simulation, one: Host, *others: Host) -> None:
    """Undo `cut`."""
    for other in others:
        sim.link(one, other).heal()
        sim.link(other, one).heal()


def start_schedulers(sim: Simulation, leader: Host, *standbys: Host) -> None:
    """Start the schedulers and wait until the standbys are in sync."""
    leader.start()
    for standby in standbys:
        standby.start()
    wait_for_sync(sim, leader, *standbys)


def wait_for_sync(sim: Simulation, leader: Host, *standbys: Host) -> None:
    """Wait until `leader` leads and the standbys are in sync."""
    ids = [standby.node_id for standby in standbys]

    def are_in_sync() -> bool:
        leadership = leader.node.scheduler.leader if leader.node.scheduler is not None else None
        return leadership is not None and all(node_id in leadership.standbys.in_sync for node_id in ids)

    wait_until(sim, are_in_sync, f"{leader.name} leads, with {len(ids)} standbys in sync")


def wait_for_leader(sim: Simulation, host: Host) -> None:
    wait_until(sim, lambda: host.is_up and host.leader == host.node_id, f"{host.name} leads")


def new_tasks(
    sim: Simulation, plans: Sequence[Plan], *, priority: int = 0, retries: int = 0,
    on_lost: Literal["retry", "fail"] = "retry", retry_of: bytes = b"", after: Sequence[bytes] = (), cpus: int = 0,
    timeout_s: float = 0.0, origin: msg.Role = "scheduler", type: str = "command", resumes: bool = False,
) -> list[ev.NewTask]:  # fmt: skip
    """Create one task per plan, without submitting it."""
    spec = TaskSpec(
        type, priority=priority, submitted_s=sim.utc_s, argv=("true",), retries=retries,
        backoff=Backoff(initial_s=0.2, max_s=2.0), on_lost=on_lost, retry_of=retry_of,
        after=tuple(map(Condition, after)), resources={"cpus": to_milli_units(cpus)} if cpus else {},
        timeout_s=timeout_s, grace_s=0.2, origin=origin,
        files=FilesSpec(fetch=("ckpt",), resume=True) if resumes else None,
    )  # fmt: skip
    tasks = []
    for plan in plans:
        task_id = sim.new_id()
        sim.plans[task_id] = plan
        tasks.append(ev.NewTask(task_id, spec, encode(spec)))
    return tasks


def submit_array(sim: Simulation, hosts: Sequence[Host], plans: Sequence[Plan], max_concurrent: int) -> list[bytes]:
    """Submit an array indexed from 1, and wait until all hosts have stored it. Return its ID followed by its
    task IDs.
    """
    spec = TaskSpec("command", submitted_s=sim.utc_s)
    new = new_array(sim, spec, ArraySpec(((1, len(plans)),), max_concurrent))
    array_tasks = [array_task_id(new.id, number) for number in range(1, len(plans) + 1)]
    sim.plans.update(zip(array_tasks, plans, strict=True))
    sim.clients.submit_tasks([new], hosts[0])
    wait_until(sim, lambda: all(new.id in host.database.rows for host in hosts), "the array is accepted")
    return [new.id, *array_tasks]


def submit(sim: Simulation, hosts: Sequence[Host], plans: Sequence[Plan], **options: Any) -> list[bytes]:
    """Submit tasks to the first host, and wait until all hosts have stored them. See new_tasks for `options`."""
    tasks = new_tasks(sim, plans, **options)
    sim.clients.submit_tasks(tasks, hosts[0])
    ids = [task.id for task in tasks]
    wait_until(
        sim, lambda: all(task_id in host.database.rows for host in hosts for task_id in ids), "tasks are accepted"
    )
    return ids


def wait_for_state(sim: Simulation, host: Host, ids: Sequence[bytes], state: TaskState) -> None:
    """Wait until the host's database has the tasks in this state."""
    rows = host.database.rows
    wait_until(
        sim, lambda: all(task_id in rows and rows[task_id].state == state for task_id in ids),
        f"{len(ids)} tasks are {state.name} at {host.name}",
    )  # fmt: skip


def wait_for_attempts(sim: Simulation, host: Host, task_id: bytes, count: int) -> None:
    """Wait until the host's database has at least `count` attempts of the task."""

    def has_attempts() -> bool:
        row = host.database.rows.get(task_id)
        return row is not None and len(record_of(row.record).attempts) >= count

    wait_until(sim, has_attempts, f"{count} attempts are recorded at {host.name}")


def is_in_memory(host: Host, task_id: bytes) -> bool:
    """Whether the task is in the leader's cache, rather than only on disk."""
    return host.node.scheduler is not None and task_id in host.node.scheduler.task_cache.tasks


def record_reads(host: Host) -> list[fx.ReadRows]:
    """Return a list that collects the host's ReadRows effects from now on."""
    reads: list[fx.ReadRows] = []
    host.watch(fx.ReadRows, reads.append)
    return reads
