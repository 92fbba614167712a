"""Attempts that make no progress, and workers that reject a task or are missing one of its prerequisites."""

from __future__ import annotations

import zlib
from itertools import pairwise

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.spec import (
    DIRECTORY_NOT_FOUND,
    NO_SUCH_USER,
    NOT_MOUNTED,
    PROGRAM_NOT_FOUND,
    REJECTIONS_KEPT,
    SECRET_REFUSED,
    ArraySpec,
    ErrorInfo,
    Outcome,
    Report,
    TaskSpec,
    TaskState,
    encode,
)
from taskd.protocol.messages import IDLE_S_MAX, NO_PROGRESS, AttemptEnded, AttemptProgress, AttemptStarted, Phase
from taskd.scheduler.leader.rejections import MISSES_MAX, OFFLINE_WAIT_S, STREAK_GAP_S
from taskd.scheduler.leader.stalls import stalled_tasks
from taskd.scheduler.leader.start_backoff import PAUSE_S_MAX
from taskd.worker.state.idle_time import IDLE_CHECK_S
from tests.scheduler.arrays import submit
from tests.scheduler.lab import Lab
from tests.support.core_world import Host

GIVEN_UP_S = IDLE_S_MAX + 2 * IDLE_CHECK_S + 1


class ObstacleLab(Lab):
    """A cluster whose workers fail to start attempts. The `silent` workers report only what the test tells them to."""

    def __init__(self, workers: int, slots: int = 2) -> None:
        self.returning: set[int] = set()
        self.lacking: set[int] = set()
        self.lack = PROGRAM_NOT_FOUND  # the error that those workers report
        self.too_large: set[bytes] = set()  # tasks that every worker rejects
        self.silent: set[int] = set()
        self.tried_at: list[float] = []
        super().__init__(workers, slots=slots)

    def _begin(self, node_id: int, host: Host, begin: fx.LaunchRequest) -> None:
        self.tried_at.append(self.now)
        if node_id in self.silent:
            host.running[begin.key] = begin
        elif node_id in self.returning or begin.key.task_id in self.too_large:
            self._refuse(node_id, begin, Outcome.RETURNED, ErrorInfo("MachineError", "no room"))
        elif node_id in self.lacking or begin.spec.argv[0] == "typo":
            self._refuse(
                node_id,
                begin,
                Outcome.RETURNED if self.lack == NOT_MOUNTED else Outcome.SPAWN_FAILED,
                ErrorInfo(self.lack, "it is missing"),
            )
        else:
            super()._begin(node_id, host, begin)

    def _refuse(self, node_id: int, begin: fx.LaunchRequest, outcome: Outcome, error: ErrorInfo) -> None:
        ended = AttemptEnded(begin.key, outcome, 0.0, self.utc, encode(Report(error=error)))
        self.post(node_id, ev.Progressed([], [ended]))

    def report(self, task_id: bytes, phase: Phase, activity: int = 0, *, is_store_full: bool = False) -> None:
        """Report a phase from the runner on node11. An empty phase means that the task's own code has started."""
        (key,) = [key for key in self.hosts[11].running if key.task_id == task_id]
        progress = AttemptProgress(None, "does its work", phase, activity, is_store_full) if phase else NO_PROGRESS
        started_utc = 0.0 if phase == "getting_files" else self.utc
        self.post(11, ev.Progressed([AttemptStarted(key, started_utc, progress)], []))
        self.settle()

    def killed(self) -> list[bytes]:
        return [signal.key.task_id for signal in self.hosts[11].signals if isinstance(signal, fx.Kill)]

    def listed(self) -> list[tuple[str, str]]:
        return [(stalled.worker, stalled.symptom) for stalled in stalled_tasks(self.leader, self.utc)]


def silent_lab() -> ObstacleLab:
    lab = ObstacleLab(1)
    lab.silent.add(11)
    return lab


