"""Scripted cases: each sets up one rare situation that violates an invariant under the mutant of the same name.

Random simulations hit these only once in hundreds or thousands of seeds.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.privilege_guards import SUBMITTERS_LABEL
from taskd.core.tasks.spec import (
    REJECTIONS_KEPT,
    ArraySpec,
    Condition,
    Outcome,
    Report,
    ResultFiles,
    TaskSpec,
    TaskState,
    encode,
)
from taskd.protocol import messages as msg
from taskd.protocol.messages import IDLE_S_MAX
from taskd.protocol.session import LeadershipStatus
from taskd.scheduler.leader.start_backoff import PAUSE_S_MAX
from taskd.worker.state.idle_time import IDLE_CHECK_S
from tests.sim.clocks import YEAR_S
from tests.sim.deliveries import run_full_store_scenario, submit_conversions
from tests.sim.disk import covers
from tests.sim.host import Host
from tests.sim.processes import Plan, Supervisor
from tests.sim.run import Result, run_and_check
from tests.sim.script import (
    LONG_S,
    cut,
    heal,
    is_in_memory,
    new_tasks,
    record_reads,
    settings,
    start_schedulers,
    submit,
    submit_array,
    wait,
    wait_for_attempts,
    wait_for_leader,
    wait_for_state,
    wait_for_sync,
    wait_until,
)
from tests.sim.services import SHOP
from tests.sim.shortages import with_quick_preemption
from tests.sim.simulation import Simulation
from tests.sim.sweeps import new_array
from tests.sim.violation import Violation

Script = Callable[[Simulation], None]


@dataclass(frozen=True)
class ScriptedCase:
    """A script, the mutant that it detects, and the invariant that the mutant breaks."""

    script: Script
    invariant: str
    mutant: str


SCRIPTED_CASES: dict[str, ScriptedCase] = {}


def scripted_case(invariant: str, mutant: str = "") -> Callable[[Script], Script]:
    """Register a script. It is named after its mutant, unless that mutant already has a script."""

    def register(script: Script) -> Script:
        SCRIPTED_CASES[script.__name__] = ScriptedCase(script, invariant, mutant or script.__name__)
        return script

    return register


def run_script(name: str, seed: int = 0, *, is_traced: bool = False) -> Result:
    """Run a scripted case. The seed only affects network jitter and disk latency."""
    sim = Simulation(seed, is_traced=is_traced)
    return run_and_check(sim, lambda: SCRIPTED_CASES[name].script(sim))


# -- Guarantees --------------------------------------------------------------------------------------------------------


@scripted_case("1")
def ignores_min_replicas(sim: Simulation) -> None:
    """A task is submitted while no standby is up, although min_replicas requires one."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings(min_replicas=1)) for node_id in (1, 2))
    sim.add(11, "worker").start()
    s1.start()
    wait_for_leader(sim, s1)
    sim.clients.submit(1, 60.0, s1)
    wait(sim, 2.0)
    s2.start()
    wait_for_sync(sim, s1, s2)


@scripted_case("9")
def waits_long_for_a_dead_standby(sim: Simulation) -> None:
    """The process of the only standby dies while tasks run and others are submitted."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    sim.add(11, "worker").start()
    running = submit(sim, [s1, s2], [Plan((1.0,))])
    wait_for_state(sim, s2, running, TaskState.RUNNING)
    wait(sim, 0.9)
    s2.kill()
    since = sim.engine.now
    ids = submit(sim, [s1], [Plan((0.01,))])
    wait_until(
        sim,
        lambda: all(task_id in sim.checker.announced for task_id in [*running, *ids]),
        "both tasks are announced as finished",
    )
    if sim.engine.now - since > 0.3:
        raise Violation("9", f"the cluster stalled for {sim.engine.now - since:.2f} s when its standby died")


@scripted_case("3")
def skips_at_most_once_guard(sim: Simulation) -> None:
    """An at-most-once task finishes while one of two schedulers is down. That scheduler then starts first."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan()], on_lost="fail")
    s2.kill()
    sim.add(11, "worker").start()
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)
    wait(sim, 0.1)  # The outcome is acknowledged.
    s1.kill()
    s2.start()
    wait_for_leader(sim, s2)
    wait(sim, 5.0)


def _run_with_start_failure(
    sim: Simulation, plan: Plan, state: TaskState, wait_s: float = IDLE_S_MAX + 3 * IDLE_CHECK_S, **options: Any
) -> None:
    s1 = sim.add(1, "scheduler", settings=settings())
    s1.start()
    wait_for_leader(sim, s1)
    sim.add(11, "worker").start()
    (task_id,) = submit(sim, [s1], [plan], **options)
    wait_for_attempts(sim, s1, task_id, 1)
    wait(sim, wait_s)
    if s1.database.rows[task_id].state != state:
        raise Violation("33", f"the task is not {state.name}")


@scripted_case("33")
def rejects_started_attempt(sim: Simulation) -> None:
    """An at-most-once task starts just as its worker abandons it."""
    _run_with_start_failure(sim, Plan(start_failures=("starts_late",)), TaskState.FAILED, on_lost="fail")


@scripted_case("33")
def counts_rejections_as_failures(sim: Simulation) -> None:
    """A task with one retry is rejected once and fails once."""
    plan = Plan(outcomes=(Outcome.EXIT_NONZERO, Outcome.OK), start_failures=("machine_error",))
    _run_with_start_failure(sim, plan, TaskState.SUCCEEDED, retries=1)


@scripted_case("33")
def keeps_all_rejections(sim: Simulation) -> None:
    """A task is rejected more often than its record can hold."""
    plan = Plan(start_failures=("machine_error",))
    plan.start_failures *= REJECTIONS_KEPT + 5
    _run_with_start_failure(sim, plan, TaskState.SUCCEEDED, wait_s=len(plan.start_failures) * (PAUSE_S_MAX + 1))


@scripted_case("33")
def waits_forever_for_setup(sim: Simulation) -> None:
    """The first attempt of an at-most-once task hangs while downloading its files."""
    _run_with_start_failure(sim, Plan(start_failures=("hangs",)), TaskState.SUCCEEDED, on_lost="fail")


@scripted_case("3")
def keeps_purged_tasks_that_became_ready(sim: Simulation) -> None:
    """An at-most-once task is retried and purged while one of two schedulers is down. That scheduler leads next, and
    the task becomes ready there before the other one returns.
    """
    s1 = sim.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s2 = sim.add(2, "scheduler", settings=settings())
    start_schedulers(sim, s1, s2)
    sim.add(11, "worker").start()
    plan = Plan((0.1,), (Outcome.EXIT_NONZERO, Outcome.OK))
    ids = submit(sim, [s1, s2], [plan], retries=1, on_lost="fail")
    wait_for_state(sim, s2, ids, TaskState.RETRYING)
    s2.kill()
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)
    wait_until(sim, lambda: ids[0] not in s1.database.rows, "the task is purged")
    s1.kill()
    s2.start()
    wait_for_state(sim, s2, ids, TaskState.QUEUED)
    s1.start()
    wait_for_sync(sim, s2, s1)


@scripted_case("3", mutant="keeps_purged_tasks_that_became_ready")
def claims_with_a_purged_task_that_became_ready(sim: Simulation) -> None:
    """A purged task becomes ready on a stale scheduler, which then restarts together with the other one and claims
    again.
    """
    s1 = sim.add(1, "scheduler", settings=settings())
    s2 = sim.add(2, "scheduler", settings=settings(finished_age_max_s=3.0))
    s2.start()
    wait_for_leader(sim, s2)
    s1.start()
    wait_for_sync(sim, s2, s1)
    sim.add(11, "worker").start()
    plan = Plan((0.1,), (Outcome.EXIT_NONZERO, Outcome.OK))
    ids = submit(sim, [s2, s1], [plan], retries=1, on_lost="fail")
    wait_for_state(sim, s1, ids, TaskState.RETRYING)
    s1.kill()
    wait_for_state(sim, s2, ids, TaskState.SUCCEEDED)
    wait_until(sim, lambda: ids[0] not in s2.database.rows, "the task is purged")
    s2.kill()
    s1.start()
    wait_for_state(sim, s1, ids, TaskState.QUEUED)
    s1.kill()
    s2.start()
    s1.start()
    wait_for_sync(sim, s1, s2)


# -- Merging -----------------------------------------------------------------------------------------------------------


@scripted_case("8")
def prefers_lower_ranked_result(sim: Simulation) -> None:
    """A task succeeds on one side of a partition and is cancelled on the other."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan()])
    cut(sim, s2, s1, worker)
    wait_for_leader(sim, s2)
    worker.start()
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)
    sim.clients.cancel(ids, host=s2)
    wait_for_state(sim, s2, ids, TaskState.CANCELLED)


@scripted_case("7")
def forgets_retries(sim: Simulation) -> None:
    """A failed task is retried on both sides of a partition."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    worker.start()
    ids = submit(sim, [s1, s2], [Plan((0.1,), (Outcome.EXIT_NONZERO,))])
    wait_for_state(sim, s2, ids, TaskState.FAILED)
    cut(sim, s2, s1, worker)
    wait_for_leader(sim, s2)
    for host in (s1, s2):
        submit(sim, [host], [Plan()], retry_of=ids[0])


