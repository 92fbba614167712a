"""The copies of a checkpoint, from the worker to the row of their task."""

from __future__ import annotations

import pytest

from taskd.core import events as ev
from taskd.core.tasks.checkpoints import checkpoints, newest_files
from taskd.core.tasks.spec import FilesSpec, Outcome, Report, ReturnedFiles, decode_record, encode
from taskd.protocol import messages as msg
from tests.core.schedulers import cluster
from tests.support.core_world import World

RESUMING = FilesSpec(fetch=("ckpt",), resume=True)


@pytest.fixture
def world() -> World:
    return World()


def open_key(world: World, task: bytes) -> msg.AttemptKey:
    return world.record(task).attempts[-1].key(task)


def report_of(key: msg.AttemptKey, number: int) -> msg.AttemptStarted:
    copy = msg.CheckpointCopy(number, f"{key.number * 100 + number:064}", 1, 1, None, 5.0, 5.0)
    return msg.AttemptStarted(key, 1.0, copies=msg.CopyStatus(copy))


def take_copy(world: World, key: msg.AttemptKey, number: int) -> None:
    world.post(11, ev.Progressed([report_of(key, number)], []))
    world.run(0.1)


def named(world: World, task: bytes, scheduler: int = 1) -> list[int]:
    """The copies in a row, newest first: 203 is the third of the second attempt."""
    return [int(files.name) for files in checkpoints(decode_record(world.hosts[scheduler].rows[task].record).attempts)]


def cut_power(world: World) -> None:
    world.crash(11)
    world.restart(11)
    world.run(2)


def test_a_row_names_its_two_newest_copies_across_attempts(world: World) -> None:
    world.cluster()
    (task,) = world.submit(files=RESUMING)
    for number in (1, 2, 3):
        take_copy(world, open_key(world, task), number)
    cut_power(world)
    assert named(world, task) == [103, 102]
    take_copy(world, open_key(world, task), 1)
    assert named(world, task) == [201, 103]
    assert [len(attempt.copies) for attempt in world.record(task).attempts] == [1, 1]


def test_a_copy_that_was_taken_without_a_leader_reaches_the_next_one(world: World) -> None:
    cluster(world)
    (task,) = world.submit(files=RESUMING)
    key = open_key(world, task)
    take_copy(world, key, 1)
    world.crash(1)
    take_copy(world, key, 2)
    world.run(10)
    assert named(world, task, scheduler=2) == [102, 101]


def test_only_the_open_attempt_reports_copies_and_only_with_its_signature(world: World) -> None:
    world.cluster()
    (task,) = world.submit(files=RESUMING)
    lost = open_key(world, task)
    cut_power(world)
    reports = (report_of(lost, 1), report_of(open_key(world, task).without_signature, 1))
    world.post(1, ev.Received(11, [msg.Started(reports)]), 11)
    world.run(1)
    assert named(world, task) == []


def test_the_files_of_a_killed_save_are_only_for_the_user(world: World) -> None:
    world.cluster()
    (task,) = world.submit(files=RESUMING)
    report = Report(files=ReturnedFiles("7" * 64, 1, 1))
    ended = msg.AttemptEnded(open_key(world, task), Outcome.SIGNAL, 1.0, 2.0, encode(report))
    world.post(11, ev.Progressed([], [ended]))
    world.run(1)
    assert (named(world, task), newest_files(world.record(task).attempts)) == ([], report.files)
