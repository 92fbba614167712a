"""Scripted cases: each sets up one rare situation that violates an invariant under the mutant of the same name.

Random simulations hit these only once in hundreds or thousands of seeds.
"""

from __future__ import annotations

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
    ReturnedFiles,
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
from tests.sim.deliveries import fill_the_store, submit_conversions
from tests.sim.disk import covers
from tests.sim.host import Host
from tests.sim.run import Result, play_out
from tests.sim.script import (
    LONG_S,
    cut,
    is_in_memory,
    lead_and_follow,
    mend,
    new_tasks,
    settings,
    store_reader,
    submit,
    submit_array,
    until,
    wait,
    wait_for_attempts,
    wait_for_copies,
    wait_for_lead,
    wait_for_state,
)
from tests.sim.shortages import with_quick_preemption
from tests.sim.sweeps import new_array
from tests.sim.violation import Violation
from tests.sim.work import Plan, Supervisor
from tests.sim.world import World

Script = Callable[[World], None]


@dataclass(frozen=True)
class ScriptedCase:
    """A script, the mutant that it detects, and the invariant that the mutant breaks."""

    script: Script
    invariant: str
    mutant: str


SCRIPTED_CASES: dict[str, ScriptedCase] = {}


def scripted_case(invariant: str, mutant: str = "") -> Callable[[Script], Script]:
    """Register a script. It is named after its mutant, unless that mutant already has a script."""

    def enter(script: Script) -> Script:
        SCRIPTED_CASES[script.__name__] = ScriptedCase(script, invariant, mutant or script.__name__)
        return script

    return enter


def play_script(name: str, seed: int = 0, *, is_traced: bool = False) -> Result:
    """Run a scripted case. The seed only affects network jitter and disk latency."""
    world = World(seed, is_traced=is_traced)
    return play_out(world, lambda: SCRIPTED_CASES[name].script(world))


# -- Guarantees --------------------------------------------------------------------------------------------------------


@scripted_case("1")
def accepts_alone_against_the_settings(world: World) -> None:
    """A task is submitted while no standby is up, although min_replicas requires one."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings(min_replicas=1)) for node_id in (1, 2))
    world.add(11, "worker").start()
    s1.start()
    wait_for_lead(world, s1)
    world.clients.submit(1, 60.0, s1)
    wait(world, 2.0)
    s2.start()
    wait_for_copies(world, s1, s2)


@scripted_case("9")
def waits_long_for_a_dead_standby(world: World) -> None:
    """The process of the only standby dies while tasks run and others are submitted."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    world.add(11, "worker").start()
    running = submit(world, [s1, s2], [Plan((1.0,))])
    wait_for_state(world, s2, running, TaskState.RUNNING)
    wait(world, 0.9)
    s2.kill()
    since = world.engine.now
    ids = submit(world, [s1], [Plan((0.01,))])
    until(
        world,
        lambda: all(task_id in world.checker.told for task_id in [*running, *ids]),
        "both tasks are announced as finished",
    )
    if world.engine.now - since > 0.3:
        raise Violation("9", f"the cluster stalled for {world.engine.now - since:.2f} s when its standby died")


@scripted_case("3")
def runs_what_another_may_have_run(world: World) -> None:
    """An at-most-once task finishes while one of two schedulers is down. That scheduler then starts first."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan()], on_lost="fail")
    s2.kill()
    world.add(11, "worker").start()
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)
    wait(world, 0.1)  # The outcome is acknowledged.
    s1.kill()
    s2.start()
    wait_for_lead(world, s2)
    wait(world, 5.0)


def _run_with_obstacle(
    world: World, plan: Plan, state: TaskState, wait_s: float = IDLE_S_MAX + 3 * IDLE_CHECK_S, **options: Any
) -> None:
    s1 = world.add(1, "scheduler", settings=settings())
    s1.start()
    wait_for_lead(world, s1)
    world.add(11, "worker").start()
    (task_id,) = submit(world, [s1], [plan], **options)
    wait_for_attempts(world, s1, task_id, 1)
    wait(world, wait_s)
    if s1.database.rows[task_id].state != state:
        raise Violation("33", f"the task is not {state.name}")


@scripted_case("33")
def returns_what_has_started(world: World) -> None:
    """An at-most-once task starts just as its worker abandons it."""
    _run_with_obstacle(world, Plan(obstacles=("starts_late",)), TaskState.FAILED, on_lost="fail")


@scripted_case("33")
def counts_returns_as_failures(world: World) -> None:
    """A task with one retry is rejected once and fails once."""
    plan = Plan(outcomes=(Outcome.EXIT_NONZERO, Outcome.OK), obstacles=("machine_error",))
    _run_with_obstacle(world, plan, TaskState.SUCCEEDED, retries=1)


@scripted_case("33")
def keeps_all_returns(world: World) -> None:
    """A task is rejected more often than its record can hold."""
    plan = Plan(obstacles=("machine_error",))
    plan.obstacles *= REJECTIONS_KEPT + 5
    _run_with_obstacle(world, plan, TaskState.SUCCEEDED, wait_s=len(plan.obstacles) * (PAUSE_S_MAX + 1))


@scripted_case("33")
def waits_for_ever_for_a_setup(world: World) -> None:
    """The first attempt of an at-most-once task hangs while downloading its files."""
    _run_with_obstacle(world, Plan(obstacles=("hangs",)), TaskState.SUCCEEDED, on_lost="fail")


@scripted_case("3")
def keeps_purged_tasks_that_became_ready(world: World) -> None:
    """An at-most-once task is retried and purged while one of two schedulers is down. That scheduler leads next, and
    the task becomes ready there before the other one returns.
    """
    s1 = world.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s2 = world.add(2, "scheduler", settings=settings())
    lead_and_follow(world, s1, s2)
    world.add(11, "worker").start()
    plan = Plan((0.1,), (Outcome.EXIT_NONZERO, Outcome.OK))
    ids = submit(world, [s1, s2], [plan], retries=1, on_lost="fail")
    wait_for_state(world, s2, ids, TaskState.RETRYING)
    s2.kill()
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)
    until(world, lambda: ids[0] not in s1.database.rows, "the task is purged")
    s1.kill()
    s2.start()
    wait_for_state(world, s2, ids, TaskState.QUEUED)
    s1.start()
    wait_for_copies(world, s2, s1)


@scripted_case("3", mutant="keeps_purged_tasks_that_became_ready")
def claims_with_a_purged_task_that_became_ready(world: World) -> None:
    """A purged task becomes ready on a stale scheduler, which then restarts together with the other one and claims
    again.
    """
    s1 = world.add(1, "scheduler", settings=settings())
    s2 = world.add(2, "scheduler", settings=settings(finished_age_max_s=3.0))
    s2.start()
    wait_for_lead(world, s2)
    s1.start()
    wait_for_copies(world, s2, s1)
    world.add(11, "worker").start()
    plan = Plan((0.1,), (Outcome.EXIT_NONZERO, Outcome.OK))
    ids = submit(world, [s2, s1], [plan], retries=1, on_lost="fail")
    wait_for_state(world, s1, ids, TaskState.RETRYING)
    s1.kill()
    wait_for_state(world, s2, ids, TaskState.SUCCEEDED)
    until(world, lambda: ids[0] not in s2.database.rows, "the task is purged")
    s2.kill()
    s1.start()
    wait_for_state(world, s1, ids, TaskState.QUEUED)
    s1.kill()
    s2.start()
    s1.start()
    wait_for_copies(world, s1, s2)


# -- Merging -----------------------------------------------------------------------------------------------------------


@scripted_case("8")
def the_lesser_decision_wins(world: World) -> None:
    """A task succeeds on one side of a partition and is cancelled on the other."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan()])
    cut(world, s2, s1, worker)
    wait_for_lead(world, s2)
    worker.start()
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)
    world.clients.cancel(ids, host=s2)
    wait_for_state(world, s2, ids, TaskState.CANCELLED)


@scripted_case("7")
def forgets_retries(world: World) -> None:
    """A failed task is retried on both sides of a partition."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    worker.start()
    ids = submit(world, [s1, s2], [Plan((0.1,), (Outcome.EXIT_NONZERO,))])
    wait_for_state(world, s2, ids, TaskState.FAILED)
    cut(world, s2, s1, worker)
    wait_for_lead(world, s2)
    for host in (s1, s2):
        submit(world, [host], [Plan()], retry_of=ids[0])


@scripted_case("36")
def shares_a_process_again(world: World) -> None:
    """A call is lost with its shared process while its queue is paused. The next leader dispatches it."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    worker.start()
    ids = submit(world, [s1, s2], [Plan((2.0,), (Outcome.SIGNAL, Outcome.OK))], type="http")
    wait_for_state(world, s2, ids, TaskState.RUNNING)
    world.clients.set_queue("default", b'{"paused":true}')
    wait_for_state(world, s2, ids, TaskState.QUEUED)
    s1.kill()
    wait_for_lead(world, s2)
    world.clients.set_queue("default", b"")
    wait_for_state(world, s2, ids, TaskState.SUCCEEDED)