@scripted_case("36")
def shares_a_process_again(sim: Simulation) -> None:
    """A call is lost with its shared process while its queue is paused. The next leader dispatches it."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    worker.start()
    ids = submit(sim, [s1, s2], [Plan((2.0,), (Outcome.SIGNAL, Outcome.OK))], type="http")
    wait_for_state(sim, s2, ids, TaskState.RUNNING)
    sim.clients.set_queue("default", b'{"paused":true}')
    wait_for_state(sim, s2, ids, TaskState.QUEUED)
    s1.kill()
    wait_for_leader(sim, s2)
    sim.clients.set_queue("default", b"")
    wait_for_state(sim, s2, ids, TaskState.SUCCEEDED)


@scripted_case("5")
def supersedes_silently(sim: Simulation) -> None:
    """A task succeeds on one side of a partition. The other side cancels it, and leads after healing."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    s2.start()
    wait_for_leader(sim, s2)
    s1.start()
    wait_for_sync(sim, s2, s1)
    ids = submit(sim, [s2, s1], [Plan()])
    cut(sim, s1, s2, worker)
    wait_for_leader(sim, s1)
    worker.start()
    wait_for_state(sim, s2, ids, TaskState.SUCCEEDED)
    sim.clients.cancel(ids, host=s1)
    wait_for_state(sim, s1, ids, TaskState.CANCELLED)


@scripted_case("7")
def forgets_cancel_request(sim: Simulation) -> None:
    """A task is cancelled on one side of a partition, while on the other its attempt fails and the next one starts."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    worker.start()
    plan = Plan((10.0, LONG_S), (Outcome.EXIT_NONZERO, Outcome.OK))
    (task_id,) = ids = submit(sim, [s1, s2], [plan], retries=3)
    wait_for_state(sim, s2, ids, TaskState.RUNNING)
    cut(sim, s2, s1, worker)
    wait_for_leader(sim, s2)
    sim.clients.cancel(ids, host=s2)
    wait_for_state(sim, s2, ids, TaskState.CANCELLING)
    wait_for_attempts(sim, s1, task_id, 2)
    wait_for_state(sim, s1, ids, TaskState.RUNNING)


@scripted_case("7")
def forgets_who_cancelled(sim: Simulation) -> None:
    """An administrator cancels a task on one side of a partition, while it continues on the other."""
    forgets_cancel_request(sim)


@scripted_case("8")
def resurrects_purged_rows(sim: Simulation) -> None:
    """A task finishes and is purged on one side of a partition, and is then cancelled on the other."""
    s1 = sim.add(1, "scheduler", settings=settings())
    s2 = sim.add(2, "scheduler", settings=settings(finished_age_max_s=3.0))
    worker = sim.add(12, "worker")
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan()])
    cut(sim, s1, s2, worker)
    wait_for_leader(sim, s2)
    worker.start()
    wait_for_state(sim, s2, ids, TaskState.SUCCEEDED)
    wait_until(sim, lambda: ids[0] not in s2.database.rows, "the task is purged")
    sim.clients.cancel(ids, host=s1)
    wait_for_state(sim, s1, ids, TaskState.CANCELLED)


@scripted_case("2", mutant="does_not_forward_purge_of_unknown_tasks")
def purges_on_one_side_only(sim: Simulation) -> None:
    """A task finishes and is purged on one side of a partition, while its attempt is lost on the other. The second side
    then leads, sees the purge, keeps its own version, and crashes before replicating it.
    """
    s1 = sim.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s2 = sim.add(2, "scheduler", settings=settings(worker_grace_s=1.0))
    w11, w12 = (sim.add(node_id, "worker") for node_id in (11, 12))
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan((0.1, LONG_S, 0.1))])
    cut(sim, s1, s2, w12)
    cut(sim, s2, w11)
    wait_for_leader(sim, s2)
    w11.start()
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)
    wait_until(sim, lambda: ids[0] not in s1.database.rows, "the task is purged")
    w12.start()
    wait_for_state(sim, s2, ids, TaskState.RUNNING)
    w12.kill()
    wait_for_state(sim, s2, ids, TaskState.QUEUED)
    heal(sim, s1, s2)
    purge = s1.database.last_purge
    assert purge is not None
    wait_until(sim, lambda: covers(s2.database.version_vector, purge), "the leader sees the purge")
    s2.kill()
    wait_for_leader(sim, s1)


@scripted_case("2")
def does_not_forward_purge_of_unknown_tasks(sim: Simulation) -> None:
    """A task is purged while a standby is down. Another leader that never had the task learns of the purge, and then
    the standby attaches to that leader.
    """
    s2 = sim.add(2, "scheduler", settings=settings(finished_age_max_s=3.0))
    s1, s3 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 3))
    worker = sim.add(11, "worker")
    worker.start()
    cut(sim, s1, s2)
    start_schedulers(sim, s2, s3)
    ids = submit(sim, [s2, s3], [Plan()])
    wait_for_state(sim, s3, ids, TaskState.SUCCEEDED)
    s3.kill()
    wait_until(sim, lambda: ids[0] not in s2.database.rows, "the task is purged")
    worker.kill()  # So that no worker reports the other leader.
    s1.start()
    wait_for_leader(sim, s1)
    heal(sim, s1, s2)
    purge = s2.database.last_purge
    assert purge is not None
    wait_until(sim, lambda: covers(s1.database.version_vector, purge), "the other leader sees the purge")


@scripted_case("2")
def duplicates_abandoned_attempt(sim: Simulation) -> None:
    """Both sides of a partition run a call. The merge abandons one attempt and the other is lost. The first attempt's
    worker then reconnects while its leader's history is only partly merged.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings(worker_grace_s=1.0)) for node_id in (1, 2))
    w11, w12 = (sim.add(node_id, "worker") for node_id in (11, 12))
    start_schedulers(sim, s1, s2)
    (task_id,) = ids = submit(sim, [s1, s2], [Plan((LONG_S, LONG_S, 0.1))], type="http")
    cut(sim, s1, s2, w12)
    cut(sim, s2, w11)
    wait_for_leader(sim, s2)
    w11.start()
    wait_for_state(sim, s1, ids, TaskState.RUNNING)
    w12.start()
    wait_for_state(sim, s2, ids, TaskState.RUNNING)
    heal(sim, s1, s2)
    wait_for_attempts(sim, s2, task_id, 2)
    s1.kill()
    w12.kill()
    wait_for_state(sim, s2, ids, TaskState.QUEUED)
    heal(sim, s2, w11)
    wait_until(sim, lambda: 2 in w11.peers.open, "the other attempt's worker connects")
    wait(sim, 1.0)


@scripted_case("2")
def forgets_unreplicated_rows(sim: Simulation) -> None:
    """A leader is lost permanently after its new standby has received the task rows but not the last page."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    sim.add(11, "worker").start()
    s1.start()
    wait_for_leader(sim, s1)
    ids = submit(sim, [s1], [Plan()] * 3)
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)
    s2.start()
    wait_until(sim, lambda: all(task_id in s2.database.rows for task_id in ids), "the first page is durable")
    s1.kill()
    sim.lose_database(s1, sim.new_database())
    wait_for_leader(sim, s2)


@scripted_case("30")
def treats_evicted_task_as_purged(sim: Simulation) -> None:
    """A standby sends two cancelled tasks to a leader that has one of them cached. While the other is read from disk, a
    higher-priority task evicts the cached one.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings(window=1)) for node_id in (1, 2))
    sim.add(11, "worker")  # Starts after healing.
    start_schedulers(sim, s1, s2)
    one, other = ids = submit(sim, [s1, s2], [Plan()] * 2)
    cut(sim, s1, s2)
    s2.kill()  # The next process has no record of the recent changes.
    s2.start()
    wait_for_leader(sim, s2)
    wait_until(sim, lambda: is_in_memory(s2, one) and not is_in_memory(s2, other), "one task is only on disk")
    request = sim.clients.cancel(ids, host=s1)
    wait_until(sim, lambda: request.is_done, "both are cancelled on the other side")
    reads = record_reads(s2)
    s2.read_s = 1.0
    heal(sim, s1, s2)
    wait_until(sim, lambda: any(effect.ids == [other] for effect in reads), "the leader compares the received rows")
    s2.read_s = 0.0
    submit(sim, [s2], [Plan()], priority=1)
    wait_until(sim, lambda: not is_in_memory(s2, one), "the task is only on disk")
    wait(sim, 2.0)


# -- Evicted tasks -----------------------------------------------------------------------------------------------------


@scripted_case("2")
def loses_the_page_after_a_late_one(sim: Simulation) -> None:
    """A task is cancelled while its page is being read, which triggers a read of the next page before the first
    arrives.
    """
    s1 = sim.add(1, "scheduler", settings=settings(window=1))
    sim.add(11, "worker", slots=1).start()
    s1.start()
    wait_for_leader(sim, s1)
    submit(sim, [s1], [Plan((5.0,))] * 6)
    wait_until(sim, lambda: sim.checker.launched, "the first task starts")
    wait(sim, 1.0)
    reads = record_reads(s1)
    s1.read_s = 1.0
    wait_until(sim, lambda: len(reads) == 1, "a page is read")
    s1.read_s = 0.0
    sim.clients.cancel(list(reads[0].ids), host=s1)
    wait_until(sim, lambda: len(reads) == 2, "a task of that page is read for a client")
    s1.read_s = 2.0
    wait_until(sim, lambda: len(reads) == 3, "the next page is read")
    s1.read_s = 0.0
    wait(sim, 2.5)


@scripted_case("13")
def skips_tasks_evicted_during_read(sim: Simulation) -> None:
    """The dependency of two tasks finishes. While one is read from disk, the other is evicted from memory."""
    s1 = sim.add(1, "scheduler", settings=settings(window=1))
    sim.add(11, "worker").start()
    s1.start()
    wait_for_leader(sim, s1)
    short, long = submit(sim, [s1], [Plan((3.0,)), Plan((8.0,))])
    (one,) = submit(sim, [s1], [Plan()], after=[short])
    rest = submit(sim, [s1], [Plan()] * 2, after=[long])
    wait_until(sim, lambda: not any(is_in_memory(s1, it) for it in (one, *rest)), "all of them are only on disk")
    (other,) = submit(sim, [s1], [Plan()], after=[short])
    reads = record_reads(s1)
    s1.read_s = 1.0
    wait_until(sim, lambda: any(effect.ids == [one] for effect in reads), "one is read")
    s1.read_s = 0.0
    submit(sim, [s1], [Plan()] * 2, after=[long])
    wait_until(sim, lambda: not is_in_memory(s1, other), "the other one is only on disk, too")


