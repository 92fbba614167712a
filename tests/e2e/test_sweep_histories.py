"""Model-based test of one sweep on real daemons: after each random step, every view must agree with the model.

Finished tasks expire after a few seconds here, so the purge runs constantly and must skip the sweep.
"""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd.cli import main
from taskd.client import Client
from tests.support.cluster import eventually
from tests.support.replicas import Replicas, replicas

NUMBERS = range(1, 5)
LR = {1: "a/0.1", 2: "a/0.1", 3: "x, y", 4: "x, y"}
STEPS = 14
# A task exits when the test writes an exit code and a mark to its gate file.
PROGRAM = """gate=$GATES/$TASKD_TASK_ID; touch $gate.started; until [ -s $gate ]; do sleep 0.05; done
read code mark <$gate; echo $mark
[ $code = 0 ] && echo $mark >out$TASKD_INDEX || { echo "bad $lr$seed" >&2; exit 1; }"""


class SweepModel:
    """The expected state of each array index, and the mark of its most recently finished run."""

    def __init__(self) -> None:
        self.states = dict.fromkeys(NUMBERS, "running")
        self.marks: dict[int, str] = {}

    def having(self, *states: str) -> list[int]:
        return [number for number in NUMBERS if self.states[number] in states]

    def end(self, number: int, state: str, mark: str) -> None:
        self.states[number] = state
        self.marks[number] = mark

    def cancel(self, numbers: list[int]) -> None:
        self.states |= {number: "cancelled" for number in numbers if self.states[number] == "running"}

    def retry(self, numbers: list[int]) -> None:
        for number in numbers:
            self.states[number] = "running"
            self.marks.pop(number, None)

    @property
    def exit_code(self) -> int:
        return 124 if self.having("running") else int(self.having("succeeded") != list(NUMBERS))

    @property
    def possible_states(self) -> set[str]:
        unsuccessful = {"failed", "cancelled"} if self.having("cancelled") else {"failed"}
        return {124: {"running"}, 0: {"succeeded"}, 1: unsuccessful}[self.exit_code]

    @property
    def count(self) -> Counter[str]:
        return Counter(self.states.values(), total=len(NUMBERS))


