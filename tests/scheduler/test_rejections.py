"""Attempts that make no progress, and workers that reject a task or are missing one of its prerequisites."""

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
from tests.support.core_simulation import Host

IDLE_TIMEOUT_S = IDLE_S_MAX + 2 * IDLE_CHECK_S + 1


class StartFailureLab(Lab):
    """A cluster whose workers fail to start attempts. The `silent` workers report only what the test tells them to."""

    def __init__(self, workers: int, slots: int = 2) -> None:
        self.rejecting: set[int] = set()
        self.missing_prerequisite: set[int] = set()
        self.missing_error = PROGRAM_NOT_FOUND  # the error that those workers report
        self.too_large: set[bytes] = set()  # tasks that every worker rejects
        self.silent: set[int] = set()
        self.tried_at: list[float] = []
        super().__init__(workers, slots=slots)

    def _launch(self, node_id: int, host: Host, launch_request: fx.LaunchRequest) -> None:
        self.tried_at.append(self.now)
        if node_id in self.silent:
            host.running[launch_request.key] = launch_request
        elif node_id in self.rejecting or launch_request.key.task_id in self.too_large:
            self._reject(node_id, launch_request, Outcome.RETURNED, ErrorInfo("MachineError", "no space"))
        elif node_id in self.missing_prerequisite or launch_request.spec.argv[0] == "typo":
            self._reject(
                node_id,
                launch_request,
                Outcome.RETURNED if self.missing_error == NOT_MOUNTED else Outcome.SPAWN_FAILED,
                ErrorInfo(self.missing_error, "it is missing"),
            )
        else:
            super()._launch(node_id, host, launch_request)

    def _reject(self, node_id: int, launch_request: fx.LaunchRequest, outcome: Outcome, error: ErrorInfo) -> None:
        attempt_end = AttemptEnded(launch_request.key, outcome, 0.0, self.utc, encode(Report(error=error)))
        self.post(node_id, ev.Progressed([], [attempt_end]))

    def report(self, task_id: bytes, phase: Phase, activity: int = 0, *, is_store_full: bool = False) -> None:
        """Report a phase from the runner on node11. An empty phase means that the task's own code has started."""
        (key,) = [key for key in self.hosts[11].running if key.task_id == task_id]
        progress = AttemptProgress(None, "does its work", phase, activity, is_store_full) if phase else NO_PROGRESS
        started_utc = 0.0 if phase == "getting_files" else self.utc
        self.post(11, ev.Progressed([AttemptStarted(key, started_utc, progress)], []))
        self.settle()

    def killed(self) -> list[bytes]:
        return [signal.key.task_id for signal in self.hosts[11].signals if isinstance(signal, fx.Kill)]

    def stalls(self) -> list[tuple[str, str]]:
        return [(stalled.worker, stalled.symptom) for stalled in stalled_tasks(self.leader, self.utc)]


def silent_lab() -> StartFailureLab:
    lab = StartFailureLab(1)
    lab.silent.add(11)
    return lab


# -- Progress ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("phase", ["getting_files", "unpacking", "installing", "starting"])
def test_attempt_without_progress_is_requeued_and_reported(phase: Phase) -> None:
    lab = silent_lab()
    (task,) = lab.submit(on_lost="fail")
    lab.report(task, phase)
    lab.run(IDLE_S_MAX / 2)
    assert lab.wait_reason(task).text == "node11 does its work: no progress for 25 s"
    assert (lab.killed(), lab.stalls()) == ([], [])
    lab.run(IDLE_TIMEOUT_S - IDLE_S_MAX / 2)
    assert (lab.killed(), lab.stalls()) == ([task], [("node11", "idle")])
    lab.exit_task(task, Outcome.SIGNAL, took_s=lab.utc if phase == "getting_files" else IDLE_TIMEOUT_S)
    lab.run(1.0)
    assert (lab.outcomes(task), lab.stalls()) == ([Outcome.RETURNED], [("node11", "returned")])


def test_task_requeued_before_start_still_expires() -> None:
    lab = silent_lab()
    (task,) = lab.submit(deadline_utc=lab.utc + IDLE_TIMEOUT_S / 2)
    lab.report(task, "unpacking")
    lab.run(IDLE_TIMEOUT_S)
    lab.exit_task(task, Outcome.SIGNAL, took_s=IDLE_TIMEOUT_S)
    lab.run(1.0)
    assert (lab.outcomes(task), lab.state(task)) == ([Outcome.RETURNED], TaskState.EXPIRED)