def _submit_twice(sim: Simulation) -> None:
    """Submit a task twice, so that it is accepted and finishes during the store lookup for the first request."""
    s1 = sim.add(1, "scheduler", settings=settings())
    sim.add(11, "worker").start()
    s1.start()
    wait_for_leader(sim, s1)
    tasks = new_tasks(sim, [Plan((0.1,))])
    s1.read_s = 5.0
    late = sim.clients.submit_tasks(tasks, s1)
    wait_until(sim, lambda: late.tries, "the store is queried")
    s1.read_s = 0.0
    sim.clients.submit_tasks(tasks, s1)
    wait_for_state(sim, s1, [tasks[0].id], TaskState.SUCCEEDED)
    submit(sim, [s1], [Plan((0.1,))] * 3)
    wait(sim, 5.0)


@scripted_case("10")
def trusts_stale_lookup(sim: Simulation) -> None:
    """A task is accepted and finishes during a store lookup for the same task."""
    _submit_twice(sim)


@scripted_case("10")
def forgets_changes_during_a_read(sim: Simulation) -> None:
    """A task is accepted and finishes during a store lookup for it, and the scheduler tracks only one recent change."""
    sim.recent_max = 1
    _submit_twice(sim)


@scripted_case("9")
def drops_pending_calls_on_step_down(sim: Simulation) -> None:
    """A leader learns of a higher term while it reads a task for a cancel request."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings(window=1)) for node_id in (1, 2))
    sim.add(11, "worker")  # Starts after healing.
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan()] * 6)
    cut(sim, s1, s2)
    wait_for_leader(sim, s2)
    wait_until(sim, lambda: not all(is_in_memory(s1, task_id) for task_id in ids), "some are only on disk")
    uncached = next(task_id for task_id in ids if not is_in_memory(s1, task_id))
    reads = record_reads(s1)
    s1.read_s = 20.0
    sim.clients.cancel([uncached], host=s1)
    wait_until(sim, lambda: any(uncached in effect.ids for effect in reads), "the task is read")
    s1.read_s = 0.0
    heal(sim, s1, s2)
    wait_until(sim, lambda: s1.leader != s1.node_id, "the first leader steps down")


# -- A shared database -------------------------------------------------------------------------------------------------


@scripted_case("9")
def deposes_unreachable_live_leader(sim: Simulation) -> None:
    """Two schedulers can reach their database but not each other."""
    s1, s2 = _add_shared_schedulers(sim, 1, 2)
    cut(sim, s1, s2)
    s1.start()
    wait_for_leader(sim, s1)
    s2.start()
    wait(sim, 20.0)
    if len(sim.checker.terms) > 1:
        raise Violation("9", f"there have been {len(sim.checker.terms)} leaders, although the first one is alive")


@scripted_case("4")
def writes_without_a_fence(sim: Simulation) -> None:
    """A leader is paused while another takes over, and receives a submission when it resumes."""
    s1, s2 = _add_shared_schedulers(sim, 1, 2)
    sim.add(11, "worker").start()
    s1.start()
    s2.start()
    wait_for_leader(sim, s1)
    s1.pause(10.0)
    sim.clients.submit_tasks(new_tasks(sim, [Plan()]), s1)
    wait_for_leader(sim, s2)
    wait(sim, 10.0)


@scripted_case("1")
def skips_repair_after_database_rollback(sim: Simulation) -> None:
    """A shared database loses its last commits when another server takes over."""
    (s1,) = _add_shared_schedulers(sim, 1)
    sim.add(11, "worker").start()
    s1.start()
    wait_for_leader(sim, s1)
    assert sim.shared is not None
    before = sim.shared.copy()
    ids = submit(sim, [s1], [Plan((0.1,))])
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)
    wait(sim, 1.0)
    sim.shared.roll_back(before)
    wait(sim, 1.0)


@scripted_case("2")
def overlooks_lost_commits_of_the_previous_leader(sim: Simulation) -> None:
    """A shared database loses the result that one leader wrote, and the next leader's first commit."""
    s1, s2 = _add_shared_schedulers(sim, 1, 2)
    sim.add(11, "worker").start()
    s2.start()
    wait_for_leader(sim, s2)
    ids = submit(sim, [s2], [Plan((2.0,))])
    wait(sim, 1.0)
    assert sim.shared is not None
    before = sim.shared.copy()
    wait_for_state(sim, s2, ids, TaskState.SUCCEEDED)
    wait(sim, 1.0)
    s1.start()
    wait_for_leader(sim, s1)
    wait(sim, 1.0)
    sim.shared.roll_back(before)
    wait(sim, 10.0)


def _add_shared_schedulers(sim: Simulation, *node_ids: int) -> list[Host]:
    sim.share_database()
    return [sim.add(node_id, "scheduler", settings=replace(settings(), is_shared=True)) for node_id in node_ids]


# -- Arrays and dependencies -------------------------------------------------------------------------------------------


def _restore_mid_array(sim: Simulation, plans: list[Plan]) -> tuple[Host, Host, list[bytes]]:
    """Restore the leader from a backup that has only the first two tasks of an array with a concurrency of two.

    By then the worker has finished the third task and is running the next two. The leader is left stopped.
    """
    s1, worker = sim.add(1, "scheduler", settings=settings()), sim.add(11, "worker")
    s1.start()
    worker.start()
    wait_for_leader(sim, s1)
    ids = submit_array(sim, [s1], plans, max_concurrent=2)
    wait_for_state(sim, s1, ids[1:3], TaskState.RUNNING)
    backup = s1.database.copy()
    wait_for_state(sim, s1, ids[1:4], TaskState.SUCCEEDED)
    wait_for_state(sim, s1, ids[4:6], TaskState.RUNNING)
    s1.kill()
    sim.lose_database(s1, backup)
    return s1, worker, ids


@scripted_case("14")
def finishes_array_without_counting(sim: Simulation) -> None:
    """A worker reports array tasks that were materialized after the leader's backup. The restored leader restarts again
    before it materializes the missing index in between.
    """
    s1, _, ids = _restore_mid_array(sim, [Plan((1.0,))] * 3 + [Plan((8.0,))] * 2 + [Plan()])
    s1.start()
    wait_until(sim, lambda: ids[5] in s1.database.rows, "the worker has reported its array tasks")
    s1.kill()
    s1.start()


@scripted_case("6")
def drops_results_of_unmaterialized_tasks(sim: Simulation) -> None:
    """A worker reports the result of an array task that was materialized after the leader's backup."""
    s1, worker, _ = _restore_mid_array(sim, [Plan((1.0,))] * 3 + [Plan((2.0,))] * 2 + [Plan()])
    wait_until(sim, lambda: not worker.processes.running, "the array tasks finish")
    s1.start()


@scripted_case("8")
def purges_tasks_of_unfinished_arrays(sim: Simulation) -> None:
    """An array runs for longer than the retention of its tasks."""
    s1 = sim.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s1.start()
    sim.add(11, "worker").start()
    wait_for_leader(sim, s1)
    ids = submit_array(sim, [s1], [Plan((2.0,))] * 8, max_concurrent=1)
    wait_for_state(sim, s1, ids[:1], TaskState.SUCCEEDED)


@scripted_case("14")
def misses_array_tasks_finished_by_merge(sim: Simulation) -> None:
    """On one side of a partition, one array task finishes and another is running. The other side leads after
    healing.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    s2.start()
    wait_for_leader(sim, s2)
    s1.start()
    wait_for_sync(sim, s2, s1)
    ids = submit_array(sim, [s2, s1], [Plan((0.1,)), Plan((8.0,))], max_concurrent=2)
    wait_until(sim, lambda: all(task_id in s1.database.rows for task_id in ids), "both have the array tasks")
    cut(sim, s1, s2, worker)
    wait_for_leader(sim, s1)
    worker.start()
    wait_for_state(sim, s2, ids[1:2], TaskState.SUCCEEDED)
    wait_for_state(sim, s2, ids[2:], TaskState.RUNNING)


@scripted_case("13")
def evaluates_upstreams_while_merging(sim: Simulation) -> None:
    """A task is submitted on one side of a partition, and its dependent on the other."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    sim.add(11, "worker")  # Starts after healing.
    cut(sim, s1, s2)
    wait_for_leader(sim, s2)
    ids = submit(sim, [s2], [Plan()])
    submit(sim, [s1], [Plan()], after=ids)
    wait(sim, 1.0)