# -- Progress ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("phase", ["getting_files", "unpacking", "installing", "starting"])
def test_an_attempt_without_progress_is_returned_and_its_worker_is_listed(phase: Phase) -> None:
    lab = silent_lab()
    (task,) = lab.submit(on_lost="fail")
    lab.report(task, phase)
    lab.run(IDLE_S_MAX / 2)
    assert lab.why(task).text == "node11 does its work: no progress for 25 s"
    assert (lab.killed(), lab.listed()) == ([], [])
    lab.run(GIVEN_UP_S - IDLE_S_MAX / 2)
    assert (lab.killed(), lab.listed()) == ([task], [("node11", "idle")])
    lab.end(task, Outcome.SIGNAL, took_s=lab.utc if phase == "getting_files" else GIVEN_UP_S)
    lab.run(1.0)
    assert (lab.outcomes(task), lab.listed()) == ([Outcome.RETURNED], [("node11", "returned")])


def test_a_task_given_back_unstarted_still_has_its_deadline() -> None:
    lab = silent_lab()
    (task,) = lab.submit(deadline_utc=lab.utc + GIVEN_UP_S / 2)
    lab.report(task, "unpacking")
    lab.run(GIVEN_UP_S)
    lab.end(task, Outcome.SIGNAL, took_s=GIVEN_UP_S)
    lab.run(1.0)
    assert (lab.outcomes(task), lab.state(task)) == ([Outcome.RETURNED], TaskState.EXPIRED)


def test_a_slow_phase_has_no_time_limit() -> None:
    lab = silent_lab()
    (task,) = lab.submit()
    for activity in range(20):
        lab.report(task, "getting_files", activity)
        lab.run(IDLE_S_MAX - IDLE_CHECK_S)
        assert (lab.killed(), lab.listed(), lab.state(task)) == ([], [], TaskState.ASSIGNED)


def test_a_command_that_starts_just_when_it_is_given_up_is_not_returned() -> None:
    lab = silent_lab()
    (task,) = lab.submit(on_lost="fail")
    lab.report(task, "unpacking")
    lab.run(GIVEN_UP_S)
    lab.report(task, "")
    lab.end(task, Outcome.SIGNAL)
    lab.run(1.0)
    assert (lab.outcomes(task), lab.state(task)) == ([Outcome.PREEMPTED], TaskState.FAILED)


def test_an_attempt_that_no_runner_mentions_is_given_up() -> None:
    lab = silent_lab()
    (task,) = lab.submit()
    lab.run(GIVEN_UP_S)
    assert lab.killed() == [task]


def test_the_progress_of_an_earlier_attempt_counts_and_that_of_a_later_one_does_not() -> None:
    for advancing, killed in ((0, []), (1, [0])):
        lab = silent_lab()
        tasks = []
        for _ in range(2):
            tasks += lab.submit()
            lab.report(tasks[-1], "installing")
            lab.run(1.0)
        for activity in range(GIVEN_UP_S):
            lab.report(tasks[advancing], "installing", activity)
            lab.run(1.0)
        assert lab.killed() == [tasks[index] for index in killed]


@pytest.mark.parametrize(("is_store_full", "symptom"), [(False, "idle"), (True, "store_full")])
def test_results_that_cannot_be_sent_are_kept_and_listed(is_store_full: bool, symptom: str) -> None:
    lab = silent_lab()
    (task,) = lab.submit()
    lab.report(task, "sending_results", is_store_full=is_store_full)
    lab.run(10 * IDLE_S_MAX)
    assert (lab.killed(), lab.listed()) == ([], [("node11", symptom)])
    lab.report(task, "sending_results", activity=1)
    lab.run(2.0)
    assert lab.listed() == []


# -- Rejections --------------------------------------------------------------------------------------------------------


