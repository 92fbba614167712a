"""Commands whose results are uploaded after they exit, and sweeps whose inputs are prefetched.

These tasks run alongside other faults. Invariant 18 counts only processes, so it detects a double-booked slot.

42. A worker starts no task with `fetch` while its owner has more than twice as many result uploads there as it has
slots. 43. While one user's results wait for free space in the store, another user's task starts within five seconds.
"""

from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import ArraySpec, FilesSpec, TaskSpec
from tests.sim.processes import Plan
from tests.sim.sweeps import new_array
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

CONVERSION = TaskSpec("command", owner="eve", files=FilesSpec(fetch=("out",)))
START_S_MAX = 5.0


def draw_deliveries(sim: Simulation, length_s: float) -> None:
    """Add a sweep with one input and one result per task. Uses a separate random generator."""
    random = Random(sim.seed ^ 0xDE11)
    duration_s = random.choice((0.05, 1.5))
    plans = [Plan((duration_s * random.uniform(1, 2),), delivery_s=random.uniform(0.1, 2)) for _ in range(20)]
    sim.engine.at(random.uniform(0, length_s), submit_conversions, sim, plans)


def submit_conversions(sim: Simulation, plans: list[Plan]) -> None:
    numbers = range(1, len(plans) + 1)
    archives = {f"{number:064x}": {str(number): 0} for number in numbers}
    spec = ArraySpec(((1, len(plans)),), send=("{#}",), archives=archives)
    array = new_array(sim, replace(CONVERSION, submitted_s=sim.utc_s), spec)
    sim.plans.update({array_task_id(array.id, number): plans[number - 1] for number in numbers})
    sim.clients.submit_tasks([array])


def run_full_store_scenario(sim: Simulation) -> None:
    """Check that Bob's task starts while Eve's results wait for free space."""
    submit_conversions(sim, [Plan((0.5,), delivery_s=15.0, is_store_full=True)] * 6)
    sim.placement.run_until(lambda: False, 3.0)
    (task,) = sim.placement.submit(TaskSpec("command", owner="bob"), [Plan()])
    if not sim.placement.run_until(lambda: bool(sim.checker.launch_count(task)), START_S_MAX):
        raise Violation("43", "results waiting for free space block another user's task")
