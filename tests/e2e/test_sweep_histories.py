"""Model-based test of one sweep on real daemons: after each random step, every view must agree with the model.

Finished tasks expire after a few seconds here, so the purge runs constantly and must skip the sweep.
"""

import json
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd.cli import main
from taskd.client import Client
from taskd.core.tasks.history import HISTORY_S
from tests.support.cluster import eventually
from tests.support.replicas import Replicas, replicas
from tests.support.timing import scaled_time

INDEXES = range(1, 5)
LR = {1: "a/0.1", 2: "a/0.1", 3: "x, y", 4: "x, y"}
STEPS = 14
# A task exits when the test writes an exit code and a mark to its gate file.
PROGRAM = """gate=$GATES/$TASKD_TASK_ID; touch $gate.started; until [ -s $gate ]; do sleep 0.05; done
read code mark <$gate; echo $mark
[ $code = 0 ] && echo $mark >out$TASKD_INDEX || { echo "bad $lr$seed" >&2; exit 1; }"""


class SweepModel:
    """The expected state of each array index, and the mark of its most recently finished run."""

    def __init__(self) -> None:
        self.states = dict.fromkeys(INDEXES, "running")
        self.marks: dict[int, str] = {}
        self.retried_failures: set[int] = set()  # the indexes whose previous run was unsuccessful

    def indexes_in(self, *states: str) -> list[int]:
        return [number for number in INDEXES if self.states[number] in states]

    def finish(self, number: int, state: str, mark: str) -> None:
        self.states[number] = state
        self.marks[number] = mark

    def cancel(self, numbers: list[int]) -> None:
        self.states |= {number: "cancelled" for number in numbers if self.states[number] == "running"}

    def retry(self, numbers: list[int], selected_by_id: set[int]) -> None:
        """Rerun these indexes. Successful retries are skipped, unless a successful task is selected deliberately."""
        successes = set(numbers).intersection(self.indexes_in("succeeded"))
        if successes <= self.retried_failures - selected_by_id:
            numbers = [number for number in numbers if number not in successes]
        for number in numbers:
            if self.states[number] == "succeeded":
                self.retried_failures.discard(number)
            elif self.states[number] != "running":
                self.retried_failures.add(number)
            self.states[number] = "running"
            self.marks.pop(number, None)

    @property
    def exit_code(self) -> int:
        return 124 if self.indexes_in("running") else int(self.indexes_in("succeeded") != list(INDEXES))

    @property
    def possible_states(self) -> set[str]:
        unsuccessful = {"failed", "cancelled"} if self.indexes_in("cancelled") else {"failed"}
        return {124: {"running"}, 0: {"succeeded"}, 1: unsuccessful}[self.exit_code]

    @property
    def count(self) -> Counter[str]:
        return Counter(self.states.values(), total=len(INDEXES))