def test_returns_never_fail_a_task_which_waits_with_growing_pauses_and_stays_listed() -> None:
    lab = ObstacleLab(1)
    lab.returning.add(11)
    (task,) = lab.submit()
    assert (lab.why(task).reason, lab.listed()) == ("CannotStart", [])
    lab.run(IDLE_S_MAX)
    for _ in range(100):
        assert lab.listed() == [("node11", "returned")]
        lab.run(7.0)
    pauses = [round(later - earlier) for earlier, later in pairwise(lab.tried_at)]
    assert pauses[:5] == pytest.approx([2, 4, 8, 16, PAUSE_S_MAX], abs=1)
    assert max(pauses) <= PAUSE_S_MAX + 1
    lab.returning.clear()
    lab.run(STREAK_GAP_S)
    assert (lab.state(task), lab.listed()) == (TaskState.RUNNING, [])


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [2, REJECTIONS_KEPT + 5])
def test_the_record_of_a_task_that_is_returned_for_ever_stops_growing(workers: int) -> None:
    lab = ObstacleLab(workers)
    lab.returning.update(range(11, 11 + workers))
    (task,) = lab.submit()
    lab.run(3 * REJECTIONS_KEPT * PAUSE_S_MAX / workers)
    attempts = lab.record(task).attempts
    assert len(attempts) == max(REJECTIONS_KEPT, workers)
    assert {attempt.worker for attempt in attempts} == lab.returning
    assert attempts[-1].number == len(lab.tried_at) > 2 * REJECTIONS_KEPT


def test_a_returned_task_waits_for_a_busy_worker() -> None:
    lab = ObstacleLab(2, slots=1)
    lab.returning.add(12)
    (other,) = lab.submit()
    (task,) = lab.submit()
    lab.run(30.0)
    lab.end(other)
    lab.run(1.0)
    assert [attempt.worker for attempt in lab.record(task).attempts] == [12, 11]


def test_a_worker_that_returns_entries_gets_one_at_a_time_and_all_again_after_its_repair() -> None:
    lab = ObstacleLab(1, slots=8)
    lab.returning.add(11)
    submit(lab, 1000)
    lab.run(600.0)
    assert len(lab.tried_at) < 300  # without backoff there would be no limit
    lab.returning.clear()
    lab.run(STREAK_GAP_S)
    assert (len(lab.running(11)), lab.listed()) == (8, [])


def test_an_entry_that_runs_does_not_hide_the_returns_of_the_others() -> None:
    lab = ObstacleLab(1)
    submit(lab, 100)
    lab.returning.add(11)
    lab.end(lab.running(11)[0])
    lab.run(2 * IDLE_S_MAX)
    assert (len(lab.running(11)), lab.listed()) == (1, [("node11", "returned")])


def test_an_entry_that_can_never_start_does_not_hold_up_its_array() -> None:
    lab = ObstacleLab(1, slots=1)
    array = submit(lab, 50)
    lab.too_large.add(array_task_id(array, 2))
    lab.work = lambda begin: Outcome.OK
    lab.end_round()
    lab.run(3 * IDLE_S_MAX)
    assert (len(lab.started), lab.listed()) == (49, [("node11", "returned")])


def test_a_returned_task_does_not_wait_behind_one_whose_program_is_missing() -> None:
    lab = ObstacleLab(2, slots=1)
    lab.submit()
    lab.lacking.add(12)
    lab.submit()
    lab.returning.add(12)
    (task,) = lab.submit()
    lab.lacking.clear()
    lab.returning.clear()
    lab.run(2 * IDLE_S_MAX)
    assert lab.running(12) == [task]


def test_other_tasks_pass_the_entries_that_a_worker_returns() -> None:
    lab = ObstacleLab(1)
    lab.returning.add(11)
    submit(lab, 1000)
    lab.run(100.0)
    lab.returning.clear()
    tasks = lab.submit(2)
    lab.run(1.0)
    assert lab.running(11) == tasks