class SweepHistory:
    """Applies each step to both a real sweep and the model."""

    def __init__(self, lab: Replicas, seed: int, capsys: pytest.CaptureFixture[str]) -> None:
        self.lab = lab
        self.api = lab.workers[0]
        self.chance = random.Random(seed)
        self.capsys = capsys
        self.name = f"grid{seed}"
        self.model = SweepModel()
        self.typed: list[str] = []
        grid = ["--each", "lr=a/0.1,'x, y'", "--each", "seed=1-2", "--fetch", "out*", "-e", f"GATES={Path.cwd()}"]
        self.ids = self.out("submit", "--name", self.name, *grid, "--shell", PROGRAM).split()
        self.keeper = self.out("submit", "--after", f"any:{self.name}", "--delay", "1h", "true").strip()
        self.merges: dict[str, Path] = {}

    def taskd(self, command: str, *words: str) -> tuple[int, str]:
        self.capsys.readouterr()
        code = main.run([command, "--socket", str(self.api.socket), *words])
        out, err = self.capsys.readouterr()
        assert "this is a bug" not in err, (words, err)
        return code, out

    def out(self, *words: str) -> str:
        return self.taskd(*words)[1]

    def lines(self, *words: str) -> list[Any]:
        return [json.loads(line) for line in self.out(*words, "--json").splitlines()]

    # -- Steps ---------------------------------------------------------------------------------------------------------

    def step(self) -> None:
        steps = [self.retry] * 3 + [self.merge, self.change_leaders]
        self.chance.choice(steps + [self.end] * 6 + [self.cancel] * 2 if self.model.having("running") else steps)()

    def end(self, state: str = "") -> None:
        number = self.chance.choice(self.model.having("running"))
        state = state or self.chance.choice(["succeeded", "failed"])
        self.typed.append(mark := f"{number}-{state}-{len(self.typed)}")
        Path(self.lines("show", f"{self.name}.{number}")[0]["id"]).write_text(f"{int(state == 'failed')} {mark}\n")
        self.model.end(number, state, mark)

    def cancel(self) -> None:
        words, numbers = self._some_tasks(list(NUMBERS), list(NUMBERS))
        self.typed.append(f"cancel {words}")
        assert self.taskd("cancel", *words)[0] == 0
        self.model.cancel(numbers)

    def retry(self) -> None:
        words, numbers = self._some_tasks(self.model.having("failed", "cancelled"), self.model.having("failed"))
        self.typed.append(f"retry {words}")
        self.ids += self.out("retry", *words).split()
        self.model.retry(numbers)

    def merge(self) -> None:
        self.typed.append("merge")
        merged = Path(f"merged{len(self.typed)}").absolute()
        line = f"cat inputs/*/out* >{merged}"
        self.merges[self.out("submit", "--after", self._any_name(), "--after-files", "--shell", line).strip()] = merged

    def change_leaders(self) -> None:
        self.typed.append("change of leaders")
        first = self.lab.schedulers[0]
        if first in self.lab.live:
            first.kill()
            self.lab.wait_leader(2)
        else:
            first.start()
            self.lab.wait_until_whole()

    def _any_name(self) -> str:
        return self.chance.choice([self.name, *self.ids, *(task_id[-8:] for task_id in self.ids)])

    def _some_tasks(self, by_name: list[int], by_filter: list[int]) -> tuple[list[str], list[int]]:
        name = self._any_name()
        number = self.chance.choice(NUMBERS)
        ways = [
            ([name], by_name),
            (["--in", name], by_filter),
            ([f"{name}.{number}"], [number]),
            ([f"{name}.2-3"], [2, 3]),
            ([name, f"lr='{LR[number]}'"], [other for other in NUMBERS if LR[other] == LR[number]]),
            ([name, "seed=2-9", "lr=a/0.1"], [2]),
        ]
        return self.chance.choice(ways)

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
            assert sorted(it["index"] for it in self.lines("list", "--in", name, "-s", state)) == model.having(state)
        assert [task["state"] for task in self.lines("show", name, "lr=a/0.1")] == [model.states[1], model.states[2]]
        logged = [line.split("\t")[1] for line in self.out("logs", name, "--stdout").splitlines()]
        assert logged == [mark for _, mark in sorted(model.marks.items())]
        fetched = self.out("fetch", name, "--to", f"fetched/{len(self.typed)}/{name}").split()
        assert sorted(Path(path).read_text().strip() for path in fetched) == self._marks_of_successes()

    def _check_merges(self) -> None:
        for task_id, merged in list(self.merges.items()):
            if self.model.having("running"):
                assert self.lines("show", task_id)[0]["state"] == "waiting"
                continue
            self.taskd("wait", task_id)
            found = merged.read_text().split() if merged.exists() else None
            assert found == (None if self.model.exit_code else self._marks_of_successes())
            del self.merges[task_id]

    def _marks_of_successes(self) -> list[str]:
        return [self.model.marks[number] for number in self.model.having("succeeded")]

    def is_purged(self) -> bool:
        """Whether the sweep was purged. Asserts that it is never only partly purged."""
        counts = {len(self.lines("results", name)) for name in self.ids}
        assert counts <= {0, len(NUMBERS)}
        return counts == {0} and not self.lines("list", "--name", self.name)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    settings = {"TASKD_SCHEDULER_FINISHED_AGE_MAX": "3s", "ALTERED_HISTORY_S": "5", "TASKD_WORKER_SLOTS": "6"}
    with replicas(tmp_path_factory.mktemp("sweeps"), 2, 2, env=settings) as made:
        yield made


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(3))
def test_every_view_of_a_sweep_agrees_with_the_model(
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
            if history.model.having("failed", "cancelled"):
                history.retry()
            else:
                history.end("succeeded")
            history.check()
    except Exception as error:
        error.add_note(f"after: {history.typed}")
        raise
    finally:
        history.taskd("cancel", history.name, history.keeper)
    if lab.head.process is None:
        lab.head.start()  # A sweep's history does not expire while a scheduler is still expected back.
    lab.wait_until_whole()
    eventually(history.is_purged, 60)