class SweepHistory:
    """Applies each step to both a real sweep and the model."""

    def __init__(self, lab: Replicas, seed: int, capsys: pytest.CaptureFixture[str]) -> None:
        self.lab = lab
        self.api = lab.workers[0]
        self.rng = random.Random(seed)
        self.capsys = capsys
        self.name = f"grid{seed}"
        self.model = SweepModel()
        self.step_log: list[str] = []
        grid = ["--each", "lr=a/0.1,'x, y'", "--each", "seed=1-2", "--fetch", "out*", "-e", f"GATES={Path.cwd()}"]
        self.ids = self.out("submit", "--name", self.name, *grid, "--shell", PROGRAM).split()
        self.keeper = self.out("submit", "--after", f"any:{self.name}", "--delay", "1h", "true").strip()
        self.merges: dict[str, Path] = {}

    def taskd(self, command: str, *args: str) -> tuple[int, str]:
        self.capsys.readouterr()
        code = main.run([command, "--socket", str(self.api.socket), *args])
        out, err = self.capsys.readouterr()
        assert "this is a bug" not in err, (args, err)
        return code, out

    def out(self, *args: str) -> str:
        return self.taskd(*args)[1]

    def lines(self, *args: str) -> list[Any]:
        return [json.loads(line) for line in self.out(*args, "--json").splitlines()]

    # -- Steps ---------------------------------------------------------------------------------------------------------

    def step(self) -> None:
        steps = [self.retry] * 3 + [self.merge, self.change_leader]
        self.rng.choice(steps + [self.finish] * 6 + [self.cancel] * 2 if self.model.indexes_in("running") else steps)()

    def finish(self, state: str = "") -> None:
        number = self.rng.choice(self.model.indexes_in("running"))
        state = state or self.rng.choice(["succeeded", "failed"])
        self.step_log.append(mark := f"{number}-{state}-{len(self.step_log)}")
        Path(self.lines("show", f"{self.name}.{number}")[0]["id"]).write_text(f"{int(state == 'failed')} {mark}\n")
        self.model.finish(number, state, mark)

    def cancel(self) -> None:
        args, numbers = self._random_selection(list(INDEXES), list(INDEXES))
        self.step_log.append(f"cancel {args}")
        assert self.taskd("cancel", *args)[0] == 0
        self.model.cancel(numbers)

    def retry(self) -> None:
        args, numbers = self._random_selection(
            self.model.indexes_in("failed", "cancelled"), self.model.indexes_in("failed")
        )
        self.step_log.append(f"retry {args}")
        sweep_name = args[0].partition(".")[0]
        tasks = self.api.ok("GET", f"/v1/tasks?in={self.name}")["tasks"]
        in_named_array = {task["index"] for task in tasks if task["array"].endswith(sweep_name)}
        self.ids += self.out("retry", *args).split()
        self.model.retry(numbers, in_named_array)

    def merge(self) -> None:
        self.step_log.append("merge")
        merged = Path(f"merged{len(self.step_log)}").absolute()
        line = f"cat inputs/*/out* >{merged}"
        self.merges[
            self.out("submit", "--after", self._random_sweep_name(), "--after-files", "--shell", line).strip()
        ] = merged

    def change_leader(self) -> None:
        self.step_log.append("change of leaders")
        first = self.lab.schedulers[0]
        if first in self.lab.live:
            first.kill()
            self.lab.wait_leader(2)
        else:
            first.start()
            self.lab.wait_until_converged()

    def _random_sweep_name(self) -> str:
        return self.rng.choice([self.name, *self.ids, *(task_id[-8:] for task_id in self.ids)])

    def _random_selection(self, by_name: list[int], by_filter: list[int]) -> tuple[list[str], list[int]]:
        name = self._random_sweep_name()
        number = self.rng.choice(INDEXES)
        selections = [
            ([name], by_name),
            (["--in", name], by_filter),
            ([f"{name}.{number}"], [number]),
            ([f"{name}.2-3"], [2, 3]),
            ([name, f"lr='{LR[number]}'"], [other for other in INDEXES if LR[other] == LR[number]]),
            ([name, "seed=2-9", "lr=a/0.1"], [2]),
        ]
        return self.rng.choice(selections)

    # -- Views ---------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        eventually(self._has_settled)
        (listed,) = self.lines("list", "--name", self.name)
        assert listed["id"] == self.ids[0]
        for state in ("running", "succeeded", "failed", "cancelled"):
            assert len(self.lines("list", "--name", self.name, "--state", state)) == (state == listed["state"])
        for name in (self.name, *self.ids):
            self._check_sweep(name, listed["state"])
            self._check_tasks(name)
        self._check_merges()

    def _has_settled(self) -> bool:
        tasks = self.api.ok("GET", f"/v1/tasks?in={self.name}")["tasks"]
        sweep = self.api.ok("GET", f"/v1/tasks/{self.name}")
        running = [task for task in tasks if task["state"] == "running"]
        return (
            {task["index"]: task["state"] for task in tasks} == self.model.states
            and all(Path(f"{task['id']}.started").exists() for task in running)
            and set(sweep["unfinished_arrays"]) == {task["array"] for task in running}
        )

    def _check_sweep(self, name: str, state: str) -> None:
        model = self.model
        assert state in model.possible_states
        (shown,) = self.lines("show", name)  # The dashboard makes the requests of show, results and list.
        assert (shown["state"], shown["sweep"], Counter(shown["count"])) == (state, self.ids[0], model.count)
        assert self.out("show", name).startswith(f"{self.ids[0]}  {state}")
        assert self.lines("explain", name)[0]["state"] == state
        limit = ["--timeout", "0.05s"] if state == "running" else []
        assert self.taskd("wait", name, *limit)[0] == self.taskd("wait", "--in", name, *limit)[0] == model.exit_code
        with Client(self.api.socket) as client:
            handle = client.find(name)
            assert (handle.wait(0), handle.state) == (state != "running", state)

    def _check_tasks(self, name: str) -> None:
        model = self.model
        assert {row["index"]: row["state"] for row in self.lines("results", name)} == model.states
        for state in set(model.states.values()) | {"failed"}:
            assert sorted(it["index"] for it in self.lines("list", "--in", name, "-s", state)) == model.indexes_in(
                state
            )
        assert [task["state"] for task in self.lines("show", name, "lr=a/0.1")] == [model.states[1], model.states[2]]
        logged = [line.split("\t")[1] for line in self.out("logs", name, "--stdout").splitlines()]
        assert logged == [mark for _, mark in sorted(model.marks.items())]
        fetched = self.out("fetch", name, "--to", f"fetched/{len(self.step_log)}/{name}").split()
        assert sorted(Path(path).read_text().strip() for path in fetched) == self._marks_of_successes()

    def _check_merges(self) -> None:
        for task_id, merged in list(self.merges.items()):
            if self.model.indexes_in("running"):
                assert self.lines("show", task_id)[0]["state"] == "waiting"
                continue
            self.taskd("wait", task_id)
            merged_marks = merged.read_text().split() if merged.exists() else None
            assert merged_marks == (None if self.model.exit_code else self._marks_of_successes())
            del self.merges[task_id]

    def _marks_of_successes(self) -> list[str]:
        return [self.model.marks[number] for number in self.model.indexes_in("succeeded")]

    def is_purged(self) -> bool:
        """Whether the sweep was purged. Asserts that it is never only partly purged."""
        counts = {len(self.lines("results", name)) for name in self.ids}
        assert counts <= {0, len(INDEXES)}
        return counts == {0} and not self.lines("list", "--name", self.name)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    settings = {"TASKD_SCHEDULER_FINISHED_AGE_MAX": "3s", **scaled_time(5 / HISTORY_S), "TASKD_WORKER_SLOTS": "6"}
    with replicas(tmp_path_factory.mktemp("sweeps"), 2, 2, env=settings) as cluster:
        yield cluster


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(3))
def test_all_commands_report_expected_sweep_state_after_random_retries_and_failovers(
    lab: Replicas, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    history = SweepHistory(lab, seed, capsys)
    try:
        history.check()
        for _ in range(STEPS):
            history.step()
            history.check()
        while history.model.exit_code:  # Retry the sweep to success while a merge task waits for it.
            history.merge()
            history.check()
            if history.model.indexes_in("failed", "cancelled"):
                history.retry()
            else:
                history.finish("succeeded")
            history.check()
    except Exception as error:
        error.add_note(f"after: {history.step_log}")
        raise
    finally:
        history.taskd("cancel", history.name, history.keeper)
    if lab.head.process is None:
        lab.head.start()  # A sweep's history does not expire while a scheduler is still expected back.
    lab.wait_until_converged()
    eventually(history.is_purged, 60)