@scripted_case("5")
def supersedes_without_a_word(world: World) -> None:
    """A task succeeds on one side of a partition. The other side cancels it, and leads after healing."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    s2.start()
    wait_for_lead(world, s2)
    s1.start()
    wait_for_copies(world, s2, s1)
    ids = submit(world, [s2, s1], [Plan()])
    cut(world, s1, s2, worker)
    wait_for_lead(world, s1)
    worker.start()
    wait_for_state(world, s2, ids, TaskState.SUCCEEDED)
    world.clients.cancel(ids, host=s1)
    wait_for_state(world, s1, ids, TaskState.CANCELLED)


@scripted_case("7")
def forgets_the_wish_to_cancel(world: World) -> None:
    """A task is cancelled on one side of a partition, while on the other its attempt fails and the next one starts."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    worker.start()
    plan = Plan((10.0, LONG_S), (Outcome.EXIT_NONZERO, Outcome.OK))
    (task_id,) = ids = submit(world, [s1, s2], [plan], retries=3)
    wait_for_state(world, s2, ids, TaskState.RUNNING)
    cut(world, s2, s1, worker)
    wait_for_lead(world, s2)
    world.clients.cancel(ids, host=s2)
    wait_for_state(world, s2, ids, TaskState.CANCELLING)
    wait_for_attempts(world, s1, task_id, 2)
    wait_for_state(world, s1, ids, TaskState.RUNNING)


@scripted_case("7")
def forgets_who_has_cancelled(world: World) -> None:
    """An administrator cancels a task on one side of a partition, while it continues on the other."""
    forgets_the_wish_to_cancel(world)


@scripted_case("8")
def takes_purged_rows_back(world: World) -> None:
    """A task finishes and is purged on one side of a partition, and is then cancelled on the other."""
    s1 = world.add(1, "scheduler", settings=settings())
    s2 = world.add(2, "scheduler", settings=settings(finished_age_max_s=3.0))
    worker = world.add(12, "worker")
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan()])
    cut(world, s1, s2, worker)
    wait_for_lead(world, s2)
    worker.start()
    wait_for_state(world, s2, ids, TaskState.SUCCEEDED)
    until(world, lambda: ids[0] not in s2.database.rows, "the task is purged")
    world.clients.cancel(ids, host=s1)
    wait_for_state(world, s1, ids, TaskState.CANCELLED)


@scripted_case("2", mutant="passes_on_no_purge_that_it_had_nothing_of")
def purges_on_one_side_alone(world: World) -> None:
    """A task finishes and is purged on one side of a partition, while its attempt is lost on the other. The second side
    then leads, sees the purge, keeps its own version, and crashes before replicating it.
    """
    s1 = world.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s2 = world.add(2, "scheduler", settings=settings(worker_grace_s=1.0))
    w11, w12 = (world.add(node_id, "worker") for node_id in (11, 12))
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan((0.1, LONG_S, 0.1))])
    cut(world, s1, s2, w12)
    cut(world, s2, w11)
    wait_for_lead(world, s2)
    w11.start()
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)
    until(world, lambda: ids[0] not in s1.database.rows, "the task is purged")
    w12.start()
    wait_for_state(world, s2, ids, TaskState.RUNNING)
    w12.kill()
    wait_for_state(world, s2, ids, TaskState.QUEUED)
    mend(world, s1, s2)
    purge = s1.database.last_purge
    assert purge is not None
    until(world, lambda: covers(s2.database.version_vector, purge), "the leader sees the purge")
    s2.kill()
    wait_for_lead(world, s1)


@scripted_case("2")
def passes_on_no_purge_that_it_had_nothing_of(world: World) -> None:
    """A task is purged while a standby is down. Another leader that never had the task learns of the purge, and then
    the standby attaches to that leader.
    """
    s2 = world.add(2, "scheduler", settings=settings(finished_age_max_s=3.0))
    s1, s3 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 3))
    worker = world.add(11, "worker")
    worker.start()
    cut(world, s1, s2)
    lead_and_follow(world, s2, s3)
    ids = submit(world, [s2, s3], [Plan()])
    wait_for_state(world, s3, ids, TaskState.SUCCEEDED)
    s3.kill()
    until(world, lambda: ids[0] not in s2.database.rows, "the task is purged")
    worker.kill()  # So that no worker reports the other leader.
    s1.start()
    wait_for_lead(world, s1)
    mend(world, s1, s2)
    purge = s2.database.last_purge
    assert purge is not None
    until(world, lambda: covers(s1.database.version_vector, purge), "the other leader sees the purge")


@scripted_case("2")
def takes_up_an_attempt_that_was_given_up(world: World) -> None:
    """Both sides of a partition run a call. The merge abandons one attempt and the other is lost. The first attempt's
    worker then reconnects while its leader's history is only partly merged.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings(worker_grace_s=1.0)) for node_id in (1, 2))
    w11, w12 = (world.add(node_id, "worker") for node_id in (11, 12))
    lead_and_follow(world, s1, s2)
    (task_id,) = ids = submit(world, [s1, s2], [Plan((LONG_S, LONG_S, 0.1))], type="http")
    cut(world, s1, s2, w12)
    cut(world, s2, w11)
    wait_for_lead(world, s2)
    w11.start()
    wait_for_state(world, s1, ids, TaskState.RUNNING)
    w12.start()
    wait_for_state(world, s2, ids, TaskState.RUNNING)
    mend(world, s1, s2)
    wait_for_attempts(world, s2, task_id, 2)
    s1.kill()
    w12.kill()
    wait_for_state(world, s2, ids, TaskState.QUEUED)
    mend(world, s2, w11)
    until(world, lambda: 2 in w11.peers.open, "the other attempt's worker connects")
    wait(world, 1.0)


@scripted_case("2")
def forgets_rows_that_came_alone(world: World) -> None:
    """A leader is lost permanently after its new standby has received the task rows but not the last page."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    world.add(11, "worker").start()
    s1.start()
    wait_for_lead(world, s1)
    ids = submit(world, [s1], [Plan()] * 3)
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)
    s2.start()
    until(world, lambda: all(task_id in s2.database.rows for task_id in ids), "the first page is durable")
    s1.kill()
    world.lose_database(s1, world.new_database())
    wait_for_lead(world, s2)