@scripted_case("13")
def queues_waiting_tasks_in_merge(sim: Simulation) -> None:
    """A client submits the same dependent task on both sides of a partition."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    sim.add(11, "worker")  # Starts after healing.
    ids = submit(sim, [s1, s2], [Plan((8.0,))])
    cut(sim, s1, s2)
    wait_for_leader(sim, s2)
    tasks = new_tasks(sim, [Plan()], after=ids)
    for host in (s1, s2):
        sim.clients.submit_tasks(tasks, host)
        wait_for_state(sim, host, [tasks[0].id], TaskState.WAITING)


# -- Workers -----------------------------------------------------------------------------------------------------------


@scripted_case("3")
def trusts_unsigned_attempts(sim: Simulation) -> None:
    """A worker spoofs successes for a task that runs on another worker and for a queued task."""
    s1 = sim.add(1, "scheduler", settings=settings())
    worker, impostor = sim.add(11, "worker", slots=1), sim.add(12, "worker", slots=0)
    s1.start()
    worker.start()
    impostor.start()
    wait_for_leader(sim, s1)
    _, waiting = submit(sim, [s1], [Plan((5.0,), (Outcome.EXIT_NONZERO,))] * 2)
    wait_until(sim, lambda: worker.processes.running and impostor.leader == 1, "one of them runs")
    (running,) = worker.processes.running
    for key in (running.without_signature, msg.AttemptKey(waiting, 1, msg.Term(1, 9, 9), 5)):
        ended = msg.AttemptEnded(key, Outcome.OK, impostor.utc(), impostor.utc())
        impostor.send_call(1, msg.Finished((ended,)))
    wait(sim, 1.0)


def _with_a_long_task(sim: Simulation, work_s: float = LONG_S, **options: Any) -> tuple[Host, Host, bytes]:
    """Start a scheduler and a worker that runs one task."""
    s1, w11 = sim.add(1, "scheduler", settings=settings()), sim.add(11, "worker")
    s1.start()
    w11.start()
    wait_for_leader(sim, s1)
    (task_id,) = submit(sim, [s1], [Plan((work_s,))], **options)
    wait_for_state(sim, s1, [task_id], TaskState.RUNNING)
    return s1, w11, task_id


@scripted_case("17")
def discards_outcome_before_it_is_journaled(sim: Simulation) -> None:
    """A task exits while its worker is paused, and the worker is killed before it resumes."""
    _, w11, _ = _with_a_long_task(sim, 2.0)
    w11.pause(10.0)
    wait_until(sim, lambda: not w11.processes.running, "the task exits")
    w11.kill()
    w11.start()
    wait(sim, 2.0)


@scripted_case("17")
def leaves_the_time_limit_of_a_call_to_a_shim(sim: Simulation) -> None:
    """An HTTP call exceeds its timeout."""
    _with_a_long_task(sim, 4.0, type="http", timeout_s=2.0)
    wait(sim, 5.0)


@scripted_case("18")
def counts_surviving_tasks_as_free_capacity(sim: Simulation) -> None:
    """A worker restarts while running a large task, and then prefetches small ones."""
    s1 = sim.add(1, "scheduler", settings=replace(settings(), prefetch_s=5.0, prefetch_max=4))
    w11 = sim.add(11, "worker", slots=3)
    s1.start()
    w11.start()
    wait_for_leader(sim, s1)
    wait_for_state(sim, s1, submit(sim, [s1], [Plan()], cpus=1), TaskState.SUCCEEDED)
    large = submit(sim, [s1], [Plan((20.0,))], cpus=2)
    wait_for_state(sim, s1, large, TaskState.RUNNING)
    w11.kill()
    w11.start()
    wait_until(sim, lambda: w11.leader == 1, "the worker reconnects")
    small = submit(sim, [s1], [Plan()] * 2, cpus=1)
    wait_for_attempts(sim, s1, small[1], 1)
    wait(sim, 1.0)


@scripted_case("17")
def kills_tasks_when_no_leader_was_found(sim: Simulation) -> None:
    """A worker restarts while no scheduler is up for minutes."""
    s1, w11, _ = _with_a_long_task(sim, 150.0)
    s1.kill()
    w11.kill()
    w11.start()
    wait(sim, 120.0)
    s1.start()
    wait_until(sim, lambda: w11.leader == 1, "the worker reconnects")


@scripted_case("3")
def adopts_attempts_of_another_worker(sim: Simulation) -> None:
    """A worker is replaced by another one on the same machine, while its task runs."""
    _, w11, _ = _with_a_long_task(sim, 5.0)
    w12 = sim.add(12, "worker")
    w12.processes = w11.processes
    w11.kill()
    w12.start()
    wait(sim, 6.0)
    w12.kill()
    w12.processes = Supervisor(sim, w12)


@scripted_case("17")
def skips_long_task_grace_after_failover(sim: Simulation) -> None:
    """The leader is lost while a worker with a long-running task restarts."""
    short_grace = replace(settings(worker_grace_s=1.0), restart_grace_s=1.0, long_task_grace_s=8.0)
    s1, s2 = (sim.add(node_id, "scheduler", settings=short_grace) for node_id in (1, 2))
    w11 = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    w11.start()
    task = submit(sim, [s1, s2], [Plan((20.0,))])
    wait_for_state(sim, s2, task, TaskState.RUNNING)
    wait(sim, 9.0)
    w11.kill()
    s1.kill()
    wait_for_leader(sim, s2)
    wait(sim, 3.0)
    w11.start()
    wait_for_state(sim, s2, task, TaskState.SUCCEEDED)
    if sim.checker.launch_count(task[0]) > 1:
        raise Violation("17", "a task is rerun although its worker reconnected in time")


# -- Nodes -------------------------------------------------------------------------------------------------------------


@scripted_case("6")
def drops_scheduler_role_on_drain(sim: Simulation) -> None:
    """A node with both roles accepts tasks during a partition and goes down. It is then drained, and the worker that
    ran the tasks reports their outcomes.
    """
    s1 = sim.add(1, "scheduler", settings=settings())
    s2 = sim.add(2, "scheduler", "worker", settings=settings(), slots=1)
    w11 = sim.add(11, "worker", slots=4)
    start_schedulers(sim, s1, s2)
    wait_until(sim, lambda: 2 in s1.database.nodes and "worker" in s1.database.nodes[2].roles, "both roles are known")
    cut(sim, s1, s2, w11)
    wait_for_leader(sim, s2)
    w11.start()
    submit(sim, [s2], [Plan((6.0,))] * 4)
    wait_until(sim, lambda: w11.processes.running, "the worker runs some of them")
    wait(sim, 1.0)
    s2.kill()
    s1.kill()  # The next process has never been connected to s2.
    s1.start()
    wait_for_leader(sim, s1)
    sim.clients.drain(2, "upkeep", host=s1)
    wait_until(sim, lambda: s1.database.nodes[2].drain_reason, "the absent worker is drained")
    heal(sim, s1, w11)
    wait_until(sim, lambda: not w11.processes.running and 1 in w11.peers.open, "the worker has outcomes to report")
    wait(sim, 5.0)


@scripted_case("8")
def brings_forgotten_nodes_back(sim: Simulation) -> None:
    """A dead worker is forgotten on one side of a partition, while the other side still has it."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    w11 = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    w11.start()
    wait_until(sim, lambda: 11 in s2.database.nodes, "both schedulers know the worker")
    w11.kill()
    cut(sim, s1, s2)
    wait_for_leader(sim, s2)
    sim.clients.forget(11, host=s2)
    wait_until(sim, lambda: not s2.database.nodes[11].roles, "the worker is forgotten")
    submit(sim, [s1], [Plan()])
    heal(sim, s1, s2)
    wait_until(sim, lambda: not s1.database.nodes[11].roles, "the other scheduler has forgotten it too")


def _miss_a_removal(sim: Simulation, absent: Host, other: Host) -> None:
    """Take one of two schedulers down for months. Meanwhile, remove one queue and later change another."""
    key = ("queue", "", "gpu")
    start_schedulers(sim, *sorted((absent, other), key=lambda host: host.node_id))
    sim.clients.set_queue("gpu", b'{"paused":true}')
    wait_until(sim, lambda: key in absent.database.metadata and not sim.clients.open_count, "both have the queue")
    absent.kill()
    sim.clients.set_queue("gpu", b"")
    wait_until(sim, lambda: key not in other.database.metadata, "the queue is removed")
    sim.absences.advance_months(8)
    sim.clients.set_queue("ci", b'{"at_once":1}')
    wait_until(sim, lambda: not sim.clients.open_count, "another queue is changed")


@scripted_case("34")
def resurrects_removed_rows(sim: Simulation) -> None:
    """The scheduler that missed a removal briefly leads alone, and then follows the other one."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    _miss_a_removal(sim, s2, s1)
    s1.kill()
    s2.start()
    wait_for_leader(sim, s2)
    s2.kill()
    s1.start()
    wait_for_leader(sim, s1)


@scripted_case("34")
def keeps_rows_that_others_have_removed(sim: Simulation) -> None:
    """The scheduler that missed a removal restarts alone and becomes leader. Then the other one follows it."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    _miss_a_removal(sim, s1, s2)
    s2.kill()
    s1.start()
    wait_for_leader(sim, s1)


@scripted_case("34")
def lets_a_change_undo_a_removal(sim: Simulation) -> None:
    """The scheduler that missed a removal returns alone, and changes the queue before it reconnects to the
    other one.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    _miss_a_removal(sim, s1, s2)
    s2.kill()
    s1.start()
    wait_for_leader(sim, s1)
    sim.clients.set_queue("gpu", b'{"at_once":2}')
    wait_until(sim, lambda: not sim.clients.open_count, "the queue is changed")


@scripted_case("35")
def trusts_standbys_that_seem_in_sync(sim: Simulation) -> None:
    """One of three schedulers is cut off, and a task is cancelled. The other two crash, and it takes over."""
    s1, s2, s3 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2, 3))
    worker = sim.add(11, "worker")
    start_schedulers(sim, s1, s2, s3)
    ids = submit(sim, [s1, s2, s3], [Plan()])
    cut(sim, s3, s1, s2)
    sim.clients.cancel(ids, host=s1)
    wait_for_state(sim, s2, ids, TaskState.CANCELLED)
    wait(sim, 0.5)
    s1.kill()
    s2.kill()
    worker.start()
    wait_for_state(sim, s3, ids, TaskState.SUCCEEDED)


@scripted_case("35")
def trusts_the_last_commit_of_the_leader(sim: Simulation) -> None:
    """A leader replicates a cancel and crashes before persisting it. Then the standby crashes, and the leader
    returns.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan()])
    wait_until(sim, lambda: not sim.clients.open_count, "the task is accepted")
    s1.commit_s, s1.dies_at_commit, s1.is_absent = 0.5, "before", True
    sim.clients.cancel(ids, timeout_s=0.0, host=s1)
    wait_until(sim, lambda: not s1.is_up, "the leader dies")
    s2.kill()
    s1.commit_s, s1.is_absent = 0.002, False
    s1.start()
    worker.start()
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)


