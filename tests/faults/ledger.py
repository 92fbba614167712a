"""Checks the calls that the service recorded against the submitted tasks and their results."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.faults.fault import CRASH_LIMIT, MayFail, MayRepeat
from tests.faults.lab import WORKER, Json

MAX_CONCURRENT = 3  # per instance; more than a worker's slots
LIMIT = 2  # across both instances


@dataclass(frozen=True)
class Step:
    """An accepted task."""

    id: str
    name: str
    is_limited: bool
    previous: Step | None = None

    @property
    def value(self) -> list[str]:
        return [*(self.previous.value if self.previous else ()), self.name]


@dataclass(frozen=True)
class Call:
    id: str
    machine: str
    task: str
    key: str | None
    started_at: float
    ended_at: float | None = None  # None if the service died, or is still working
    has_worked: bool = False
    upstream_error: str = ""


def read_ledger(path: Path) -> list[Call]:
    entries: dict[str, Json] = defaultdict(dict)
    for line in path.read_text().split("\n")[:-1]:  # The last line may be incomplete.
        fields = json.loads(line)
        entries[fields["id"]] |= fields
    return [Call(**fields) for fields in entries.values()]


@dataclass(frozen=True)
class Audit:
    """Everything that happened in one cell, and what its fault permits."""

    steps: Sequence[Step]
    results: Mapping[str, Json]  # by task ID, without the tasks that taskd does not have
    calls: Sequence[Call]
    recovered_at: float  # when the cluster was healthy after the repair
    may_repeat: MayRepeat = MayRepeat.NONE
    may_fail: MayFail = MayFail.NONE

    def violations(self) -> Iterator[str]:
        if unknown := {call.task for call in self.calls} - {step.id for step in self.steps}:
            yield f"tasks were called that nobody submitted: {sorted(unknown)}"
        for step in self.steps:
            for problem in (*self._check_result(step), *self._check_calls(step)):
                yield f"{step.name} ({step.id}) {problem}"
        yield from self._check_limit()
        yield from self._check_max_concurrent()

    def _check_result(self, step: Step) -> Iterator[str]:
        result = self.results.get(step.id)
        if result is None:
            yield "was accepted, but is lost"
        elif result["state"] != "succeeded":
            if not self._may_fail(step, result):
                yield f"did not succeed: {result['state']}, {result['error'] or result['reason']}"
        elif result["result"] not in [
            {"value": step.value, "call": it.id} for it in self._calls(step) if it.has_worked
        ]:
            yield f"has the wrong result {result['result']}"

    def _may_fail(self, step: Step, result: Json) -> bool:
        if self.may_fail is not MayFail.LOST_TOO_OFTEN:
            return False
        if result["state"] == "cancelled":
            return step.previous is not None and self.results.get(step.previous.id, {}).get("state") != "succeeded"
        return bool(result["state"] == "failed" and result["attempts"] >= CRASH_LIMIT)

    def _check_calls(self, step: Step) -> Iterator[str]:
        calls = self._calls(step)
        if sum(not self._is_exposed(call) for call in calls) > 1:
            yield f"was called {len(calls)} times, on {', '.join(call.machine for call in calls)}"
        for call in calls:
            if call.key != step.id:
                yield f"was called with the Idempotency-Key {call.key}"
            if call.upstream_error:
                yield f"could not read its upstream result: {call.upstream_error}"
            if step.previous is not None and not any(
                earlier.has_worked and earlier.ended_at is not None and earlier.ended_at <= call.started_at
                for earlier in self._calls(step.previous)
            ):
                yield "was called before the previous step had finished"

    def _check_limit(self) -> Iterator[str]:
        """A call stops counting when it times out, or when its worker is lost, even if its result arrives later."""
        limited = {step.id for step in self.steps if step.is_limited}
        is_exempt = self._is_exposed if self._may_lose_calls else self._is_discarded
        if (peak := _peak(call for call in self.calls if call.task in limited and not is_exempt(call))) > LIMIT:
            yield f"{peak} calls ran at once under a limit of {LIMIT}"

    def _check_max_concurrent(self) -> Iterator[str]:
        """A call that timed out still counts, but not one that the worker has lost."""
        counted = [it for it in self.calls if not (self._may_lose_calls and self._is_discarded(it))]
        for machine in sorted({call.machine for call in counted}):
            if (peak := _peak(call for call in counted if call.machine == machine)) > MAX_CONCURRENT:
                yield f"{peak} calls ran at once on {machine}, with max_concurrent = {MAX_CONCURRENT}"

    @property
    def _may_lose_calls(self) -> bool:
        return self.may_repeat in (MayRepeat.LOST, MayRepeat.ANYWHERE)

    def _calls(self, step: Step) -> list[Call]:
        return [call for call in self.calls if call.task == step.id]

    def _is_exposed(self, call: Call) -> bool:
        """Whether the fault may have interrupted the call."""
        if self.may_repeat is MayRepeat.NONE or call.started_at >= self.recovered_at:
            return False
        return call.machine == WORKER or self.may_repeat is MayRepeat.ANYWHERE

    def _is_discarded(self, call: Call) -> bool:
        """Whether the call was exposed to the fault, and its task does not have its result."""
        result = self.results.get(call.task, {}).get("result") or {}
        return self._is_exposed(call) and result.get("call") != call.id


def _peak(calls: Iterable[Call]) -> int:
    """Return the largest number of simultaneous calls. Those without an end are left out."""
    spans = [(call.started_at, call.ended_at) for call in calls if call.ended_at is not None]
    return max((sum(start <= moment < end for start, end in spans) for moment, _ in spans), default=0)