@scripted_case("30")
def compares_with_what_it_did_not_read(world: World) -> None:
    """A standby sends two cancelled tasks to a leader that has one of them cached. While the other is read from disk, a
    higher-priority task evicts the cached one.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings(window=1)) for node_id in (1, 2))
    world.add(11, "worker")  # Starts after healing.
    lead_and_follow(world, s1, s2)
    one, other = ids = submit(world, [s1, s2], [Plan()] * 2)
    cut(world, s1, s2)
    s2.kill()  # The next process has no record of the recent changes.
    s2.start()
    wait_for_lead(world, s2)
    until(world, lambda: is_in_memory(s2, one) and not is_in_memory(s2, other), "one task is on the disk alone")
    wish = world.clients.cancel(ids, host=s1)
    until(world, lambda: wish.is_done, "both are cancelled on the other side")
    read = store_reader(s2)
    s2.read_s = 1.0
    mend(world, s1, s2)
    until(world, lambda: any(effect.ids == [other] for effect in read), "the leader compares the received rows")
    s2.read_s = 0.0
    submit(world, [s2], [Plan()], priority=1)
    until(world, lambda: not is_in_memory(s2, one), "the task is on the disk alone")
    wait(world, 2.0)


# -- Evicted tasks -----------------------------------------------------------------------------------------------------


@scripted_case("2")
def loses_the_page_after_a_late_one(world: World) -> None:
    """A task is cancelled while its page is being read, which triggers a read of the next page before the first
    arrives.
    """
    s1 = world.add(1, "scheduler", settings=settings(window=1))
    world.add(11, "worker", slots=1).start()
    s1.start()
    wait_for_lead(world, s1)
    submit(world, [s1], [Plan((5.0,))] * 6)
    until(world, lambda: world.checker.begun, "the first task begins")
    wait(world, 1.0)
    read = store_reader(s1)
    s1.read_s = 1.0
    until(world, lambda: len(read) == 1, "a page is read")
    s1.read_s = 0.0
    world.clients.cancel(list(read[0].ids), host=s1)
    until(world, lambda: len(read) == 2, "a task of that page is read for a client")
    s1.read_s = 2.0
    until(world, lambda: len(read) == 3, "the next page is read")
    s1.read_s = 0.0
    wait(world, 2.5)


@scripted_case("13")
def passes_over_tasks_that_left_the_memory_again(world: World) -> None:
    """The dependency of two tasks finishes. While one is read from disk, the other is evicted from memory."""
    s1 = world.add(1, "scheduler", settings=settings(window=1))
    world.add(11, "worker").start()
    s1.start()
    wait_for_lead(world, s1)
    short, long = submit(world, [s1], [Plan((3.0,)), Plan((8.0,))])
    (one,) = submit(world, [s1], [Plan()], after=[short])
    rest = submit(world, [s1], [Plan()] * 2, after=[long])
    until(world, lambda: not any(is_in_memory(s1, it) for it in (one, *rest)), "all of them are on the disk alone")
    (other,) = submit(world, [s1], [Plan()], after=[short])
    read = store_reader(s1)
    s1.read_s = 1.0
    until(world, lambda: any(effect.ids == [one] for effect in read), "one is read")
    s1.read_s = 0.0
    submit(world, [s1], [Plan()] * 2, after=[long])
    until(world, lambda: not is_in_memory(s1, other), "the other one is on the disk alone, too")


def _ask_twice(world: World) -> None:
    """Submit a task twice, so that it is accepted and finishes during the store lookup for the first request."""
    s1 = world.add(1, "scheduler", settings=settings())
    world.add(11, "worker").start()
    s1.start()
    wait_for_lead(world, s1)
    tasks = new_tasks(world, [Plan((0.1,))])
    s1.read_s = 5.0
    late = world.clients.submit_as(tasks, s1)
    until(world, lambda: late.tries, "the store is asked")
    s1.read_s = 0.0
    world.clients.submit_as(tasks, s1)
    wait_for_state(world, s1, [tasks[0].id], TaskState.SUCCEEDED)
    submit(world, [s1], [Plan((0.1,))] * 3)
    wait(world, 5.0)


@scripted_case("10")
def trusts_an_old_look(world: World) -> None:
    """A task is accepted and finishes during a store lookup for the same task."""
    _ask_twice(world)


@scripted_case("10")
def forgets_changes_during_a_read(world: World) -> None:
    """A task is accepted and finishes during a store lookup for it, and the scheduler tracks only one recent change."""
    world.recent_max = 1
    _ask_twice(world)


@scripted_case("9")
def answers_no_call_about_tasks_that_were_being_read(world: World) -> None:
    """A leader learns of a higher term while it reads a task for a cancel request."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings(window=1)) for node_id in (1, 2))
    world.add(11, "worker")  # Starts after healing.
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan()] * 6)
    cut(world, s1, s2)
    wait_for_lead(world, s2)
    until(world, lambda: not all(is_in_memory(s1, task_id) for task_id in ids), "some are on the disk alone")
    cold = next(task_id for task_id in ids if not is_in_memory(s1, task_id))
    read = store_reader(s1)
    s1.read_s = 20.0
    world.clients.cancel([cold], host=s1)
    until(world, lambda: any(cold in effect.ids for effect in read), "the task is read")
    s1.read_s = 0.0
    mend(world, s1, s2)
    until(world, lambda: s1.leader != s1.node_id, "the first leader steps down")


# -- A shared database -------------------------------------------------------------------------------------------------


@scripted_case("9")
def deposes_leaders_that_it_cannot_hear(world: World) -> None:
    """Two schedulers can reach their database but not each other."""
    s1, s2 = _share(world, 1, 2)
    cut(world, s1, s2)
    s1.start()
    wait_for_lead(world, s1)
    s2.start()
    wait(world, 20.0)
    if len(world.checker.reigns) > 1:
        raise Violation("9", f"there have been {len(world.checker.reigns)} leaders, although the first one is alive")


@scripted_case("4")
def writes_without_a_fence(world: World) -> None:
    """A leader is paused while another takes over, and receives a submission when it resumes."""
    s1, s2 = _share(world, 1, 2)
    world.add(11, "worker").start()
    s1.start()
    s2.start()
    wait_for_lead(world, s1)
    s1.pause(10.0)
    world.clients.submit_as(new_tasks(world, [Plan()]), s1)
    wait_for_lead(world, s2)
    wait(world, 10.0)


@scripted_case("1")
def forgets_what_a_shared_database_may_lose(world: World) -> None:
    """A shared database loses its last commits when another server takes over."""
    (s1,) = _share(world, 1)
    world.add(11, "worker").start()
    s1.start()
    wait_for_lead(world, s1)
    assert world.shared is not None
    before = world.shared.copy()
    ids = submit(world, [s1], [Plan((0.1,))])
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)
    wait(world, 1.0)
    world.shared.go_back(before)
    wait(world, 1.0)


@scripted_case("2")
def overlooks_lost_commits_of_the_previous_leader(world: World) -> None:
    """A shared database loses the result that one leader wrote, and the claim of the next leader."""
    s1, s2 = _share(world, 1, 2)
    world.add(11, "worker").start()
    s2.start()
    wait_for_lead(world, s2)
    ids = submit(world, [s2], [Plan((2.0,))])
    wait(world, 1.0)
    assert world.shared is not None
    before = world.shared.copy()
    wait_for_state(world, s2, ids, TaskState.SUCCEEDED)
    wait(world, 1.0)
    s1.start()
    wait_for_lead(world, s1)
    wait(world, 1.0)
    world.shared.go_back(before)
    wait(world, 10.0)


def _share(world: World, *node_ids: int) -> list[Host]:
    world.share_database()
    return [world.add(node_id, "scheduler", settings=replace(settings(), is_shared=True)) for node_id in node_ids]


# -- Arrays and dependencies -------------------------------------------------------------------------------------------


def _go_back(world: World, plans: list[Plan]) -> tuple[Host, Host, list[bytes]]:
    """Restore the leader from a backup that has only the first two tasks of an array with a concurrency of two.

    By then the worker has finished the third task and is running the next two. The leader is left stopped.
    """
    s1, worker = world.add(1, "scheduler", settings=settings()), world.add(11, "worker")
    s1.start()
    worker.start()
    wait_for_lead(world, s1)
    ids = submit_array(world, [s1], plans, max_concurrent=2)
    wait_for_state(world, s1, ids[1:3], TaskState.RUNNING)
    copy = s1.database.copy()
    wait_for_state(world, s1, ids[1:4], TaskState.SUCCEEDED)
    wait_for_state(world, s1, ids[4:6], TaskState.RUNNING)
    s1.kill()
    world.lose_database(s1, copy)
    return s1, worker, ids


@scripted_case("14")
def ends_without_counting(world: World) -> None:
    """A worker reports array tasks that were materialized after the leader's backup. The restored leader restarts again
    before it materializes the missing index in between.
    """
    s1, _, ids = _go_back(world, [Plan((1.0,))] * 3 + [Plan((8.0,))] * 2 + [Plan()])
    s1.start()
    until(world, lambda: ids[5] in s1.database.rows, "the worker has reported its array tasks")
    s1.kill()
    s1.start()


@scripted_case("6")
def drops_results_of_entries_to_come(world: World) -> None:
    """A worker reports the result of an array task that was materialized after the leader's backup."""
    s1, worker, _ = _go_back(world, [Plan((1.0,))] * 3 + [Plan((2.0,))] * 2 + [Plan()])
    until(world, lambda: not worker.processes.running, "the array tasks finish")
    s1.start()


@scripted_case("8")
def purges_entries_of_open_arrays(world: World) -> None:
    """An array runs for longer than the retention of its tasks."""
    s1 = world.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s1.start()
    world.add(11, "worker").start()
    wait_for_lead(world, s1)
    ids = submit_array(world, [s1], [Plan((2.0,))] * 8, max_concurrent=1)
    wait_for_state(world, s1, ids[:1], TaskState.SUCCEEDED)


@scripted_case("14")
def misses_ends_that_come_by_merge(world: World) -> None:
    """On one side of a partition, one array task finishes and another is running. The other side leads after
    healing.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    s2.start()
    wait_for_lead(world, s2)
    s1.start()
    wait_for_copies(world, s2, s1)
    ids = submit_array(world, [s2, s1], [Plan((0.1,)), Plan((8.0,))], max_concurrent=2)
    until(world, lambda: all(task_id in s1.database.rows for task_id in ids), "both have the array tasks")
    cut(world, s1, s2, worker)
    wait_for_lead(world, s1)
    worker.start()
    wait_for_state(world, s2, ids[1:2], TaskState.SUCCEEDED)
    wait_for_state(world, s2, ids[2:], TaskState.RUNNING)


@scripted_case("13")
def judges_upstreams_while_merging(world: World) -> None:
    """A task is submitted on one side of a partition, and its dependent on the other."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    world.add(11, "worker")  # Starts after healing.
    cut(world, s1, s2)
    wait_for_lead(world, s2)
    ids = submit(world, [s2], [Plan()])
    submit(world, [s1], [Plan()], after=ids)
    wait(world, 1.0)