@scripted_case("9")
def resumes_claim_after_pause(sim: Simulation) -> None:
    """A candidate is paused after requesting a peer's rows, which arrive meanwhile. Then its link to that peer
    is cut.
    """
    s1, s2, s3 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2, 3))
    start_schedulers(sim, s1, s2, s3)
    s1.kill()
    wait_until(
        sim,
        lambda: s3.node.scheduler is not None and s3.node.scheduler.election.granted_term,
        "the peer receives the claim",
    )
    s2.pause(1.5)
    wait(sim, 1.0)
    sim.link(s2, s3).cut()
    wait(sim, 2.0)


@scripted_case("9")
def ignores_pause_during_handover(sim: Simulation) -> None:
    """A leader is paused right after handing over, and resumes without knowing whether the handover succeeded."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    s2.start()
    wait_for_leader(sim, s2)
    s1.start()
    worker.start()
    wait_for_sync(sim, s2, s1)
    handovers: list[fx.Send] = []
    s2.watch(fx.Send, lambda effect: handovers.append(effect) if isinstance(effect.message, msg.HandOver) else None)
    wait_until(sim, lambda: handovers, "the leader hands over")
    sim.link(s1, s2).cut()
    s2.pause(6.0)
    wait_for_leader(sim, s1)
    wait_until(sim, lambda: worker.leader == 1 and s2.paused_since is None, "the worker follows the successor")
    wait(sim, 2.0)


@scripted_case("10")
def merges_pages_from_dead_peer(sim: Simulation) -> None:
    """A candidate is merging a page with a task's result when the sender crashes. The candidate continues
    without it.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker, other = (sim.add(node_id, "worker") for node_id in (11, 12))
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan()])
    cut(sim, s1, s2, worker)
    wait_for_leader(sim, s2)
    worker.start()
    wait_for_state(sim, s2, ids, TaskState.SUCCEEDED)
    reports = worker.node.worker
    assert reports is not None
    wait_until(sim, lambda: not reports.unacknowledged_count, "the outcome is acknowledged")
    for host in (s1, s2, worker):
        host.kill()
    heal(sim, s1, s2)
    reads = record_reads(s1)
    s1.read_s = 1.0
    s1.start()
    wait(sim, 0.3)  # So that s1 is the first to claim.
    s2.start()
    wait_until(sim, lambda: any(effect.ids == ids for effect in reads), "the candidate compares the received rows")
    s1.read_s = 0.0
    s2.kill()
    wait_for_leader(sim, s1)
    wait(sim, 1.5)
    other.start()
    wait(sim, 5.0)


@scripted_case("12")
def trusts_submitter_reported_by_worker(sim: Simulation) -> None:
    """A task submitted through a worker must wait while the only free worker runs tasks as their submitters."""
    leader, lab, other = sim.add(1, "scheduler"), sim.add(11, "worker"), sim.add(12, "worker")
    lab.offer = replace(lab.offer, labels={SUBMITTERS_LABEL: "yes"})
    leader.start()
    lab.start()
    wait_for_state(sim, leader, submit(sim, [leader], [Plan()]), TaskState.SUCCEEDED)
    ids = submit(sim, [leader], [Plan()], origin="worker")
    wait(sim, 1.0)
    other.start()
    wait_for_state(sim, leader, ids, TaskState.SUCCEEDED)


