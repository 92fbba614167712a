"""Slurm job numbers are unique, even across leader changes."""

import pytest

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.job_numbers import COUNTER_PERIOD, FIRST_JOB_NUMBER, SLURM_JOB, job_number, later_job_number
from taskd.core.tasks.spec import ArraySpec, TaskSpec, decode_spec, encode
from tests.scheduler.schedulers import cluster, leaders
from tests.support.core_simulation import CoreSimulation


@pytest.fixture
def simulation() -> CoreSimulation:
    return cluster(CoreSimulation(), workers=0)


def sbatch(simulation: CoreSimulation, node_id: int, task_id: bytes = b"", array: ArraySpec | None = None) -> int:
    """Submit a job at a leader, and return its number."""
    task_id = task_id or simulation.fresh_id()
    spec = TaskSpec("command", argv=("job",), submitted_s=simulation.utc, software=SLURM_JOB, array=array)
    simulation.request(lambda call: ev.Submitted(call, [ev.NewTask(task_id, spec, encode(spec))]), node_id)
    return simulation.hosts[node_id].rows[task_id].job_number


def partition(simulation: CoreSimulation) -> None:
    simulation.cut(1, 2)
    simulation.run(10.0)
    assert leaders(simulation) == [1, 2]


def heal(simulation: CoreSimulation) -> None:
    simulation.connect(1, 2)
    simulation.run(60.0)
    assert leaders(simulation) == [1]


def test_only_slurm_jobs_get_numbers(simulation: CoreSimulation):
    first = sbatch(simulation, 1)
    (other,) = simulation.submit()
    assert (first, simulation.hosts[1].rows[other].job_number, sbatch(simulation, 1)) == (
        FIRST_JOB_NUMBER,
        0,
        FIRST_JOB_NUMBER + 10,
    )


def test_next_leader_continues_job_counter(simulation: CoreSimulation):
    sbatch(simulation, 1)
    simulation.crash(1)
    simulation.run(10.0)
    assert sbatch(simulation, 2) == FIRST_JOB_NUMBER + 11


def test_partitioned_leaders_assign_distinct_job_numbers_and_higher_counter_wins(simulation: CoreSimulation):
    partition(simulation)
    assert [sbatch(simulation, 1), sbatch(simulation, 2), sbatch(simulation, 2)] == [
        FIRST_JOB_NUMBER,
        FIRST_JOB_NUMBER + 1,
        FIRST_JOB_NUMBER + 11,
    ]
    heal(simulation)
    assert sbatch(simulation, 1) == FIRST_JOB_NUMBER + 20


@pytest.mark.parametrize(("silent", "answering"), [(1, 2), (2, 1)])
def test_job_accepted_by_two_leaders_keeps_later_number(simulation: CoreSimulation, silent: int, answering: int):
    task_id = simulation.fresh_id()
    partition(simulation)
    sbatch(simulation, silent, task_id)
    simulation.run(1.0)
    printed = sbatch(simulation, answering, task_id)
    heal(simulation)
    rows = [host.rows[task_id] for host in simulation.hosts.values()]
    assert [(row.job_number, decode_spec(row.spec).job_number) for row in rows] == [(printed, printed)] * 2


def test_each_array_task_gets_a_job_number(simulation: CoreSimulation):
    array = array_id(simulation.fresh_id(), bytes(16))
    assert sbatch(simulation, 1, array, ArraySpec(((0, 1), (700, 700)))) == FIRST_JOB_NUMBER
    specs = [decode_spec(simulation.hosts[1].rows[array_task_id(array, index)].spec) for index in (0, 1, 700)]
    assert [spec.job_number for spec in specs] == [FIRST_JOB_NUMBER + 10, FIRST_JOB_NUMBER + 20, FIRST_JOB_NUMBER + 30]
    assert [spec.array_task.array_job_number for spec in specs if spec.array_task] == [FIRST_JOB_NUMBER] * 3
    assert sbatch(simulation, 1) == FIRST_JOB_NUMBER + 40


def test_job_numbers_wrap_around_within_31_bits():
    last = job_number(COUNTER_PERIOD - 1, 9)
    assert (1 << 31) - 20 < last < 1 << 31
    assert job_number(COUNTER_PERIOD, 9) == later_job_number(last, 1) == FIRST_JOB_NUMBER + 9