@scripted_case("13")
def queues_waiting_tasks_in_a_join(world: World) -> None:
    """A client submits the same dependent task on both sides of a partition."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    world.add(11, "worker")  # Starts after healing.
    ids = submit(world, [s1, s2], [Plan((8.0,))])
    cut(world, s1, s2)
    wait_for_lead(world, s2)
    tasks = new_tasks(world, [Plan()], after=ids)
    for host in (s1, s2):
        world.clients.submit_as(tasks, host)
        wait_for_state(world, host, [tasks[0].id], TaskState.WAITING)


# -- Workers -----------------------------------------------------------------------------------------------------------


@scripted_case("3")
def believes_attempts_without_a_signature(world: World) -> None:
    """A worker forges successes for a task that runs on another worker and for a queued task."""
    s1 = world.add(1, "scheduler", settings=settings())
    worker, thief = world.add(11, "worker", slots=1), world.add(12, "worker", slots=0)
    s1.start()
    worker.start()
    thief.start()
    wait_for_lead(world, s1)
    _, waiting = submit(world, [s1], [Plan((5.0,), (Outcome.EXIT_NONZERO,))] * 2)
    until(world, lambda: worker.processes.running and thief.leader == 1, "one of them runs")
    (running,) = worker.processes.running
    for key in (running.without_signature, msg.AttemptKey(waiting, 1, msg.Term(1, 9, 9), 5)):
        ended = msg.AttemptEnded(key, Outcome.OK, thief.utc(), thief.utc())
        thief.send_call(1, msg.Finished((ended,)))
    wait(world, 1.0)


def _with_a_long_task(world: World, work_s: float = LONG_S, **options: Any) -> tuple[Host, Host, bytes]:
    """Start a scheduler and a worker that runs one task."""
    s1, w11 = world.add(1, "scheduler", settings=settings()), world.add(11, "worker")
    s1.start()
    w11.start()
    wait_for_lead(world, s1)
    (task_id,) = submit(world, [s1], [Plan((work_s,))], **options)
    wait_for_state(world, s1, [task_id], TaskState.RUNNING)
    return s1, w11, task_id


@scripted_case("17")
def forgets_an_end_when_it_is_sent(world: World) -> None:
    """A task exits while its worker is paused, and the worker is killed before it resumes."""
    _, w11, _ = _with_a_long_task(world, 2.0)
    w11.pause(10.0)
    until(world, lambda: not w11.processes.running, "the task ends")
    w11.kill()
    w11.start()
    wait(world, 2.0)


@scripted_case("17")
def leaves_the_time_limit_of_a_call_to_a_shim(world: World) -> None:
    """An HTTP call exceeds its timeout."""
    _with_a_long_task(world, 4.0, type="http", timeout_s=2.0)
    wait(world, 5.0)


@scripted_case("18")
def counts_held_tasks_as_free_room(world: World) -> None:
    """A worker restarts while running a large task, and then prefetches small ones."""
    s1 = world.add(1, "scheduler", settings=replace(settings(), prefetch_s=5.0, prefetch_max=4))
    w11 = world.add(11, "worker", slots=3)
    s1.start()
    w11.start()
    wait_for_lead(world, s1)
    wait_for_state(world, s1, submit(world, [s1], [Plan()], cpus=1), TaskState.SUCCEEDED)
    large = submit(world, [s1], [Plan((20.0,))], cpus=2)
    wait_for_state(world, s1, large, TaskState.RUNNING)
    w11.kill()
    w11.start()
    until(world, lambda: w11.leader == 1, "the worker is back")
    small = submit(world, [s1], [Plan()] * 2, cpus=1)
    wait_for_attempts(world, s1, small[1], 1)
    wait(world, 1.0)


@scripted_case("17")
def ends_tasks_when_no_leader_was_found(world: World) -> None:
    """A worker restarts while no scheduler is up for minutes."""
    s1, w11, _ = _with_a_long_task(world, 150.0)
    s1.kill()
    w11.kill()
    w11.start()
    wait(world, 120.0)
    s1.start()
    until(world, lambda: w11.leader == 1, "the worker is back")


@scripted_case("3")
def adopts_attempts_of_another_worker(world: World) -> None:
    """A worker is replaced by another one on the same machine, while its task runs."""
    _, w11, _ = _with_a_long_task(world, 5.0)
    w12 = world.add(12, "worker")
    w12.processes = w11.processes
    w11.kill()
    w12.start()
    wait(world, 6.0)
    w12.kill()
    w12.processes = Supervisor(world, w12)


@scripted_case("17")
def waits_5_s_for_a_long_task_after_a_change_of_leaders(world: World) -> None:
    """The leader is lost while a worker with a long-running task restarts."""
    impatient = replace(settings(worker_grace_s=1.0), restart_grace_s=1.0, long_task_grace_s=8.0)
    s1, s2 = (world.add(node_id, "scheduler", settings=impatient) for node_id in (1, 2))
    w11 = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    w11.start()
    task = submit(world, [s1, s2], [Plan((20.0,))])
    wait_for_state(world, s2, task, TaskState.RUNNING)
    wait(world, 9.0)
    w11.kill()
    s1.kill()
    wait_for_lead(world, s2)
    wait(world, 3.0)
    w11.start()
    wait_for_state(world, s2, task, TaskState.SUCCEEDED)
    if world.checker.begun_count(task[0]) > 1:
        raise Violation("17", "a task is rerun although its worker reconnected in time")


# -- Nodes -------------------------------------------------------------------------------------------------------------


@scripted_case("6")
def takes_a_drained_scheduler_for_a_worker(world: World) -> None:
    """A node with both roles accepts tasks during a partition and goes down. It is then drained, and the worker that
    ran the tasks reports their outcomes.
    """
    s1 = world.add(1, "scheduler", settings=settings())
    s2 = world.add(2, "scheduler", "worker", settings=settings(), slots=1)
    w11 = world.add(11, "worker", slots=4)
    lead_and_follow(world, s1, s2)
    until(world, lambda: 2 in s1.database.nodes and "worker" in s1.database.nodes[2].roles, "both roles are known")
    cut(world, s1, s2, w11)
    wait_for_lead(world, s2)
    w11.start()
    submit(world, [s2], [Plan((6.0,))] * 4)
    until(world, lambda: w11.processes.running, "the worker runs some of them")
    wait(world, 1.0)
    s2.kill()
    s1.kill()  # The next process has never been connected to s2.
    s1.start()
    wait_for_lead(world, s1)
    world.clients.drain(2, "upkeep", host=s1)
    until(world, lambda: s1.database.nodes[2].drain_reason, "the absent worker is drained")
    mend(world, s1, w11)
    until(world, lambda: not w11.processes.running and 1 in w11.peers.open, "the worker has outcomes to report")
    wait(world, 5.0)


@scripted_case("8")
def brings_forgotten_nodes_back(world: World) -> None:
    """A dead worker is forgotten on one side of a partition, while the other side still has it."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    w11 = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    w11.start()
    until(world, lambda: 11 in s2.database.nodes, "both schedulers know the worker")
    w11.kill()
    cut(world, s1, s2)
    wait_for_lead(world, s2)
    world.clients.forget(11, host=s2)
    until(world, lambda: not s2.database.nodes[11].roles, "the worker is forgotten")
    submit(world, [s1], [Plan()])
    mend(world, s1, s2)
    until(world, lambda: not s1.database.nodes[11].roles, "the other scheduler has forgotten it too")


def _miss_a_removal(world: World, away: Host, other: Host) -> None:
    """Take one of two schedulers down for months. Meanwhile, remove one queue and later change another."""
    key = ("queue", "", "gpu")
    lead_and_follow(world, *sorted((away, other), key=lambda host: host.node_id))
    world.clients.set_queue("gpu", b'{"paused":true}')
    until(world, lambda: key in away.database.metadata and not world.clients.open_count, "both have the queue")
    away.kill()
    world.clients.set_queue("gpu", b"")
    until(world, lambda: key not in other.database.metadata, "the queue is removed")
    world.absences.let_months_pass(8)
    world.clients.set_queue("ci", b'{"at_once":1}')
    until(world, lambda: not world.clients.open_count, "another queue is changed")


@scripted_case("34")
def takes_removed_rows_back(world: World) -> None:
    """The scheduler that missed a removal briefly leads alone, and then follows the other one."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    _miss_a_removal(world, s2, s1)
    s1.kill()
    s2.start()
    wait_for_lead(world, s2)
    s2.kill()
    s1.start()
    wait_for_lead(world, s1)


@scripted_case("34")
def keeps_rows_that_others_have_removed(world: World) -> None:
    """The scheduler that has missed a removal returns alone, and leads. Then the other one follows it."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    _miss_a_removal(world, s1, s2)
    s2.kill()
    s1.start()
    wait_for_lead(world, s1)