def test_slow_input_download_is_not_killed_while_it_makes_progress() -> None:
    lab = silent_lab()
    (task,) = lab.submit()
    for activity in range(20):
        lab.report(task, "getting_files", activity)
        lab.run(IDLE_S_MAX - IDLE_CHECK_S)
        assert (lab.killed(), lab.stalls(), lab.state(task)) == ([], [], TaskState.ASSIGNED)


def test_at_most_once_command_that_starts_just_as_stall_timeout_kills_it_is_not_requeued() -> None:
    lab = silent_lab()
    (task,) = lab.submit(on_lost="fail")
    lab.report(task, "unpacking")
    lab.run(IDLE_TIMEOUT_S)
    lab.report(task, "")
    lab.exit_task(task, Outcome.SIGNAL)
    lab.run(1.0)
    assert (lab.outcomes(task), lab.state(task)) == ([Outcome.PREEMPTED], TaskState.FAILED)


def test_attempt_is_killed_if_worker_never_reports_on_it() -> None:
    lab = silent_lab()
    (task,) = lab.submit()
    lab.run(IDLE_TIMEOUT_S)
    assert lab.killed() == [task]


def test_install_progress_of_earlier_attempt_defers_stall_timeout_of_later_one_only() -> None:
    for advancing, killed in ((0, []), (1, [0])):
        lab = silent_lab()
        tasks = []
        for _ in range(2):
            tasks += lab.submit()
            lab.report(tasks[-1], "installing")
            lab.run(1.0)
        for activity in range(IDLE_TIMEOUT_S):
            lab.report(tasks[advancing], "installing", activity)
            lab.run(1.0)
        assert lab.killed() == [tasks[index] for index in killed]


@pytest.mark.parametrize(("is_store_full", "symptom"), [(False, "idle"), (True, "store_full")])
def test_stalled_result_upload_is_reported_but_not_killed(is_store_full: bool, symptom: str) -> None:
    lab = silent_lab()
    (task,) = lab.submit()
    lab.report(task, "sending_results", is_store_full=is_store_full)
    lab.run(10 * IDLE_S_MAX)
    assert (lab.killed(), lab.stalls()) == ([], [("node11", symptom)])
    lab.report(task, "sending_results", activity=1)
    lab.run(2.0)
    assert lab.stalls() == []


# -- Rejections --------------------------------------------------------------------------------------------------------


def test_task_rejected_by_worker_backs_off_and_is_reported_stalled_but_never_fails() -> None:
    lab = StartFailureLab(1)
    lab.rejecting.add(11)
    (task,) = lab.submit()
    assert (lab.wait_reason(task).reason, lab.stalls()) == ("CannotStart", [])
    lab.run(IDLE_S_MAX)
    for _ in range(100):
        assert lab.stalls() == [("node11", "returned")]
        lab.run(7.0)
    pauses = [round(later - earlier) for earlier, later in pairwise(lab.tried_at)]
    assert pauses[:5] == pytest.approx([2, 4, 8, 16, PAUSE_S_MAX], abs=1)
    assert max(pauses) <= PAUSE_S_MAX + 1
    lab.rejecting.clear()
    lab.run(STREAK_GAP_S)
    assert (lab.state(task), lab.stalls()) == (TaskState.RUNNING, [])


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [2, REJECTIONS_KEPT + 5])
def test_attempt_history_of_endlessly_rejected_task_is_bounded(workers: int) -> None:
    lab = StartFailureLab(workers)
    lab.rejecting.update(range(11, 11 + workers))
    (task,) = lab.submit()
    lab.run(3 * REJECTIONS_KEPT * PAUSE_S_MAX / workers)
    attempts = lab.record(task).attempts
    assert len(attempts) == max(REJECTIONS_KEPT, workers)
    assert {attempt.worker for attempt in attempts} == lab.rejecting
    assert attempts[-1].number == len(lab.tried_at) > 2 * REJECTIONS_KEPT


def test_task_rejected_by_one_worker_waits_for_another_busy_worker() -> None:
    lab = StartFailureLab(2, slots=1)
    lab.rejecting.add(12)
    (other,) = lab.submit()
    (task,) = lab.submit()
    lab.run(30.0)
    lab.exit_task(other)
    lab.run(1.0)
    assert [attempt.worker for attempt in lab.record(task).attempts] == [12, 11]


def test_worker_that_rejects_tasks_is_throttled_until_repaired() -> None:
    lab = StartFailureLab(1, slots=8)
    lab.rejecting.add(11)
    submit(lab, 1000)
    lab.run(600.0)
    assert len(lab.tried_at) < 300  # without backoff there would be no limit
    lab.rejecting.clear()
    lab.run(STREAK_GAP_S)
    assert (len(lab.running(11)), lab.stalls()) == (8, [])


