"""Crashes a daemon just before or just after it sends a message, and restarts it from its disk.

One scenario covers all cases, because it makes the nodes send every message type. While clients keep submitting, one
worker is drained and another stopped, the leader crashes and leads again, and a partition produces two leaders.
"""

from functools import partial

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import TaskSpec
from taskd.protocol import messages as msg
from tests.sim.deliveries import submit_conversions
from tests.sim.host import SEND_CRASH
from tests.sim.processes import Plan
from tests.sim.run import Result, ScriptStalled, run_and_check
from tests.sim.script import cut, heal, new_tasks, start_schedulers, wait, wait_until
from tests.sim.simulation import Simulation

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


def run_send_crash(node_id: int, side: str, kind: type[msg.Message]) -> Result:
    """Run the scenario with this crash. Raise ScriptStalled if the node never sends such a message."""
    for seed in range(SEEDS_MAX):  # Which side sends first after a partition heals depends on the seed's delays.
        sim = Simulation(seed)
        result = run_and_check(sim, partial(_run_scenario, sim, node_id, side, kind))
        if SEND_CRASH in result.faults or result.invariant:
            return result
    raise ScriptStalled(f"node {node_id} sends no {kind.__name__}")


def _run_scenario(sim: Simulation, node_id: int, side: str, kind: type[msg.Message]) -> None:
    first, second = (sim.add(number, "scheduler", settings=SETTINGS) for number in (FIRST, SECOND))
    drained, stopped = (sim.add(number, "worker", slots=1) for number in (DRAINED, STOPPED))
    if kind is msg.DevicesHeld:
        sim.placement.add_gpus()
    start_schedulers(sim, first, second)
    drained.start()
    stopped.start()
    wait_until(sim, lambda: drained.leader == stopped.leader == FIRST, "the workers follow")
    next(host for host in sim.hosts if host.node_id == node_id).crash_on_send(side, kind)
    if kind is msg.DownloadAhead:
        submit_conversions(sim, [Plan((WORK_S,), delivery_s=WORK_S)] * 4)
    if kind is msg.DevicesHeld:
        sim.placement.submit(TaskSpec("command", resources={"gpus": 600}), [Plan((WORK_S,))] * 4)
    for number in range(SUBMISSIONS):
        sim.engine.after(number * SUBMIT_EVERY_S, _submit, sim)
    wait(sim, 1.0)
    sim.clients.drain(DRAINED, "upkeep")
    sim.clients.cancel(sim.clients.ids[:])
    wait(sim, 1.0)
    sim.clients.drain(DRAINED, None)
    sim.clients.interrupt("signal", sim.clients.ids[:])
    sim.clients.interrupt("enter", sim.clients.ids[:])
    sim.clients.interrupt("requeue", sim.clients.ids[:])
    stopped.stop(grace_s=0.5, stopped_for_s=0.5)
    wait(sim, 1.0)
    first.kill()
    wait(sim, 2.0)
    first.start()
    wait(sim, 3.0)
    cut(sim, first, second, stopped)
    cut(sim, second, drained)
    wait(sim, 4.0)
    heal(sim, first, second, stopped)
    heal(sim, second, drained)
    wait(sim, 2.0)


def _submit(sim: Simulation) -> None:
    sim.clients.submit_tasks(new_tasks(sim, [Plan((WORK_S,))], retries=2))