@scripted_case("34")
def lets_a_change_undo_a_removal(world: World) -> None:
    """The scheduler that missed a removal returns alone, and changes the queue before it reconnects to the
    other one.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    _miss_a_removal(world, s1, s2)
    s2.kill()
    s1.start()
    wait_for_lead(world, s1)
    world.clients.set_queue("gpu", b'{"at_once":2}')
    until(world, lambda: not world.clients.open_count, "the queue is changed")


@scripted_case("35")
def trusts_standbys_that_seem_in_sync(world: World) -> None:
    """One of three schedulers is cut off, and a task is cancelled. The other two crash, and it takes over."""
    s1, s2, s3 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2, 3))
    worker = world.add(11, "worker")
    lead_and_follow(world, s1, s2, s3)
    ids = submit(world, [s1, s2, s3], [Plan()])
    cut(world, s3, s1, s2)
    world.clients.cancel(ids, host=s1)
    wait_for_state(world, s2, ids, TaskState.CANCELLED)
    wait(world, 0.5)
    s1.kill()
    s2.kill()
    worker.start()
    wait_for_state(world, s3, ids, TaskState.SUCCEEDED)


@scripted_case("35")
def trusts_the_last_commit_of_the_leader(world: World) -> None:
    """A leader replicates a cancel and crashes before persisting it. Then the standby crashes, and the leader
    returns.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan()])
    until(world, lambda: not world.clients.open_count, "the task is accepted")
    s1.commit_s, s1.dies_at_commit, s1.is_absent = 0.5, "before", True
    world.clients.cancel(ids, patience_s=0.0, host=s1)
    until(world, lambda: not s1.is_up, "the leader dies")
    s2.kill()
    s1.commit_s, s1.is_absent = 0.002, False
    s1.start()
    worker.start()
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)


@scripted_case("9")
def keeps_the_claim_of_a_process_that_stood_still(world: World) -> None:
    """A candidate is paused after requesting a peer's rows, which arrive meanwhile. Then its link to that peer
    is cut.
    """
    s1, s2, s3 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2, 3))
    lead_and_follow(world, s1, s2, s3)
    s1.kill()
    until(
        world,
        lambda: s3.node.scheduler is not None and s3.node.scheduler.election.granted_term,
        "the peer receives the claim",
    )
    s2.pause(1.5)
    wait(world, 1.0)
    world.way(s2, s3).cut()
    wait(world, 2.0)


@scripted_case("9")
def looks_around_no_more_when_it_hands_over(world: World) -> None:
    """A leader is paused right after handing over, and resumes without knowing whether the handover succeeded."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    s2.start()
    wait_for_lead(world, s2)
    s1.start()
    worker.start()
    wait_for_copies(world, s2, s1)
    handed: list[fx.Send] = []
    s2.watch(fx.Send, lambda effect: handed.append(effect) if isinstance(effect.message, msg.HandOver) else None)
    until(world, lambda: handed, "the leader hands over")
    world.way(s1, s2).cut()
    s2.pause(6.0)
    wait_for_lead(world, s1)
    until(world, lambda: worker.leader == 1 and s2.paused_since is None, "the worker follows the heir")
    wait(world, 2.0)


@scripted_case("10")
def takes_pages_of_who_is_gone(world: World) -> None:
    """A candidate is merging a page with a task's result when the sender crashes. The candidate continues
    without it.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker, other = (world.add(node_id, "worker") for node_id in (11, 12))
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan()])
    cut(world, s1, s2, worker)
    wait_for_lead(world, s2)
    worker.start()
    wait_for_state(world, s2, ids, TaskState.SUCCEEDED)
    reports = worker.node.worker
    assert reports is not None
    until(world, lambda: not reports.unacknowledged_count, "the outcome is acknowledged")
    for host in (s1, s2, worker):
        host.kill()
    mend(world, s1, s2)
    read = store_reader(s1)
    s1.read_s = 1.0
    s1.start()
    wait(world, 0.3)  # So that s1 is the first to claim.
    s2.start()
    until(world, lambda: any(effect.ids == ids for effect in read), "the candidate compares the received rows")
    s1.read_s = 0.0
    s2.kill()
    wait_for_lead(world, s1)
    wait(world, 1.5)
    other.start()
    wait(world, 5.0)


@scripted_case("12")
def believes_a_worker_key_about_users(world: World) -> None:
    """A task submitted through a worker must wait while the only free worker runs tasks as their submitters."""
    leader, lab, other = world.add(1, "scheduler"), world.add(11, "worker"), world.add(12, "worker")
    lab.offer = replace(lab.offer, labels={SUBMITTERS_LABEL: "yes"})
    leader.start()
    lab.start()
    wait_for_state(world, leader, submit(world, [leader], [Plan()]), TaskState.SUCCEEDED)
    ids = submit(world, [leader], [Plan()], origin="worker")
    wait(world, 1.0)
    other.start()
    wait_for_state(world, leader, ids, TaskState.SUCCEEDED)