def test_running_array_task_does_not_hide_rejections_of_others() -> None:
    lab = StartFailureLab(1)
    submit(lab, 100)
    lab.rejecting.add(11)
    lab.exit_task(lab.running(11)[0])
    lab.run(2 * IDLE_S_MAX)
    assert (len(lab.running(11)), lab.stalls()) == (1, [("node11", "returned")])


def test_unstartable_array_task_does_not_block_its_array() -> None:
    lab = StartFailureLab(1, slots=1)
    array = submit(lab, 50)
    lab.too_large.add(array_task_id(array, 2))
    lab.work = lambda launch_request: Outcome.OK
    lab.finish_round()
    lab.run(3 * IDLE_S_MAX)
    assert (len(lab.started), lab.stalls()) == (49, [("node11", "returned")])


def test_rejected_task_is_not_blocked_by_task_with_missing_program() -> None:
    lab = StartFailureLab(2, slots=1)
    lab.submit()
    lab.missing_prerequisite.add(12)
    lab.submit()
    lab.rejecting.add(12)
    (task,) = lab.submit()
    lab.missing_prerequisite.clear()
    lab.rejecting.clear()
    lab.run(2 * IDLE_S_MAX)
    assert lab.running(12) == [task]


def test_other_tasks_bypass_rejected_array_tasks() -> None:
    lab = StartFailureLab(1)
    lab.rejecting.add(11)
    submit(lab, 1000)
    lab.run(100.0)
    lab.rejecting.clear()
    tasks = lab.submit(2)
    lab.run(1.0)
    assert lab.running(11) == tasks


# -- Missing programs --------------------------------------------------------------------------------------------------


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [3, 3 * MISSES_MAX])
def test_array_succeeds_on_only_worker_that_has_its_program(workers: int) -> None:
    lab = StartFailureLab(workers, slots=1)
    lab.missing_prerequisite.update(range(12, 11 + workers))
    array = submit(lab, 40)
    for _ in range(40):
        lab.run(20.0)
        assert lab.stalls() == []
        lab.finish_round()
    assert lab.state(array) is TaskState.SUCCEEDED
    assert len(lab.tried_at) == 40 + workers - 1


def test_task_waits_for_busy_worker_that_may_have_its_program() -> None:
    lab = StartFailureLab(2, slots=1)
    lab.missing_prerequisite.add(12)
    (other,) = lab.submit()
    (task,) = lab.submit()
    lab.run(1000.0)
    assert lab.wait_reason(task).text == "it waits for another worker: node12 has capacity, but is missing its program"
    lab.exit_task(other)
    lab.run(1.0)
    assert lab.running(11) == [task]


@pytest.mark.parametrize(("workers", "attempts"), [(1, 1), (3, 3), (2 * MISSES_MAX, MISSES_MAX)])
def test_task_fails_if_no_worker_has_its_program(workers: int, attempts: int) -> None:
    lab = StartFailureLab(workers)
    lab.missing_prerequisite.update(range(11, 11 + workers))
    (task,) = lab.submit()
    lab.run(1.0)
    assert lab.state(task) is TaskState.FAILED
    assert lab.outcomes(task) == [Outcome.RETURNED] * (attempts - 1) + [Outcome.SPAWN_FAILED]


@pytest.mark.parametrize("workers", [1, 3, 2 * MISSES_MAX])
def test_large_array_with_misspelled_program_fails_quickly(workers: int) -> None:
    lab = StartFailureLab(workers)
    lab.missing_prerequisite.update(range(11, 11 + workers))
    array = submit(lab, 500)
    lab.run(5.0)
    assert lab.state(array) is TaskState.FAILED
    assert len(lab.tried_at) <= 500 + 2 * workers


def test_array_waits_and_is_reported_if_its_program_disappears() -> None:
    lab = StartFailureLab(1)
    array = submit(lab, 10)
    lab.missing_prerequisite.add(11)
    lab.finish_round()
    lab.run(IDLE_S_MAX)
    assert lab.stalls() == [("node11", "returned")]
    lab.missing_prerequisite.clear()
    lab.run(PAUSE_S_MAX)
    lab.finish(array)
    assert lab.state(array) is TaskState.SUCCEEDED


def test_array_fails_quickly_if_only_worker_with_its_program_is_broken() -> None:
    lab = StartFailureLab(2)
    lab.missing_prerequisite.add(12)
    lab.broken.add(11)
    array = submit(lab, 100)
    lab.run(5.0)
    assert lab.state(array) is TaskState.FAILED