@scripted_case("23")
def derives_ids_from_time_only(sim: Simulation) -> None:
    """Two users submit a Slurm job at the same instant, one on each side of a partition."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    cut(sim, s1, s2)
    wait_for_leader(sim, s2)
    requests = []
    for host in (s1, s2):
        spec = TaskSpec("command", name=f"job at {host.name}", submitted_s=sim.utc_s, software=SLURM_JOB)
        requests.append(sim.clients.submit_tasks([ev.NewTask(sim.new_id(), spec, encode(spec))], host))
    wait_until(sim, lambda: all(request.is_done for request in requests), "both jobs are accepted")
    heal(sim, s1, s2)
    wait_for_sync(sim, s1, s2)
    worker.start()


# -- Placement ---------------------------------------------------------------------------------------------------------


def _start_cluster(sim: Simulation, workers: int) -> None:
    leader = sim.add(1, "scheduler", settings=with_quick_preemption(SchedulerSettings()))
    hosts = [sim.add(11 + number, "worker", slots=3) for number in range(workers)]
    for host in (leader, *hosts):
        host.start()
    wait_until(sim, lambda: all(host.node_id in leader.database.nodes for host in hosts), "all workers have registered")


@scripted_case("24")
def reserves_no_worker(sim: Simulation) -> None:
    """Tasks that need a whole worker arrive during an endless stream of small tasks."""
    _start_cluster(sim, 2)
    sim.placement.run_starvation_scenario(is_short=False)


@scripted_case("24")
def excludes_the_last_worker(sim: Simulation) -> None:
    """An array fails on the only worker."""
    _start_cluster(sim, 1)
    sim.placement.run_broken_worker_sweep(retries=0)


@scripted_case("25")
def excludes_no_worker(sim: Simulation) -> None:
    """An array runs while one of three workers is broken."""
    _start_cluster(sim, 3)
    sim.placement.run_broken_worker_sweep(retries=0)


@scripted_case("25")
def prefetches_before_the_first_success(sim: Simulation) -> None:
    """An array of tasks known to be short runs while one of three workers is broken."""
    _start_cluster(sim, 3)
    wait_for_state(sim, sim.hosts[0], submit(sim, sim.hosts[:1], [Plan((0.001,))]), TaskState.SUCCEEDED)
    sim.placement.run_broken_worker_sweep(retries=0)


@scripted_case("25")
def retries_where_it_has_failed(sim: Simulation) -> None:
    """A task with a retry fails on a broken worker, while the other worker is busy for a while."""
    _start_cluster(sim, 2)
    leader, busy, broken = sim.hosts
    submit(sim, [leader], [Plan((3.0,))], cpus=3)
    wait_until(sim, lambda: busy.processes.running, "the first worker is full")
    sim.placement.broken.add(broken.node_id)
    (task_id,) = submit(sim, [leader], [Plan()], retries=1)
    wait_until(sim, lambda: task_id in sim.checker.announced, "the task has finished")
    if sim.checker.announced[task_id][0] != TaskState.SUCCEEDED:
        raise Violation("25", f"a task with a retry fails because {broken.name} is broken")


@scripted_case("44")
def recalls_nothing_that_is_overdue(sim: Simulation) -> None:
    """Very short calls become slow, and an urgent call arrives."""
    _start_cluster(sim, 2)
    sim.services.run_slowdown_scenario(urgent_after_s=0.3, long_s=2.0)


@scripted_case("45")
def trusts_a_worker_after_one_success(sim: Simulation) -> None:
    """One of two workers breaks in the middle of a sweep."""
    _start_cluster(sim, 2)
    sim.services.run_breakdown_scenario(is_sweep=True, bad_inputs=0)


@scripted_case("45")
def fails_all_prefetched_tasks(sim: Simulation) -> None:
    """One of two workers breaks while it holds many prefetched tasks."""
    _start_cluster(sim, 2)
    sim.services.run_breakdown_scenario(is_sweep=True, bad_inputs=0)


@scripted_case("46")
def allows_no_probe(sim: Simulation) -> None:
    """One of two services breaks and recovers."""
    _start_cluster(sim, 2)
    sim.services.run_breakdown_scenario(is_sweep=False, bad_inputs=0)


@scripted_case("46")
def blames_all_workers_for_bad_inputs(sim: Simulation) -> None:
    """The middle third of a sweep fails on any worker."""
    _start_cluster(sim, 2)
    sim.services.run_bad_input_sweep()


@scripted_case("46")
def compares_calls_with_a_full_worker(sim: Simulation) -> None:
    """Calls with bad inputs arrive while one of three workers is full of other work."""
    _start_cluster(sim, 3)
    sim.services.run_bad_input_calls(retries=0)


@scripted_case("46")
def requeues_on_503_forever(sim: Simulation) -> None:
    """All services return 503 for an hour."""
    _start_cluster(sim, 2)
    sim.services.run_maintenance_scenario(3600.0)


@scripted_case("47")
def spends_a_retry_on_503(sim: Simulation) -> None:
    """All services return 503 for a minute."""
    _start_cluster(sim, 2)
    sim.services.run_maintenance_scenario(60.0)


def _start_service_cluster(
    sim: Simulation, backlog: dict[str, list[Plan]], *services_by_worker: tuple[msg.ServiceInfo, ...]
) -> tuple[Host, Host]:
    """Queue a backlog of calls by type, and then start workers with 64 slots. Returns the leader and its standby."""
    leader, standby = (sim.add(node_id, "scheduler") for node_id in (1, 2))
    start_schedulers(sim, leader, standby)
    for type, plans in backlog.items():
        *_, last = sim.placement.submit(TaskSpec(type, owner="web"), plans)
        wait_for_state(sim, leader, [last], TaskState.QUEUED)
    for node_id, services in enumerate(services_by_worker, 11):
        host = sim.add(node_id, "worker", slots=64)
        host.offer = replace(host.offer, services=services)
        host.start()
    workers = range(11, 11 + len(services_by_worker))
    wait_until(sim, lambda: all(node_id in leader.database.nodes for node_id in workers), "all workers have registered")
    return leader, standby


@scripted_case("55")
def ignores_the_capacity_of_a_service(sim: Simulation) -> None:
    """Instances with capacities of 2 and 32 share a backlog of calls that are short enough to prefetch. The leader
    dies.
    """
    types = ("shop.mail", "shop.invoice")
    small, large = (msg.ServiceInfo("shop", types, max_concurrent=capacity) for capacity in (2, 32))
    leader, standby = _start_service_cluster(sim, dict.fromkeys(types, [Plan((0.8,))] * 300), (small,), (large,))
    sim.services.expect_saturation(within_s=2.0)
    leader.kill()
    wait_for_leader(sim, standby)
    wait(sim, 1.0)
    sim.services.expect_saturation(within_s=1.0)


@scripted_case("56")
def places_calls_without_regard_to_capacity(sim: Simulation) -> None:
    """Instances with capacities of 2 and 32 get just enough long calls to saturate both."""
    small, large = (msg.ServiceInfo("shop", ("shop",), max_concurrent=capacity) for capacity in (2, 32))
    _start_service_cluster(sim, {}, (small,), (large,))
    sim.placement.submit(TaskSpec("shop", owner="web"), [Plan((5.0,))] * 34)
    sim.services.expect_saturation(within_s=0.9)


def _start_small_shop(sim: Simulation, retries: int = 0) -> Host:
    """Start a scheduler and a worker whose service has more capacity than its two slots. Returns the worker."""
    leader = sim.add(1, "scheduler")
    start_schedulers(sim, leader)
    worker = sim.add(11, "worker", slots=2)
    worker.offer = replace(worker.offer, services=(replace(SHOP, retries=retries),))
    worker.start()
    wait_until(sim, lambda: 11 in leader.database.nodes, "the worker has registered")
    return worker


@scripted_case("56")
def calls_wait_for_slots_on_the_worker(sim: Simulation) -> None:
    """Calls arrive while long commands fill the slots."""
    _start_small_shop(sim)
    sim.services.run_busy_slots_scenario(are_calls_first=False)


@scripted_case("56")
def calls_take_a_share_of_the_cpus(sim: Simulation) -> None:
    """Commands arrive while long calls fill a service."""
    _start_small_shop(sim)
    sim.services.run_busy_slots_scenario(are_calls_first=True)


@scripted_case("56")
def counts_calls_as_slots(sim: Simulation) -> None:
    """Commands arrive while long calls fill a service."""
    calls_take_a_share_of_the_cpus(sim)


@scripted_case("55")
def ignores_abandoned_calls(sim: Simulation) -> None:
    """Short calls are prefetched to a service that is still working on two abandoned calls."""
    sim.services.set_abandoned(_start_small_shop(sim), 2)
    sim.placement.submit(TaskSpec(SHOP.types[0]), [Plan((0.05,))] * 20)
    wait(sim, 2.0)


@scripted_case("58")
def forgets_the_declared_retries(sim: Simulation) -> None:
    """A call without its own retries fails once, at a service that declares two."""
    _start_small_shop(sim, retries=2)
    spec = TaskSpec(SHOP.types[0], inherits_retries=True)
    sim.placement.submit(spec, [Plan(outcomes=(Outcome.EXCEPTION, Outcome.OK))])
    wait(sim, 3.0)


@scripted_case("50")
def purges_failed_calls(sim: Simulation) -> None:
    """A call fails, and nobody retries it."""
    leader = sim.add(1, "scheduler", settings=settings(finished_age_max_s=20.0))
    start_schedulers(sim, leader)
    sim.add(11, "worker").start()
    submit(sim, [leader], [Plan(outcomes=(Outcome.EXCEPTION,))], type="http")
    wait(sim, 70.0)


def _submit_chain(sim: Simulation, *steps: tuple[Condition, float]) -> tuple[Host, Host, list[bytes]]:
    """Submit a task of two seconds, and steps that each have this condition on the previous one and this delay.

    Returns the leader, its standby and the IDs.
    """
    leader, standby = (sim.add(node_id, "scheduler") for node_id in (1, 2))
    start_schedulers(sim, leader, standby)
    sim.add(11, "worker").start()
    ids = submit(sim, [leader, standby], [Plan((2.0,))])
    for condition, delay_s in steps:
        spec = TaskSpec("command", after=(replace(condition, id=ids[-1]),), delay_s=delay_s)
        ids += sim.placement.submit(spec, [Plan()])
        wait_for_state(sim, standby, ids[-1:], TaskState.WAITING)
    return leader, standby, ids


_AFTER_SUCCESS = Condition(b"")
_AFTER_FAILURE = Condition(b"", allows_failure=True, allows_success=False)


@scripted_case("13")
def counts_a_skipped_step_as_failed(sim: Simulation) -> None:
    """The first of three providers succeeds. Each of the others runs only if the previous one fails."""
    _submit_chain(sim, (_AFTER_FAILURE, 0.0), (_AFTER_FAILURE, 0.0))
    wait(sim, 3.0)


@scripted_case("13")
def cancels_the_steps_behind_a_skipped_one(sim: Simulation) -> None:
    """A fallback that is not needed has a second step, which has an error handler."""
    _submit_chain(sim, (_AFTER_FAILURE, 0.0), (_AFTER_SUCCESS, 0.0), (_AFTER_FAILURE, 0.0))
    wait(sim, 3.0)


@scripted_case("57")
def counts_the_delay_from_the_submission(sim: Simulation) -> None:
    """A step has a delay of five seconds, during which the leader dies."""
    leader, standby, (_, delayed) = _submit_chain(sim, (_AFTER_SUCCESS, 5.0))
    wait_for_state(sim, standby, [delayed], TaskState.SCHEDULED)
    leader.kill()
    wait_for_state(sim, standby, [delayed], TaskState.SUCCEEDED)


@scripted_case("26")
def forgets_a_worker_that_was_reserved(sim: Simulation) -> None:
    """A large task is cancelled while a small task waits for the slots that are reserved for the large one."""
    _start_cluster(sim, 1)
    leader = sim.hosts[0]
    submit(sim, [leader], [Plan((30.0,))])
    large = submit(sim, [leader], [Plan()], cpus=3)
    submit(sim, [leader], [Plan()])
    sim.clients.cancel(large)


@scripted_case("27")
def notifies_only_in_a_slot(sim: Simulation) -> None:
    """Notifications are due while long tasks fill all slots."""
    _start_cluster(sim, 2)
    sim.placement.run_notify_scenario()


@scripted_case("27")
def notifies_without_a_limit(sim: Simulation) -> None:
    """More notifications are due than the workers may send concurrently."""
    _start_cluster(sim, 2)
    sim.placement.run_notify_scenario()


# -- Versions ----------------------------------------------------------------------------------------------------------


def _old_cluster(sim: Simulation) -> list[Host]:
    """Start two schedulers and two workers, and finish some tasks. The first scheduler leads."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    for node_id in (11, 12):
        sim.add(node_id, "worker").start()
    wait_for_state(sim, s2, submit(sim, [s1, s2], [Plan()] * 4), TaskState.SUCCEEDED)
    return sim.hosts


def _upgrade(sim: Simulation, *hosts: Host) -> None:
    """Restart daemons with the next version, one after the other."""
    for host in hosts:
        _upgrade_one(sim, host)


def _upgrade_one(sim: Simulation, host: Host) -> None:
    host.installed_protocol = msg.PROTOCOL_VERSION + 1
    if not host.is_up:
        host.start()
    elif host.protocol != host.installed_protocol:
        host.restart(1.0)
    wait_until(sim, lambda: host.is_up and host.protocol == host.installed_protocol, f"{host.name} is upgraded")


def _expect_only_leader(sim: Simulation, host: Host, within_s: float) -> None:
    wait(sim, within_s)
    if sim.leaders() != [host]:
        names = [leader.name for leader in sim.leaders()]
        raise Violation("29", f"after {within_s:.0f} s the leaders are {names}, expected only {host.name}")


@scripted_case("29")
def claims_despite_leader_of_another_version(sim: Simulation) -> None:
    """All nodes are upgraded one by one. The leader comes first, and hands over to a scheduler of the old version."""
    s1, s2, w11, w12 = _old_cluster(sim)
    for host, leader in ((s1, s2), (w11, s2), (s2, s1), (w12, s1)):
        _upgrade(sim, host)
        _expect_only_leader(sim, leader, 12.0)


@scripted_case("29")
def lets_the_older_version_go_first(sim: Simulation) -> None:
    """Two schedulers start together. The one with the lower ID has the old version."""
    s1, s2, *workers = _old_cluster(sim)
    s1.kill()
    s2.kill()
    s1.start()
    _upgrade(sim, s2)
    _expect_only_leader(sim, s2, 2.0)
    _upgrade(sim, s1, *workers)


@scripted_case("29")
def trusts_worker_that_claims_to_lead(sim: Simulation) -> None:
    """The leader dies while a worker of a newer version claims that it leads."""
    s1, s2, impostor, _ = _old_cluster(sim)
    impostor.standing = lambda: LeadershipStatus(is_leader=True, may_lead=True)
    _upgrade(sim, impostor)
    wait(sim, 2.0)
    s1.kill()
    _expect_only_leader(sim, s2, 2.0)
    _upgrade(sim, *sim.hosts)


@scripted_case("29")
def waits_for_a_silent_version(sim: Simulation) -> None:
    """The machine of the old leader loses power while an upgraded scheduler waits."""
    s1, s2, *workers = _old_cluster(sim)
    _upgrade(sim, s2)
    _expect_only_leader(sim, s1, 8.0)
    s1.lose_power()
    _expect_only_leader(sim, s2, 6.0)
    _upgrade(sim, s1, *workers)


@scripted_case("29")
def leads_alongside_newer_version(sim: Simulation) -> None:
    """A scheduler is upgraded during a partition and claims leadership. Then the partition heals."""
    s1, s2, *workers = _old_cluster(sim)
    cut(sim, s1, s2)
    _upgrade(sim, s2)
    wait_for_leader(sim, s2)
    heal(sim, s1, s2)
    _expect_only_leader(sim, s2, 8.0)
    _upgrade(sim, s1, *workers)