@scripted_case("23")
def makes_ids_from_the_time_alone(world: World) -> None:
    """Two users submit a Slurm job at the same instant, one on each side of a partition."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    worker = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    cut(world, s1, s2)
    wait_for_lead(world, s2)
    wishes = []
    for host in (s1, s2):
        spec = TaskSpec("command", name=f"job at {host.name}", submitted_s=world.utc_s, software=SLURM_JOB)
        wishes.append(world.clients.submit_as([ev.NewTask(world.new_id(), spec, encode(spec))], host))
    until(world, lambda: all(wish.is_done for wish in wishes), "both jobs are accepted")
    mend(world, s1, s2)
    wait_for_copies(world, s1, s2)
    worker.start()


# -- Placement ---------------------------------------------------------------------------------------------------------


def _lab(world: World, workers: int) -> None:
    leader = world.add(1, "scheduler", settings=with_quick_preemption(SchedulerSettings()))
    hosts = [world.add(11 + number, "worker", slots=3) for number in range(workers)]
    for host in (leader, *hosts):
        host.start()
    until(world, lambda: all(host.node_id in leader.database.nodes for host in hosts), "all workers have registered")


@scripted_case("24")
def reserves_no_worker(world: World) -> None:
    """Tasks that need a whole worker arrive during an endless stream of small tasks."""
    _lab(world, 2)
    world.placement.stream(is_short=False)


@scripted_case("24")
def excludes_the_last_worker(world: World) -> None:
    """An array fails on the only worker."""
    _lab(world, 1)
    world.placement.sweep(retries=0)


@scripted_case("25")
def excludes_no_worker(world: World) -> None:
    """An array runs while one of three workers is broken."""
    _lab(world, 3)
    world.placement.sweep(retries=0)


@scripted_case("25")
def prefetches_before_the_first_success(world: World) -> None:
    """An array of tasks known to be short runs while one of three workers is broken."""
    _lab(world, 3)
    wait_for_state(world, world.hosts[0], submit(world, world.hosts[:1], [Plan((0.001,))]), TaskState.SUCCEEDED)
    world.placement.sweep(retries=0)


@scripted_case("25")
def retries_where_it_has_failed(world: World) -> None:
    """A task with a retry fails on a broken worker, while the other worker is busy for a while."""
    _lab(world, 2)
    leader, busy, broken = world.hosts
    submit(world, [leader], [Plan((3.0,))], cpus=3)
    until(world, lambda: busy.processes.running, "the first worker is full")
    world.placement.broken.add(broken.node_id)
    (task_id,) = submit(world, [leader], [Plan()], retries=1)
    until(world, lambda: task_id in world.checker.told, "the task has ended")
    if world.checker.told[task_id][0] != TaskState.SUCCEEDED:
        raise Violation("25", f"a task with a retry fails because {broken.name} is broken")


@scripted_case("44")
def recalls_nothing_that_is_overdue(world: World) -> None:
    """Instant calls become slow, and an urgent call arrives."""
    _lab(world, 2)
    world.services.jump(urgent_after_s=0.3, long_s=2.0)


@scripted_case("45")
def trusts_a_worker_after_one_success(world: World) -> None:
    """One of two workers breaks in the middle of a sweep."""
    _lab(world, 2)
    world.services.breakdown(is_sweep=True, bad_inputs=0)


@scripted_case("45")
def fails_all_that_was_sent_ahead(world: World) -> None:
    """One of two workers breaks while it holds many prefetched tasks."""
    _lab(world, 2)
    world.services.breakdown(is_sweep=True, bad_inputs=0)


@scripted_case("46")
def allows_no_probe(world: World) -> None:
    """One of two services breaks and recovers."""
    _lab(world, 2)
    world.services.breakdown(is_sweep=False, bad_inputs=0)


@scripted_case("46")
def blames_all_workers_for_bad_inputs(world: World) -> None:
    """The middle third of a sweep fails on any worker."""
    _lab(world, 2)
    world.services.bad_row()


@scripted_case("46")
def compares_calls_with_a_full_worker(world: World) -> None:
    """Calls with bad inputs arrive while one of three workers is full of other work."""
    _lab(world, 3)
    world.services.bad_calls(retries=0)


@scripted_case("46")
def forgives_503_for_ever(world: World) -> None:
    """All services return 503 for an hour."""
    _lab(world, 2)
    world.services.maintenance(3600.0)


@scripted_case("47")
def spends_a_retry_on_503(world: World) -> None:
    """All services return 503 for a minute."""
    _lab(world, 2)
    world.services.maintenance(60.0)


def _service_lab(
    world: World, backlog: dict[str, list[Plan]], *services_by_worker: tuple[msg.ServiceInfo, ...]
) -> tuple[Host, Host]:
    """Queue a backlog of calls by type, and then start workers with 64 slots. Returns the leader and its standby."""
    leader, standby = (world.add(node_id, "scheduler") for node_id in (1, 2))
    lead_and_follow(world, leader, standby)
    for type, plans in backlog.items():
        *_, last = world.placement.submit(TaskSpec(type, owner="web"), plans)
        wait_for_state(world, leader, [last], TaskState.QUEUED)
    for node_id, services in enumerate(services_by_worker, 11):
        host = world.add(node_id, "worker", slots=64)
        host.offer = replace(host.offer, services=services)
        host.start()
    workers = range(11, 11 + len(services_by_worker))
    until(world, lambda: all(node_id in leader.database.nodes for node_id in workers), "all workers have registered")
    return leader, standby


@scripted_case("55")
def ignores_the_capacity_of_a_service(world: World) -> None:
    """Instances for 2 and for 32 calls share a backlog of calls that are short enough to prefetch. The leader dies."""
    types = ("shop.mail", "shop.invoice")
    small, large = (msg.ServiceInfo("shop", types, max_concurrent=capacity) for capacity in (2, 32))
    leader, standby = _service_lab(world, dict.fromkeys(types, [Plan((0.8,))] * 300), (small,), (large,))
    world.services.expect_saturation(within_s=2.0)
    leader.kill()
    wait_for_lead(world, standby)
    wait(world, 1.0)
    world.services.expect_saturation(within_s=1.0)


@scripted_case("56")
def counts_throttled_calls_as_slots(world: World) -> None:
    """On one worker, a service for 2 instant calls has an older backlog than a service for 32 long calls."""
    small = msg.ServiceInfo("small", ("small",), max_concurrent=2)
    large = msg.ServiceInfo("large", ("large",), max_concurrent=32)
    _service_lab(world, {"small": [Plan((0.001,))] * 1200}, (small, large))
    wait(world, 0.05)
    world.placement.submit(TaskSpec("large", owner="web"), [Plan((3.0,))] * 32)
    world.services.expect_saturation(within_s=0.3)


@scripted_case("56")
def places_calls_without_regard_to_capacity(world: World) -> None:
    """Instances for 2 and for 32 calls get just enough long calls to saturate both."""
    small, large = (msg.ServiceInfo("shop", ("shop",), max_concurrent=capacity) for capacity in (2, 32))
    _service_lab(world, {}, (small,), (large,))
    world.placement.submit(TaskSpec("shop", owner="web"), [Plan((5.0,))] * 34)
    world.services.expect_saturation(within_s=0.9)


@scripted_case("26")
def forgets_a_worker_that_was_reserved(world: World) -> None:
    """A large task is cancelled while a small task waits for the slots that are reserved for the large one."""
    _lab(world, 1)
    leader = world.hosts[0]
    submit(world, [leader], [Plan((30.0,))])
    large = submit(world, [leader], [Plan()], cpus=3)
    submit(world, [leader], [Plan()])
    world.clients.cancel(large)


@scripted_case("27")
def notifies_only_in_a_slot(world: World) -> None:
    """Notifications are due while long tasks fill all slots."""
    _lab(world, 2)
    world.placement.messages()


@scripted_case("27")
def notifies_without_a_limit(world: World) -> None:
    """More notifications are due than the workers may send concurrently."""
    _lab(world, 2)
    world.placement.messages()


# -- Versions ----------------------------------------------------------------------------------------------------------


def _old_cluster(world: World) -> list[Host]:
    """Start two schedulers and two workers, and finish some tasks. The first scheduler leads."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    for node_id in (11, 12):
        world.add(node_id, "worker").start()
    wait_for_state(world, s2, submit(world, [s1, s2], [Plan()] * 4), TaskState.SUCCEEDED)
    return world.hosts


def _upgrade(world: World, *hosts: Host) -> None:
    """Restart daemons with the next version, one after the other."""
    for host in hosts:
        _upgrade_one(world, host)


def _upgrade_one(world: World, host: Host) -> None:
    host.installed_protocol = msg.PROTOCOL_VERSION + 1
    if not host.is_up:
        host.start()
    elif host.protocol != host.installed_protocol:
        host.restart(1.0)
    until(world, lambda: host.is_up and host.protocol == host.installed_protocol, f"{host.name} is upgraded")


def _expect_only_leader(world: World, host: Host, within_s: float) -> None:
    wait(world, within_s)
    if world.leaders() != [host]:
        names = [leader.name for leader in world.leaders()]
        raise Violation("29", f"after {within_s:.0f} s the leaders are {names}, expected only {host.name}")


@scripted_case("29")
def claims_beside_another_version(world: World) -> None:
    """All nodes are upgraded one by one. The leader comes first, and hands over to a scheduler of the old version."""
    s1, s2, w11, w12 = _old_cluster(world)
    for host, leader in ((s1, s2), (w11, s2), (s2, s1), (w12, s1)):
        _upgrade(world, host)
        _expect_only_leader(world, leader, 12.0)


@scripted_case("29")
def lets_the_older_version_go_first(world: World) -> None:
    """Two schedulers start together. The one with the lower ID has the old version."""
    s1, s2, *workers = _old_cluster(world)
    s1.kill()
    s2.kill()
    s1.start()
    _upgrade(world, s2)
    _expect_only_leader(world, s2, 2.0)
    _upgrade(world, s1, *workers)


@scripted_case("29")
def believes_a_worker_that_it_leads(world: World) -> None:
    """The leader dies while a worker of a newer version claims that it leads."""
    s1, s2, liar, _ = _old_cluster(world)
    liar.standing = lambda: LeadershipStatus(is_leader=True, may_lead=True)  # type: ignore[method-assign]
    _upgrade(world, liar)
    wait(world, 2.0)
    s1.kill()
    _expect_only_leader(world, s2, 2.0)
    _upgrade(world, *world.hosts)


@scripted_case("29")
def waits_for_a_silent_version(world: World) -> None:
    """The machine of the old leader loses power while an upgraded scheduler waits."""
    s1, s2, *workers = _old_cluster(world)
    _upgrade(world, s2)
    _expect_only_leader(world, s1, 8.0)
    s1.lose_power()
    _expect_only_leader(world, s2, 6.0)
    _upgrade(world, s1, *workers)


@scripted_case("29")
def leads_beside_a_newer_version(world: World) -> None:
    """A scheduler is upgraded during a partition and claims leadership. Then the partition heals."""
    s1, s2, *workers = _old_cluster(world)
    cut(world, s1, s2)
    _upgrade(world, s2)
    wait_for_lead(world, s2)
    mend(world, s1, s2)
    _expect_only_leader(world, s2, 8.0)
    _upgrade(world, s1, *workers)


@scripted_case("29")
def leads_no_workers_for_ever(world: World) -> None:
    """All nodes but the leader are upgraded."""
    s1, s2, *workers = _old_cluster(world)
    _upgrade(world, s2, *workers)
    _expect_only_leader(world, s2, 17.0)
    _upgrade(world, s1)


# -- Ages --------------------------------------------------------------------------------------------------------------


def _finish_a_task(world: World, leader: Host) -> list[bytes]:
    ids = submit(world, [leader], [Plan()])
    wait_for_state(world, leader, ids, TaskState.SUCCEEDED)
    return ids


@scripted_case("30")
def trusts_the_count(world: World) -> None:
    """A task finishes, and the clock is set back."""
    s1 = world.add(1, "scheduler", "worker", settings=settings(finished_age_max_s=3.0))
    lead_and_follow(world, s1)
    _finish_a_task(world, s1)
    s1.set_clock(-10.0)
    wait(world, 10.0)