def test_missing_program_is_evaluated_per_array_task_if_programs_differ() -> None:
    lab = StartFailureLab(2)
    lab.work = lambda launch_request: Outcome.OK
    items = ArraySpec(((1, 3),), items=(zlib.compress(b'["true", "typo", "true"]'),))
    spec = TaskSpec("command", argv=("{}",), submitted_s=lab.utc, array=items)
    array = array_id(lab.fresh_id(), lab.fresh_id())
    lab.request(lambda call: ev.Submitted(call, [ev.NewTask(array, spec, encode(spec))]))
    lab.run(5.0)
    states = [lab.state(array_task_id(array, index)) for index in (1, 2, 3)]
    assert states == [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.SUCCEEDED]


# -- Missing directories, secrets and users ----------------------------------------------------------------------------

TASK_SPECIFIC_ERRORS = [DIRECTORY_NOT_FOUND, SECRET_REFUSED, NO_SUCH_USER]


def lab_missing_prerequisite(missing_error: str, workers: int, *node_ids: int) -> StartFailureLab:
    lab = StartFailureLab(workers)
    lab.missing_error = missing_error
    lab.missing_prerequisite.update(node_ids)
    return lab


@pytest.mark.parametrize("lack", [*TASK_SPECIFIC_ERRORS, NOT_MOUNTED])
def test_tasks_succeed_elsewhere_and_worker_missing_prerequisite_is_reported(lack: str) -> None:
    lab = lab_missing_prerequisite(lack, 3, 11)
    tasks = lab.submit(12, on_lost="fail")
    for _ in range(3):
        lab.run(6.0)
        lab.finish_round()
    assert {lab.state(task) for task in tasks} == {TaskState.SUCCEEDED}
    assert lab.stalls() == [("node11", "returned")]
    lab.run(STREAK_GAP_S + 1)
    assert lab.stalls() == []


@pytest.mark.parametrize("lack", TASK_SPECIFIC_ERRORS)
def test_prerequisite_missing_everywhere_fails_tasks_and_blames_no_worker(lack: str) -> None:
    lab = lab_missing_prerequisite(lack, 3, 11, 12, 13)
    tasks = [*lab.submit(), submit(lab, 100)]
    for _ in range(5):
        lab.run(1.0)
        assert lab.stalls() == []
    assert {lab.state(task) for task in tasks} == {TaskState.FAILED}


def test_task_waits_while_its_directory_is_unmounted_everywhere() -> None:
    lab = lab_missing_prerequisite(NOT_MOUNTED, 2, 11, 12)
    (task,) = lab.submit(on_lost="fail")
    for _ in range(100):
        lab.run(7.0)
        assert lab.stalls()
        assert "could not start it: it is missing" in lab.wait_reason(task).text
    lab.missing_prerequisite.clear()
    lab.run(STREAK_GAP_S + IDLE_S_MAX)
    assert (lab.state(task), lab.stalls()) == (TaskState.RUNNING, [])


def test_worker_missing_task_directory_is_reported_until_repaired_then_runs_array_tasks() -> None:
    lab = lab_missing_prerequisite(DIRECTORY_NOT_FOUND, 2, 12)
    submit(lab, 100)
    for _ in range(50):
        lab.run(7.0)
        assert lab.stalls() == [("node12", "returned")]
    lab.missing_prerequisite.clear()
    lab.run(STREAK_GAP_S)
    assert (len(lab.running(12)), lab.stalls()) == (2, [])


@pytest.mark.parametrize("lack", [SECRET_REFUSED, PROGRAM_NOT_FOUND])
def test_tasks_wait_for_drained_worker_that_may_have_prerequisite(lack: str) -> None:
    lab = lab_missing_prerequisite(lack, 2, 12)
    lab.request(lambda call: ev.DrainRequested(call, 11, ""))
    tasks = [*lab.submit(), submit(lab, 10)]
    lab.run(OFFLINE_WAIT_S + 2 * PAUSE_S_MAX)
    awaited = "Only node11 (drained) may have what it needs"
    assert [awaited in lab.wait_reason(task).text for task in tasks] == [True, True]
    assert [awaited in stalled.detail for stalled in stalled_tasks(lab.leader, lab.utc)] == [True]
    lab.request(lambda call: ev.DrainRequested(call, 11, None))
    lab.run(2.0)
    for task in tasks:
        lab.finish(task)
        assert lab.state(task) is TaskState.SUCCEEDED


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_wait_for_disconnected_worker_with_prerequisite_times_out(has_new_leader: bool) -> None:
    lab = lab_missing_prerequisite(SECRET_REFUSED, 2, 12)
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
    assert "Only node11 (offline) may have what it needs" in lab.wait_reason(task).text
    assert lab.stalls() == [("node12", "returned")]
    lab.run(60 + PAUSE_S_MAX + 2)
    (later,) = lab.submit()
    lab.run(1.0)
    assert (lab.state(task), lab.state(later)) == (TaskState.FAILED, TaskState.FAILED)