@scripted_case("29")
def leads_forever_without_workers(sim: Simulation) -> None:
    """All nodes but the leader are upgraded."""
    s1, s2, *workers = _old_cluster(sim)
    _upgrade(sim, s2, *workers)
    _expect_only_leader(sim, s2, 17.0)
    _upgrade(sim, s1)


# -- Ages --------------------------------------------------------------------------------------------------------------


def _finish_a_task(sim: Simulation, leader: Host) -> list[bytes]:
    ids = submit(sim, [leader], [Plan()])
    wait_for_state(sim, leader, ids, TaskState.SUCCEEDED)
    return ids


@scripted_case("30")
def ages_by_counter_only(sim: Simulation) -> None:
    """A task finishes, and the clock is set back."""
    s1 = sim.add(1, "scheduler", "worker", settings=settings(finished_age_max_s=3.0))
    start_schedulers(sim, s1)
    _finish_a_task(sim, s1)
    s1.set_clock(-10.0)
    wait(sim, 10.0)


@scripted_case("30")
def merges_counter_without_its_stamps(sim: Simulation) -> None:
    """A long-time leader is partitioned from a new leader whose clock leaps. Then the partition heals."""
    s1, s2 = (sim.add(n, "scheduler", "worker", settings=settings(finished_age_max_s=20.0)) for n in (1, 2))
    cut(sim, s1, s2)
    start_schedulers(sim, s2)
    wait(sim, 30.0)
    start_schedulers(sim, s1)
    s1.kill()  # Its second term is the higher one.
    s1.start()
    wait_for_leader(sim, s1)
    _finish_a_task(sim, s1)
    sim.clocks.leap(s1, YEAR_S)
    wait(sim, 3.0)
    heal(sim, s1, s2)
    wait(sim, 20.0)


@scripted_case("30")
def counts_seconds_twice(sim: Simulation) -> None:
    """Both sides of a partition count leader seconds. One writes its counter just before healing, the other long
    before.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings(finished_age_max_s=600.0)) for node_id in (1, 2))
    sim.add(11, "worker").start()
    start_schedulers(sim, s1, s2)
    wait(sim, 59.0)
    _finish_a_task(sim, s1)
    wait(sim, 30.0)
    cut(sim, s1, s2, sim.hosts[2])
    cut(sim, s2, sim.hosts[2])
    wait_for_leader(sim, s2)
    s1.kill()  # Its next term is the highest, and it updates its counter a few seconds after the other leader.
    wait(sim, 15.0)
    s1.start()
    wait_for_leader(sim, s1)
    sim.clocks.leap(s1, YEAR_S)
    wait(sim, 47.0)
    heal(sim, s1, s2)
    wait(sim, 600.0)


@scripted_case("6")
def expires_schedulers_by_clock_only(sim: Simulation) -> None:
    """A scheduler accepts a task during a partition and crashes. The worker reports the result to a leader whose clock
    is ahead.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    w11 = sim.add(11, "worker")
    start_schedulers(sim, s1, s2)
    wait_until(sim, lambda: 2 in s1.database.nodes, "the standby is known")
    cut(sim, s1, s2, w11)
    wait_for_leader(sim, s2)
    w11.start()
    submit(sim, [s2], [Plan((3.0,))])
    wait_until(sim, lambda: w11.processes.running, "the task runs")
    s2.kill()
    sim.clocks.leap(s1, YEAR_S)
    heal(sim, s1, w11)
    wait_until(sim, lambda: not w11.processes.running and 1 in w11.peers.open, "the worker has an outcome to report")
    wait(sim, 5.0)


@scripted_case("8")
def overlooks_conditions_of_queued_tasks(sim: Simulation) -> None:
    """A task is queued after its dependency has finished. The leader restarts while no worker is available."""
    s1 = sim.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    w11 = sim.add(11, "worker")
    start_schedulers(sim, s1)
    w11.start()
    (upstream,) = _finish_a_task(sim, s1)
    w11.kill()
    spec = TaskSpec("command", submitted_s=sim.utc_s, after=(Condition(upstream),), umask=0o22)
    new = ev.NewTask(sim.new_id(), spec, encode(spec))
    sim.clients.submit_tasks([new], s1)
    wait_for_state(sim, s1, [new.id], TaskState.QUEUED)
    s1.kill()
    s1.start()
    wait(sim, 10.0)


# -- Sweeps ------------------------------------------------------------------------------------------------------------


def _retry_in_running_sweep(sim: Simulation, other_s: float, *, max_concurrent: int = 0) -> tuple[Host, bytes]:
    """Retry the first task of a sweep whose second task takes `other_s`. Return the leader and the retry's ID."""
    s1 = sim.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    start_schedulers(sim, s1)
    for node_id in (11, 12, 13):
        sim.add(node_id, "worker").start()
    array, first, _ = submit_array(sim, [s1], [Plan(), Plan((other_s,))], max_concurrent)
    wait_for_state(sim, s1, [first], TaskState.SUCCEEDED)
    spec = TaskSpec("command", submitted_s=sim.utc_s, retry_of=array)
    retry = new_array(sim, spec, ArraySpec(((1, 1),), max_concurrent, sweep=array))
    sim.plans[array_task_id(retry.id, 1)] = Plan()
    sim.clients.submit_tasks([retry], s1)
    wait_for_state(sim, s1, [retry.id], TaskState.SUCCEEDED)
    return s1, retry.id


@scripted_case("13")
def treats_array_as_whole_sweep(sim: Simulation) -> None:
    """A task depends on the retry of a sweep that is still running. The leader restarts meanwhile."""
    s1, retry = _retry_in_running_sweep(sim, 20.0)
    merge = submit(sim, [s1], [Plan()], after=[retry])
    s1.kill()
    s1.start()
    wait_for_state(sim, s1, merge, TaskState.SUCCEEDED)


@scripted_case("8")
def purges_a_part_of_a_sweep(sim: Simulation) -> None:
    """A task depends on the retry of a sweep, and starts after the sweep's retention has passed."""
    s1, retry = _retry_in_running_sweep(sim, 0.1)
    merge = submit(sim, [s1], [Plan()], after=[retry, *submit(sim, [s1], [Plan((15.0,))])])
    wait_for_state(sim, s1, merge, TaskState.SUCCEEDED)
    wait_until(sim, lambda: not s1.database.rows, "everything is purged")


@scripted_case("16")
def limits_each_array_separately(sim: Simulation) -> None:
    """An array task is retried while its sweep is at its concurrency limit of one."""
    _retry_in_running_sweep(sim, 10.0, max_concurrent=1)


# -- Sizes -------------------------------------------------------------------------------------------------------------


@scripted_case("32")
def drops_reports_only_by_count(sim: Simulation) -> None:
    """A maximum-size task fails repeatedly with maximum-size reports."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    sim.add(11, "worker").start()
    sim.payloads.submit_failing()


@scripted_case("32")
def accepts_any_spec(sim: Simulation) -> None:
    """A task that is larger than a frame is submitted."""
    start_schedulers(sim, sim.add(1, "scheduler", "worker", settings=settings()))
    sim.payloads.submit_too_large()


@scripted_case("32")
def replicates_by_count(sim: Simulation) -> None:
    """Several tasks of the largest size are in one commit."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    sim.add(11, "worker").start()
    sim.payloads.submit_oversized_batch()


# -- Snapshots ---------------------------------------------------------------------------------------------------------