@scripted_case("30")
def joins_the_count_without_its_stamps(world: World) -> None:
    """A long-time leader is partitioned from a new leader whose clock leaps. Then the partition heals."""
    s1, s2 = (world.add(n, "scheduler", "worker", settings=settings(finished_age_max_s=20.0)) for n in (1, 2))
    cut(world, s1, s2)
    lead_and_follow(world, s2)
    wait(world, 30.0)
    lead_and_follow(world, s1)
    s1.kill()  # Its second term is the higher one.
    s1.start()
    wait_for_lead(world, s1)
    _finish_a_task(world, s1)
    world.clocks.leap(s1, YEAR_S)
    wait(world, 3.0)
    mend(world, s1, s2)
    wait(world, 20.0)


@scripted_case("30")
def counts_seconds_twice(world: World) -> None:
    """Both sides of a partition count leader seconds. One writes its counter just before healing, the other long
    before.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings(finished_age_max_s=600.0)) for node_id in (1, 2))
    world.add(11, "worker").start()
    lead_and_follow(world, s1, s2)
    wait(world, 59.0)
    _finish_a_task(world, s1)
    wait(world, 30.0)
    cut(world, s1, s2, world.hosts[2])
    cut(world, s2, world.hosts[2])
    wait_for_lead(world, s2)
    s1.kill()  # Its next term is the highest, and it updates its counter a few seconds after the other leader.
    wait(world, 20.0)
    s1.start()
    wait_for_lead(world, s1)
    world.clocks.leap(s1, YEAR_S)
    wait(world, 42.0)
    mend(world, s1, s2)
    wait(world, 600.0)


@scripted_case("6")
def gives_up_schedulers_by_the_clock(world: World) -> None:
    """A scheduler accepts a task during a partition and crashes. The worker reports the result to a leader whose clock
    is ahead.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    w11 = world.add(11, "worker")
    lead_and_follow(world, s1, s2)
    until(world, lambda: 2 in s1.database.nodes, "the standby is known")
    cut(world, s1, s2, w11)
    wait_for_lead(world, s2)
    w11.start()
    submit(world, [s2], [Plan((3.0,))])
    until(world, lambda: w11.processes.running, "the task runs")
    s2.kill()
    world.clocks.leap(s1, YEAR_S)
    mend(world, s1, w11)
    until(world, lambda: not w11.processes.running and 1 in w11.peers.open, "the worker has an outcome to report")
    wait(world, 5.0)


@scripted_case("8")
def overlooks_conditions_of_queued_tasks(world: World) -> None:
    """A task is queued after its dependency has finished. The leader restarts while no worker is available."""
    s1 = world.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    w11 = world.add(11, "worker")
    lead_and_follow(world, s1)
    w11.start()
    (upstream,) = _finish_a_task(world, s1)
    w11.kill()
    spec = TaskSpec("command", submitted_s=world.utc_s, after=(Condition(upstream),), umask=0o22)
    new = ev.NewTask(world.new_id(), spec, encode(spec))
    world.clients.submit_as([new], s1)
    wait_for_state(world, s1, [new.id], TaskState.QUEUED)
    s1.kill()
    s1.start()
    wait(world, 10.0)


# -- Sweeps ------------------------------------------------------------------------------------------------------------


def _retry_beside(world: World, other_s: float, *, max_concurrent: int = 0) -> tuple[Host, bytes]:
    """Retry the first task of a sweep whose second task takes `other_s`. Return the leader and the retry's ID."""
    s1 = world.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    lead_and_follow(world, s1)
    for node_id in (11, 12, 13):
        world.add(node_id, "worker").start()
    array, first, _ = submit_array(world, [s1], [Plan(), Plan((other_s,))], max_concurrent)
    wait_for_state(world, s1, [first], TaskState.SUCCEEDED)
    spec = TaskSpec("command", submitted_s=world.utc_s, retry_of=array)
    retry = new_array(world, spec, ArraySpec(((1, 1),), max_concurrent, sweep=array))
    world.plans[array_task_id(retry.id, 1)] = Plan()
    world.clients.submit_as([retry], s1)
    wait_for_state(world, s1, [retry.id], TaskState.SUCCEEDED)
    return s1, retry.id


@scripted_case("13")
def takes_an_array_for_its_sweep(world: World) -> None:
    """A task depends on the retry of a sweep that is still running. The leader restarts meanwhile."""
    s1, retry = _retry_beside(world, 20.0)
    merge = submit(world, [s1], [Plan()], after=[retry])
    s1.kill()
    s1.start()
    wait_for_state(world, s1, merge, TaskState.SUCCEEDED)


@scripted_case("8")
def purges_a_part_of_a_sweep(world: World) -> None:
    """A task depends on the retry of a sweep, and starts after the sweep's retention has passed."""
    s1, retry = _retry_beside(world, 0.1)
    merge = submit(world, [s1], [Plan()], after=[retry, *submit(world, [s1], [Plan((15.0,))])])
    wait_for_state(world, s1, merge, TaskState.SUCCEEDED)
    until(world, lambda: not s1.database.rows, "everything is purged")


@scripted_case("16")
def limits_each_array_alone(world: World) -> None:
    """An array task is retried while its sweep is at its concurrency limit of one."""
    _retry_beside(world, 10.0, max_concurrent=1)


# -- Sizes -------------------------------------------------------------------------------------------------------------


@scripted_case("32")
def drops_reports_only_by_count(world: World) -> None:
    """A maximum-size task fails repeatedly with maximum-size reports."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    world.add(11, "worker").start()
    world.contents.submit_failing()


@scripted_case("32")
def accepts_any_spec(world: World) -> None:
    """A task that is larger than a frame is submitted."""
    lead_and_follow(world, world.add(1, "scheduler", "worker", settings=settings()))
    world.contents.submit_too_large()


@scripted_case("32")
def replicates_by_count(world: World) -> None:
    """Several tasks of the largest size are in one commit."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    world.add(11, "worker").start()
    world.contents.submit_together()


# -- Snapshots ---------------------------------------------------------------------------------------------------------


