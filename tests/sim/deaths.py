"""Crashes a daemon just before or just after it sends a message, and restarts it from its disk.

One scenario covers all cases, because it makes the nodes send every message type. While clients keep submitting, one
worker is drained and another stopped, the leader crashes and leads again, and a partition produces two leaders.
"""

from __future__ import annotations

from functools import partial

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import TaskSpec
from taskd.protocol import messages as msg
from tests.sim.deliveries import submit_conversions
from tests.sim.host import DEATH
from tests.sim.run import Result, Unplayable, play_out
from tests.sim.script import cut, lead_and_follow, mend, new_tasks, until, wait
from tests.sim.work import Plan
from tests.sim.world import World

FIRST, SECOND, DRAINED, STOPPED = 1, 2, 11, 12  # Node IDs; the scheduler with the lower ID leads.
SETTINGS = SchedulerSettings(
    worker_grace_s=2.0, restart_grace_s=3.0, prefetch_s=5.0, prefetch_max=4, empty_wait_s=1.0, hand_over_after_s=0.5
)
SUBMIT_EVERY_S = 0.25
SUBMISSIONS = 56  # Enough to last the whole scenario.
WORK_S = 0.4
SEEDS_MAX = 10

# The message types that each node sends in the scenario.
_SCHEDULERS = (
    msg.Leading, msg.Attach, msg.Page, msg.PageTaken, msg.Replicate, msg.Replicated,
    msg.Registered, msg.Run, msg.Acknowledged,
)  # fmt: skip
SENT: dict[int, tuple[type[msg.Message], ...]] = {
    FIRST: (*_SCHEDULERS, msg.Claim, msg.Recall, msg.Cancel, msg.Preempt, msg.Signal, msg.Enter, msg.DownloadAhead),
    SECOND: (*_SCHEDULERS, msg.Denied, msg.HandOver, msg.Wanted),
    DRAINED: (msg.Leading, msg.Register, msg.Inventory, msg.Started, msg.Finished, msg.DevicesHeld),
    STOPPED: (msg.Offering,),
}


def play_death(node_id: int, side: str, kind: type[msg.Message]) -> Result:
    """Run the scenario with this crash. Raise ScriptStalled if the node never sends such a message."""
    for seed in range(SEEDS_MAX):  # Which side sends first after a partition heals depends on the seed's delays.
        world = World(seed)
        result = play_out(world, partial(_play, world, node_id, side, kind))
        if DEATH in result.faults or result.invariant:
            return result
    raise Unplayable(f"node {node_id} sends no {kind.__name__}")


def _play(world: World, node_id: int, side: str, kind: type[msg.Message]) -> None:
    first, second = (world.add(number, "scheduler", settings=SETTINGS) for number in (FIRST, SECOND))
    drained, stopped = (world.add(number, "worker", slots=1) for number in (DRAINED, STOPPED))
    if kind is msg.DevicesHeld:
        world.placement.add_gpus()
    lead_and_follow(world, first, second)
    drained.start()
    stopped.start()
    until(world, lambda: drained.leader == stopped.leader == FIRST, "the workers follow")
    next(host for host in world.hosts if host.node_id == node_id).dies_at(side, kind)
    if kind is msg.DownloadAhead:
        submit_conversions(world, [Plan((WORK_S,), delivery_s=WORK_S)] * 4)
    if kind is msg.DevicesHeld:
        world.placement.submit(TaskSpec("command", resources={"gpus": 600}), [Plan((WORK_S,))] * 4)
    for number in range(SUBMISSIONS):
        world.engine.after(number * SUBMIT_EVERY_S, _submit, world)
    wait(world, 1.0)
    world.clients.drain(DRAINED, "upkeep")
    world.clients.cancel(world.clients.ids[:])
    wait(world, 1.0)
    world.clients.drain(DRAINED, None)
    world.clients.interrupt("signal", world.clients.ids[:])
    world.clients.interrupt("enter", world.clients.ids[:])
    world.clients.interrupt("requeue", world.clients.ids[:])
    stopped.stop(grace_s=0.5, stopped_for_s=0.5)
    wait(world, 1.0)
    first.kill()
    wait(world, 2.0)
    first.start()
    wait(world, 3.0)
    cut(world, first, second, stopped)
    cut(world, second, drained)
    wait(world, 4.0)
    mend(world, first, second, stopped)
    mend(world, second, drained)
    wait(world, 2.0)


def _submit(world: World) -> None:
    world.clients.submit_as(new_tasks(world, [Plan((WORK_S,))], retries=2))