@scripted_case("37")
def merges_snapshots_by_outcome(sim: Simulation) -> None:
    """A partitioned leader abandons a training run, while the standby takes over and records newer snapshots."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings(worker_grace_s=1.0)) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    worker = sim.add(11, "worker")
    worker.start()
    ids = submit(sim, [s1, s2], [Plan((LONG_S, 1.0))], resumes=True)
    wait(sim, 2.0)
    cut(sim, s1, s2, worker)
    wait_for_leader(sim, s2)
    wait_for_state(sim, s1, ids, TaskState.QUEUED)
    wait(sim, 5.0)
    worker.lose_power()
    heal(sim, s1, s2, worker)
    wait_for_sync(sim, s1, s2)


@scripted_case("38")
def accepts_snapshot_of_abandoned_attempt(sim: Simulation) -> None:
    """A suspended worker returns with many snapshots after the next attempt has overtaken it with a few."""
    s1 = sim.add(1, "scheduler", settings=settings(worker_grace_s=1.0))
    first, second = (sim.add(node_id, "worker") for node_id in (11, 12))
    s1.start()
    first.start()
    wait_for_leader(sim, s1)
    ids = submit(sim, [s1], [Plan((LONG_S, 20.0))], resumes=True)
    wait(sim, 10.0)
    first.suspend(8.0)
    second.start()
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)


@scripted_case("49")
def drops_inherited_snapshots_on_retry(sim: Simulation) -> None:
    """A training run fails. Its retry fails before its first snapshot and is retried too. Both old tasks are purged."""
    s1 = sim.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s1.start()
    sim.add(11, "worker").start()
    wait_for_leader(sim, s1)
    ids = submit(sim, [s1], [Plan((1.0,), (Outcome.EXIT_NONZERO,))], resumes=True)
    for plan in (Plan((0.05,), (Outcome.EXIT_NONZERO,)), Plan((30.0,))):
        wait_for_state(sim, s1, ids[-1:], TaskState.FAILED)
        (new,) = new_tasks(sim, [plan], resumes=True, retry_of=ids[-1])
        spec = sim.snapshots.as_retry(new.spec, s1.database.rows[ids[-1]], [new.id])
        sim.clients.submit_tasks([ev.NewTask(new.id, spec, encode(spec))], s1)
        ids.append(new.id)
    wait_until(sim, lambda: ids[1] not in s1.database.rows, "the old tasks are purged")
    wait_for_state(sim, s1, ids[-1:], TaskState.SUCCEEDED)


@scripted_case("53")
def falls_back_in_a_manual_retry(sim: Simulation) -> None:
    """A training run fails. Its retry fails soon after resuming, and is retried too."""
    s1 = sim.add(1, "scheduler", settings=settings())
    s1.start()
    sim.add(11, "worker").start()
    wait_for_leader(sim, s1)
    failing = Plan((20.0,), (Outcome.EXIT_NONZERO,))
    ids = submit(sim, [s1], [failing], resumes=True)
    for plan in (failing, Plan()):
        wait_for_state(sim, s1, ids[-1:], TaskState.FAILED)
        (new,) = new_tasks(sim, [plan], resumes=True, retry_of=ids[-1])
        spec = sim.snapshots.as_retry(new.spec, s1.database.rows[ids[-1]], [new.id])
        sim.clients.submit_tasks([ev.NewTask(new.id, spec, encode(spec))], s1)
        ids.append(new.id)
    wait_for_state(sim, s1, ids[-1:], TaskState.SUCCEEDED)


@scripted_case("54")
def does_not_wait_for_a_reboot(sim: Simulation) -> None:
    """A training run fails without a final snapshot. It is retried while its worker reboots and another is idle."""
    s1 = sim.add(1, "scheduler", settings=settings())
    first = sim.add(11, "worker")
    s1.start()
    first.start()
    wait_for_leader(sim, s1)
    plan = Plan((20.0,), (Outcome.EXIT_NONZERO,), reports=(encode(Report(exit_code=1)),))
    (old,) = submit(sim, [s1], [plan], resumes=True)
    wait_for_state(sim, s1, [old], TaskState.FAILED)
    first.lose_power()
    sim.add(12, "worker").start()
    wait(sim, 20.0)
    (new,) = new_tasks(sim, [Plan()], resumes=True, retry_of=old)
    spec = sim.snapshots.as_retry(new.spec, s1.database.rows[old], [new.id])
    sim.clients.submit_tasks([ev.NewTask(new.id, spec, encode(spec))], s1)
    wait(sim, 20.0)
    first.start()
    wait_for_state(sim, s1, [new.id], TaskState.SUCCEEDED)


@scripted_case("39")
def preempts_for_any_smaller_share(sim: Simulation) -> None:
    """Two users compete for three slots."""
    _start_cluster(sim, 1)
    sim.shortages.run_contention_scenario(fixed=0, cpus=1)


@scripted_case("40")
def ignores_non_preemptible_tasks(sim: Simulation) -> None:
    """A task needs a whole worker, and each worker has a task that cannot resume."""
    _start_cluster(sim, 3)
    sim.shortages.run_contention_scenario(fixed=3, cpus=3)


@scripted_case("48")
def kills_command_of_reconnected_worker(sim: Simulation) -> None:
    """The only worker is cut off twice, each time until its command is abandoned."""
    leader = sim.add(1, "scheduler", settings=settings(worker_grace_s=1.0))
    worker = sim.add(11, "worker")
    leader.start()
    worker.start()
    wait_for_leader(sim, leader)
    ids = submit(sim, [leader], [Plan((55.0,))])
    wait_for_state(sim, leader, ids, TaskState.RUNNING)
    for _ in range(2):
        cut(sim, leader, worker)
        wait_for_state(sim, leader, ids, TaskState.QUEUED)
        heal(sim, leader, worker)
        wait_for_state(sim, leader, ids, TaskState.RUNNING)


@scripted_case("48")
def treats_abandoned_attempt_as_failure(sim: Simulation) -> None:
    """While its standby is down, a leader replaces a lost attempt, terminates the old one when it reappears, and
    crashes.
    """
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings(worker_grace_s=5.0)) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    first, second = (sim.add(node_id, "worker") for node_id in (11, 12))
    first.start()
    ids = submit(sim, [s1], [Plan((55.0,))])
    wait_for_state(sim, s2, ids, TaskState.RUNNING)
    s2.kill()
    first.suspend(15.0)  # Its replacement does more work.
    second.start()
    wait_until(sim, lambda: bool(sim.adoptions.terminated), "the first attempt gets SIGTERM")
    s1.kill()
    s2.start()
    wait_for_leader(sim, s2)
    wait(sim, 5.0)
    if s2.database.rows[ids[0]].state == TaskState.FAILED:
        raise Violation("48", "a task failed because of a signal from its previous leader")
    s1.start()


@scripted_case("41")
def requeues_oom_killed_tasks_forever(sim: Simulation) -> None:
    """One task of a sweep needs more memory than any worker has."""
    _start_cluster(sim, 2)
    sim.shortages.run_oom_sweep([0.6, 0.6, 0.6, 1.2])


@scripted_case("18")
def frees_the_slot_at_the_start(sim: Simulation) -> None:
    """More tasks with results than slots."""
    _start_cluster(sim, 1)
    submit_conversions(sim, [Plan((2.0,), delivery_s=1.0)] * 6)
    sim.placement.run_until(lambda: False, 10.0)


@scripted_case("42")
def has_no_delivery_limit(sim: Simulation) -> None:
    """Results are uploaded much more slowly than they are produced."""
    _start_cluster(sim, 1)
    submit_conversions(sim, [Plan((0.2,), delivery_s=4.0)] * 12)
    sim.placement.run_until(lambda: False, 15.0)


@scripted_case("43")
def keeps_the_slot_of_a_delivery(sim: Simulation) -> None:
    """One user's file store quota is exhausted."""
    _start_cluster(sim, 1)
    run_full_store_scenario(sim)


# -- Task history ------------------------------------------------------------------------------------------------------


@scripted_case("50")
def expires_retention_by_clock_only(sim: Simulation) -> None:
    """The leader's clock leaps ahead just after a task has returned files."""
    s1 = sim.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    start_schedulers(sim, s1)
    sim.add(11, "worker").start()
    ids = submit(sim, [s1], [Plan(reports=(encode(Report(files=ResultFiles("0" * 64, 1, 1))),))])
    wait_for_state(sim, s1, ids, TaskState.SUCCEEDED)
    sim.clocks.leap(s1, YEAR_S)
    wait(sim, 10.0)


def _dispatch_without_inputs(sim: Simulation) -> Host:
    """Dispatch a task whose inputs are only on the standby, which is down. Return the standby."""
    s1, s2 = (sim.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    ids = submit(sim, [s1, s2], [Plan(inputs_on=2)])
    s2.kill()
    sim.add(11, "worker").start()
    wait_for_state(sim, s1, ids, TaskState.ASSIGNED)
    wait(sim, 0.5)
    return s2


@scripted_case("51")
def treats_missing_inputs_as_deleted(sim: Simulation) -> None:
    """The scheduler with the inputs of a task stays offline for several attempts."""
    _dispatch_without_inputs(sim)
    wait(sim, 20.0)


@scripted_case("51")
def trusts_stale_input_search(sim: Simulation) -> None:
    """The scheduler with the inputs of a task is in sync again before the worker reports that they are missing."""
    _dispatch_without_inputs(sim).start()
    wait(sim, 10.0)


# -- Two live attempts -------------------------------------------------------------------------------------------------


def _long_command(sim: Simulation, **options: Any) -> list[Host]:
    """Start two schedulers, a worker whose command has run for 20 s, and an idle worker."""
    sim.partitions.is_checked = True
    sim.longest_run_s = LONG_S
    short_grace = replace(settings(worker_grace_s=1.0), restart_grace_s=5.0)
    s1, s2 = (sim.add(node_id, "scheduler", settings=short_grace) for node_id in (1, 2))
    start_schedulers(sim, s1, s2)
    sim.add(11, "worker").start()
    wait_for_state(sim, s2, submit(sim, [s1, s2], [Plan((LONG_S,))], **options), TaskState.RUNNING)
    sim.add(12, "worker").start()
    wait(sim, 20.0)
    return sim.hosts


@scripted_case("52")
def counts_a_suspend_as_work(sim: Simulation) -> None:
    """A laptop sleeps until the replacement of its command has overtaken it."""
    _, _, laptop, _ = _long_command(sim)
    laptop.suspend(40.0)
    wait(sim, 45.0)


@scripted_case("52")
def ignores_the_work_in_a_snapshot(sim: Simulation) -> None:
    """The replacement has run for less time than the sleeping laptop, but has resumed from its snapshot."""
    _, _, laptop, _ = _long_command(sim, resumes=True)
    laptop.suspend(15.0)
    wait(sim, 20.0)


@scripted_case("52")
def discards_snapshot_of_finished_attempt(sim: Simulation) -> None:
    """The replacement overtakes the sleeping laptop, and loses power before the laptop wakes."""
    _, _, laptop, other = _long_command(sim, resumes=True)
    laptop.suspend(45.0)
    wait(sim, 35.0)
    other.lose_power()
    wait(sim, 15.0)


@scripted_case("38")
def ignores_generations_in_merge(sim: Simulation) -> None:
    """A scheduler that missed an adoption is merged while the survivor's worker is unreachable."""
    s1, s2, w11, w12 = _long_command(sim, resumes=True)
    cut(sim, w11, s1, s2)
    wait(sim, 8.0)
    cut(sim, s2, s1, w12)
    heal(sim, w11, s1)
    wait(sim, 12.0)
    w12.kill()
    cut(sim, w11, s1)
    heal(sim, s2, s1)
    wait(sim, 10.0)


@scripted_case("3")
def reruns_deferred_task_after_merge(sim: Simulation) -> None:
    """Two schedulers that have both deferred a failure reconnect before the worker returns."""
    s1, s2, w11, w12 = _long_command(sim, on_lost="fail")
    cut(sim, w11, s1, s2)
    cut(sim, s1, s2, w12)
    wait(sim, 12.0)
    heal(sim, s1, s2, w12)
    wait(sim, 10.0)