@scripted_case("37")
def joins_copies_by_the_outcome(world: World) -> None:
    """A partitioned leader abandons a training run, while the standby takes over and records newer snapshots."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings(worker_grace_s=1.0)) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    worker = world.add(11, "worker")
    worker.start()
    ids = submit(world, [s1, s2], [Plan((LONG_S, 1.0))], resumes=True)
    wait(world, 2.0)
    cut(world, s1, s2, worker)
    wait_for_lead(world, s2)
    wait_for_state(world, s1, ids, TaskState.QUEUED)
    wait(world, 5.0)
    worker.lose_power()
    mend(world, s1, s2, worker)
    wait_for_copies(world, s1, s2)


@scripted_case("38")
def takes_the_copy_of_a_cut_off_attempt(world: World) -> None:
    """A suspended worker returns with many snapshots after the next attempt has overtaken it with a few."""
    s1 = world.add(1, "scheduler", settings=settings(worker_grace_s=1.0))
    first, second = (world.add(node_id, "worker") for node_id in (11, 12))
    s1.start()
    first.start()
    wait_for_lead(world, s1)
    ids = submit(world, [s1], [Plan((LONG_S, 20.0))], resumes=True)
    wait(world, 10.0)
    first.suspend(8.0)
    second.start()
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)


@scripted_case("49")
def passes_on_only_its_own_copies(world: World) -> None:
    """A training run fails. Its retry fails before its first snapshot and is retried too. Both old tasks are purged."""
    s1 = world.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    s1.start()
    world.add(11, "worker").start()
    wait_for_lead(world, s1)
    ids = submit(world, [s1], [Plan((1.0,), (Outcome.EXIT_NONZERO,))], resumes=True)
    for plan in (Plan((0.05,), (Outcome.EXIT_NONZERO,)), Plan((30.0,))):
        wait_for_state(world, s1, ids[-1:], TaskState.FAILED)
        (new,) = new_tasks(world, [plan], resumes=True, retry_of=ids[-1])
        spec = world.copies.as_retry(new.spec, s1.database.rows[ids[-1]], [new.id])
        world.clients.submit_as([ev.NewTask(new.id, spec, encode(spec))], s1)
        ids.append(new.id)
    until(world, lambda: ids[1] not in s1.database.rows, "the old tasks are purged")
    wait_for_state(world, s1, ids[-1:], TaskState.SUCCEEDED)


@scripted_case("53")
def falls_back_in_a_manual_retry(world: World) -> None:
    """A training run fails. Its retry fails soon after resuming, and is retried too."""
    s1 = world.add(1, "scheduler", settings=settings())
    s1.start()
    world.add(11, "worker").start()
    wait_for_lead(world, s1)
    failing = Plan((20.0,), (Outcome.EXIT_NONZERO,))
    ids = submit(world, [s1], [failing], resumes=True)
    for plan in (failing, Plan()):
        wait_for_state(world, s1, ids[-1:], TaskState.FAILED)
        (new,) = new_tasks(world, [plan], resumes=True, retry_of=ids[-1])
        spec = world.copies.as_retry(new.spec, s1.database.rows[ids[-1]], [new.id])
        world.clients.submit_as([ev.NewTask(new.id, spec, encode(spec))], s1)
        ids.append(new.id)
    wait_for_state(world, s1, ids[-1:], TaskState.SUCCEEDED)


@scripted_case("54")
def does_not_wait_for_a_reboot(world: World) -> None:
    """A training run fails without a final snapshot. It is retried while its worker reboots and another is idle."""
    s1 = world.add(1, "scheduler", settings=settings())
    first = world.add(11, "worker")
    s1.start()
    first.start()
    wait_for_lead(world, s1)
    plan = Plan((20.0,), (Outcome.EXIT_NONZERO,), reports=(encode(Report(exit_code=1)),))
    (old,) = submit(world, [s1], [plan], resumes=True)
    wait_for_state(world, s1, [old], TaskState.FAILED)
    first.lose_power()
    world.add(12, "worker").start()
    wait(world, 20.0)
    (new,) = new_tasks(world, [Plan()], resumes=True, retry_of=old)
    spec = world.copies.as_retry(new.spec, s1.database.rows[old], [new.id])
    world.clients.submit_as([ev.NewTask(new.id, spec, encode(spec))], s1)
    wait(world, 20.0)
    first.start()
    wait_for_state(world, s1, [new.id], TaskState.SUCCEEDED)


@scripted_case("39")
def gives_way_to_whoever_has_less(world: World) -> None:
    """Two users compete for three slots."""
    _lab(world, 1)
    world.shortages.quarrel(fixed=0, cpus=1)


@scripted_case("40")
def counts_on_tasks_that_cannot_give_way(world: World) -> None:
    """A task needs a whole worker, and each worker has a task that cannot resume."""
    _lab(world, 3)
    world.shortages.quarrel(fixed=3, cpus=3)


@scripted_case("48")
def ends_the_command_of_a_returning_worker(world: World) -> None:
    """The only worker is cut off twice, each time until its command is abandoned."""
    leader = world.add(1, "scheduler", settings=settings(worker_grace_s=1.0))
    worker = world.add(11, "worker")
    leader.start()
    worker.start()
    wait_for_lead(world, leader)
    ids = submit(world, [leader], [Plan((55.0,))])
    wait_for_state(world, leader, ids, TaskState.RUNNING)
    for _ in range(2):
        cut(world, leader, worker)
        wait_for_state(world, leader, ids, TaskState.QUEUED)
        mend(world, leader, worker)
        wait_for_state(world, leader, ids, TaskState.RUNNING)


@scripted_case("48")
def takes_a_given_up_attempt_for_a_failure(world: World) -> None:
    """While its standby is down, a leader replaces a lost attempt, terminates the old one when it reappears, and
    crashes.
    """
    s1, s2 = (world.add(node_id, "scheduler", settings=settings(worker_grace_s=5.0)) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    first, second = (world.add(node_id, "worker") for node_id in (11, 12))
    first.start()
    ids = submit(world, [s1], [Plan((55.0,))])
    wait_for_state(world, s2, ids, TaskState.RUNNING)
    s2.kill()
    first.suspend(15.0)  # Its replacement does more work.
    second.start()
    until(world, lambda: bool(world.adoptions.terminated), "the first attempt gets SIGTERM")
    s1.kill()
    s2.start()
    wait_for_lead(world, s2)
    wait(world, 5.0)
    if s2.database.rows[ids[0]].state == TaskState.FAILED:
        raise Violation("48", "a task failed because of a signal from its previous leader")
    s1.start()


@scripted_case("41")
def gives_killed_tasks_back_for_ever(world: World) -> None:
    """One task of a sweep needs more memory than any worker has."""
    _lab(world, 2)
    world.shortages.sweep([0.6, 0.6, 0.6, 1.2])


@scripted_case("18")
def frees_the_slot_at_the_start(world: World) -> None:
    """More tasks with results than slots."""
    _lab(world, 1)
    submit_conversions(world, [Plan((2.0,), delivery_s=1.0)] * 6)
    world.placement.run_until(lambda: False, 10.0)


@scripted_case("42")
def has_no_bound_on_deliveries(world: World) -> None:
    """Results are uploaded much more slowly than they are produced."""
    _lab(world, 1)
    submit_conversions(world, [Plan((0.2,), delivery_s=4.0)] * 12)
    world.placement.run_until(lambda: False, 15.0)


@scripted_case("43")
def keeps_the_slot_of_a_delivery(world: World) -> None:
    """One user's file store quota is exhausted."""
    _lab(world, 1)
    fill_the_store(world)


# -- Task history ------------------------------------------------------------------------------------------------------


@scripted_case("50")
def ends_the_year_by_the_clock(world: World) -> None:
    """The leader's clock leaps ahead just after a task has returned files."""
    s1 = world.add(1, "scheduler", settings=settings(finished_age_max_s=3.0))
    lead_and_follow(world, s1)
    world.add(11, "worker").start()
    ids = submit(world, [s1], [Plan(reports=(encode(Report(files=ReturnedFiles("0" * 64, 1, 1))),))])
    wait_for_state(world, s1, ids, TaskState.SUCCEEDED)
    world.clocks.leap(s1, YEAR_S)
    wait(world, 10.0)


def _look_for_inputs_in_vain(world: World) -> Host:
    """Dispatch a task whose inputs are only on the standby, which is down. Return the standby."""
    s1, s2 = (world.add(node_id, "scheduler", settings=settings()) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    ids = submit(world, [s1, s2], [Plan(inputs_on=2)])
    s2.kill()
    world.add(11, "worker").start()
    wait_for_state(world, s1, ids, TaskState.ASSIGNED)
    wait(world, 0.5)
    return s2


@scripted_case("51")
def takes_missing_inputs_for_deleted(world: World) -> None:
    """The scheduler with the inputs of a task stays away for several attempts."""
    _look_for_inputs_in_vain(world)
    wait(world, 20.0)


@scripted_case("51")
def believes_an_old_search_for_inputs(world: World) -> None:
    """The scheduler with the inputs of a task is in sync again before the worker reports that they are missing."""
    _look_for_inputs_in_vain(world).start()
    wait(world, 10.0)


# -- Two live attempts -------------------------------------------------------------------------------------------------


def _long_command(world: World, **options: Any) -> list[Host]:
    """Start two schedulers, a worker whose command has run for 20 s, and an idle worker."""
    world.partitions.is_checked = True
    world.longest_run_s = LONG_S
    impatient = replace(settings(worker_grace_s=1.0), restart_grace_s=5.0)
    s1, s2 = (world.add(node_id, "scheduler", settings=impatient) for node_id in (1, 2))
    lead_and_follow(world, s1, s2)
    world.add(11, "worker").start()
    wait_for_state(world, s2, submit(world, [s1, s2], [Plan((LONG_S,))], **options), TaskState.RUNNING)
    world.add(12, "worker").start()
    wait(world, 20.0)
    return world.hosts


@scripted_case("52")
def counts_a_suspend_as_work(world: World) -> None:
    """A laptop sleeps until the replacement of its command has overtaken it."""
    _, _, laptop, _ = _long_command(world)
    laptop.suspend(40.0)
    wait(world, 45.0)


@scripted_case("52")
def ignores_the_work_in_a_snapshot(world: World) -> None:
    """The replacement has run for less time than the sleeping laptop, but has resumed from its snapshot."""
    _, _, laptop, _ = _long_command(world, resumes=True)
    laptop.suspend(15.0)
    wait(world, 20.0)


@scripted_case("52")
def discards_the_snapshot_of_an_ended_attempt(world: World) -> None:
    """The replacement overtakes the sleeping laptop, and loses power before the laptop wakes."""
    _, _, laptop, other = _long_command(world, resumes=True)
    laptop.suspend(45.0)
    wait(world, 35.0)
    other.lose_power()
    wait(world, 15.0)


@scripted_case("38")
def ignores_generations_in_a_join(world: World) -> None:
    """A scheduler that has missed an adoption is merged while the survivor's worker is unreachable."""
    s1, s2, w11, w12 = _long_command(world, resumes=True)
    cut(world, w11, s1, s2)
    wait(world, 8.0)
    cut(world, s2, s1, w12)
    mend(world, w11, s1)
    wait(world, 12.0)
    w12.kill()
    cut(world, w11, s1)
    mend(world, s2, s1)
    wait(world, 10.0)


@scripted_case("3")
def reruns_a_deferred_task_after_a_join(world: World) -> None:
    """Two schedulers that have both deferred a failure reconnect before the worker returns."""
    s1, s2, w11, w12 = _long_command(world, on_lost="fail")
    cut(world, w11, s1, s2)
    cut(world, s1, s2, w12)
    wait(world, 12.0)
    mend(world, s1, s2, w12)
    wait(world, 10.0)