# -- Missing programs --------------------------------------------------------------------------------------------------


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [3, 3 * MISSES_MAX])
def test_an_array_succeeds_on_the_one_worker_that_has_its_program(workers: int) -> None:
    lab = ObstacleLab(workers, slots=1)
    lab.lacking.update(range(12, 11 + workers))
    array = submit(lab, 40)
    for _ in range(40):
        lab.run(20.0)
        assert lab.listed() == []
        lab.end_round()
    assert lab.state(array) is TaskState.SUCCEEDED
    assert len(lab.tried_at) == 40 + workers - 1


def test_a_task_waits_for_the_busy_worker_that_may_have_its_program() -> None:
    lab = ObstacleLab(2, slots=1)
    lab.lacking.add(12)
    (other,) = lab.submit()
    (task,) = lab.submit()
    lab.run(1000.0)
    assert lab.why(task).text == "it waits for another worker: node12 has capacity, but is missing its program"
    lab.end(other)
    lab.run(1.0)
    assert lab.running(11) == [task]


@pytest.mark.parametrize(("workers", "attempts"), [(1, 1), (3, 3), (2 * MISSES_MAX, MISSES_MAX)])
def test_a_program_that_no_worker_has_fails_its_task(workers: int, attempts: int) -> None:
    lab = ObstacleLab(workers)
    lab.lacking.update(range(11, 11 + workers))
    (task,) = lab.submit()
    lab.run(1.0)
    assert lab.state(task) is TaskState.FAILED
    assert lab.outcomes(task) == [Outcome.RETURNED] * (attempts - 1) + [Outcome.SPAWN_FAILED]


@pytest.mark.parametrize("workers", [1, 3, 2 * MISSES_MAX])
def test_a_typing_error_in_a_large_array_fails_quickly(workers: int) -> None:
    lab = ObstacleLab(workers)
    lab.lacking.update(range(11, 11 + workers))
    array = submit(lab, 500)
    lab.run(5.0)
    assert lab.state(array) is TaskState.FAILED
    assert len(lab.tried_at) <= 500 + 2 * workers


def test_an_array_whose_program_is_gone_waits_and_is_listed() -> None:
    lab = ObstacleLab(1)
    array = submit(lab, 10)
    lab.lacking.add(11)
    lab.end_round()
    lab.run(IDLE_S_MAX)
    assert lab.listed() == [("node11", "returned")]
    lab.lacking.clear()
    lab.run(PAUSE_S_MAX)
    lab.finish(array)
    assert lab.state(array) is TaskState.SUCCEEDED


def test_an_array_that_fails_where_its_program_is_ends_quickly() -> None:
    lab = ObstacleLab(2)
    lab.lacking.add(12)
    lab.broken.add(11)
    array = submit(lab, 100)
    lab.run(5.0)
    assert lab.state(array) is TaskState.FAILED


def test_entries_with_programs_of_their_own_are_judged_one_by_one() -> None:
    lab = ObstacleLab(2)
    lab.work = lambda begin: Outcome.OK
    items = ArraySpec(((1, 3),), items=(zlib.compress(b'["true", "typo", "true"]'),))
    spec = TaskSpec("command", argv=("{}",), submitted_s=lab.utc, array=items)
    array = array_id(lab.fresh_id(), lab.fresh_id())
    lab.ask(lambda call: ev.Submitted(call, [ev.NewTask(array, spec, encode(spec))]))
    lab.run(5.0)
    states = [lab.state(array_task_id(array, number)) for number in (1, 2, 3)]
    assert states == [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.SUCCEEDED]


# -- Missing directories, secrets and users ----------------------------------------------------------------------------

NAMED_BY_THE_TASK = [DIRECTORY_NOT_FOUND, SECRET_REFUSED, NO_SUCH_USER]


def lab_that_lacks(lack: str, workers: int, *lacking: int) -> ObstacleLab:
    lab = ObstacleLab(workers)
    lab.lack = lack
    lab.lacking.update(lacking)
    return lab


