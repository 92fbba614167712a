"""Slurm job numbers are unique, even across leader changes."""

from __future__ import annotations

import pytest

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.job_numbers import COUNTER_PERIOD, FIRST_JOB_NUMBER, SLURM_JOB, job_number, later_job_number
from taskd.core.tasks.spec import ArraySpec, TaskSpec, decode_spec, encode
from tests.scheduler.schedulers import cluster, leaders
from tests.support.core_world import World


@pytest.fixture
def world() -> World:
    return cluster(World(), workers=0)


def sbatch(world: World, node_id: int, task_id: bytes = b"", array: ArraySpec | None = None) -> int:
    """Submit a job at a leader, and return its number."""
    task_id = task_id or world.fresh_id()
    spec = TaskSpec("command", argv=("job",), submitted_s=world.utc, software=SLURM_JOB, array=array)
    world.ask(lambda call: ev.Submitted(call, [ev.NewTask(task_id, spec, encode(spec))]), node_id)
    return world.hosts[node_id].rows[task_id].job_number


def divide(world: World) -> None:
    world.cut(1, 2)
    world.run(10.0)
    assert leaders(world) == [1, 2]


def heal(world: World) -> None:
    world.connect(1, 2)
    world.run(60.0)
    assert leaders(world) == [1]


def test_only_slurm_jobs_get_numbers(world: World):
    first = sbatch(world, 1)
    (other,) = world.submit()
    assert (first, world.hosts[1].rows[other].job_number, sbatch(world, 1)) == (
        FIRST_JOB_NUMBER,
        0,
        FIRST_JOB_NUMBER + 10,
    )


def test_the_next_leader_continues_the_count(world: World):
    sbatch(world, 1)
    world.crash(1)
    world.run(10.0)
    assert sbatch(world, 2) == FIRST_JOB_NUMBER + 11


def test_two_leaders_give_different_numbers_and_the_greater_count_wins(world: World):
    divide(world)
    assert [sbatch(world, 1), sbatch(world, 2), sbatch(world, 2)] == [
        FIRST_JOB_NUMBER,
        FIRST_JOB_NUMBER + 1,
        FIRST_JOB_NUMBER + 11,
    ]
    heal(world)
    assert sbatch(world, 1) == FIRST_JOB_NUMBER + 20


@pytest.mark.parametrize(("silent", "answering"), [(1, 2), (2, 1)])
def test_a_job_that_two_leaders_accepted_keeps_the_later_number(world: World, silent: int, answering: int):
    task_id = world.fresh_id()
    divide(world)
    sbatch(world, silent, task_id)
    world.run(1.0)
    printed = sbatch(world, answering, task_id)
    heal(world)
    rows = [host.rows[task_id] for host in world.hosts.values()]
    assert [(row.job_number, decode_spec(row.spec).job_number) for row in rows] == [(printed, printed)] * 2


def test_each_entry_of_an_array_has_a_number(world: World):
    array = array_id(world.fresh_id(), bytes(16))
    assert sbatch(world, 1, array, ArraySpec(((0, 1), (700, 700)))) == FIRST_JOB_NUMBER
    specs = [decode_spec(world.hosts[1].rows[array_task_id(array, index)].spec) for index in (0, 1, 700)]
    assert [spec.job_number for spec in specs] == [FIRST_JOB_NUMBER + 10, FIRST_JOB_NUMBER + 20, FIRST_JOB_NUMBER + 30]
    assert [spec.array_task.array_job_number for spec in specs if spec.array_task] == [FIRST_JOB_NUMBER] * 3
    assert sbatch(world, 1) == FIRST_JOB_NUMBER + 40


def test_numbers_begin_again_before_they_need_32_bits():
    last = job_number(COUNTER_PERIOD - 1, 9)
    assert (1 << 31) - 20 < last < 1 << 31
    assert job_number(COUNTER_PERIOD, 9) == later_job_number(last, 1) == FIRST_JOB_NUMBER + 9