@pytest.mark.parametrize("lack", [*NAMED_BY_THE_TASK, NOT_MOUNTED])
def test_single_tasks_succeed_beside_a_worker_that_lacks_something_and_that_worker_is_listed(lack: str) -> None:
    lab = lab_that_lacks(lack, 3, 11)
    tasks = lab.submit(12, on_lost="fail")
    for _ in range(3):
        lab.run(6.0)
        lab.end_round()
    assert {lab.state(task) for task in tasks} == {TaskState.SUCCEEDED}
    assert lab.listed() == [("node11", "returned")]
    lab.run(STREAK_GAP_S + 1)
    assert lab.listed() == []


@pytest.mark.parametrize("lack", NAMED_BY_THE_TASK)
def test_a_name_that_no_worker_has_fails_its_tasks_and_blames_no_worker(lack: str) -> None:
    lab = lab_that_lacks(lack, 3, 11, 12, 13)
    tasks = [*lab.submit(), submit(lab, 100)]
    for _ in range(5):
        lab.run(1.0)
        assert lab.listed() == []
    assert {lab.state(task) for task in tasks} == {TaskState.FAILED}


def test_tasks_wait_while_no_worker_has_mounted_their_directory() -> None:
    lab = lab_that_lacks(NOT_MOUNTED, 2, 11, 12)
    (task,) = lab.submit(on_lost="fail")
    for _ in range(100):
        lab.run(7.0)
        assert lab.listed()
        assert "could not start it: it is missing" in lab.why(task).text
    lab.lacking.clear()
    lab.run(STREAK_GAP_S + IDLE_S_MAX)
    assert (lab.state(task), lab.listed()) == (TaskState.RUNNING, [])


def test_a_worker_stays_listed_while_an_array_lasts_and_joins_it_after_its_repair() -> None:
    lab = lab_that_lacks(DIRECTORY_NOT_FOUND, 2, 12)
    submit(lab, 100)
    for _ in range(50):
        lab.run(7.0)
        assert lab.listed() == [("node12", "returned")]
    lab.lacking.clear()
    lab.run(STREAK_GAP_S)
    assert (len(lab.running(12)), lab.listed()) == (2, [])


@pytest.mark.parametrize("lack", [SECRET_REFUSED, PROGRAM_NOT_FOUND])
def test_tasks_wait_for_a_drained_worker_that_may_have_what_the_others_lack(lack: str) -> None:
    lab = lab_that_lacks(lack, 2, 12)
    lab.ask(lambda call: ev.DrainRequested(call, 11, ""))
    tasks = [*lab.submit(), submit(lab, 10)]
    lab.run(OFFLINE_WAIT_S + 2 * PAUSE_S_MAX)
    awaited = "Only node11 (drained) may have what it needs"
    assert [awaited in lab.why(task).text for task in tasks] == [True, True]
    assert [awaited in stalled.detail for stalled in stalled_tasks(lab.leader, lab.utc)] == [True]
    lab.ask(lambda call: ev.DrainRequested(call, 11, None))
    lab.run(2.0)
    for task in tasks:
        lab.finish(task)
        assert lab.state(task) is TaskState.SUCCEEDED


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_task_waits_for_a_worker_that_is_away_but_not_for_long(has_new_leader: bool) -> None:
    lab = lab_that_lacks(SECRET_REFUSED, 2, 12)
    lab.run(OFFLINE_WAIT_S)
    if has_new_leader:
        lab.kill(1)
    lab.kill(11)
    if has_new_leader:
        lab.restart(1)
        lab.connect(1, 12)
        lab.run(20.0)
    (task,) = lab.submit()
    lab.run(OFFLINE_WAIT_S - 60)
    assert "Only node11 (away) may have what it needs" in lab.why(task).text
    assert lab.listed() == [("node12", "returned")]
    lab.run(60 + PAUSE_S_MAX + 2)
    (later,) = lab.submit()
    lab.run(1.0)
    assert (lab.state(task), lab.state(later)) == (TaskState.FAILED, TaskState.FAILED)
