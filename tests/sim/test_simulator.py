"""The simulator passes on correct code, detects every mutant, and is deterministic."""

import os
import subprocess
import sys
import warnings
from functools import cache
from types import SimpleNamespace

import pytest

from taskd.core.tasks.spec import TaskSpec, decode_spec
from taskd.protocol import messages as msg
from tests.sim.mutant_seeds import COMMON_MUTANTS, COMMON_SEEDS, FIRST_SEED, find_detecting_run, recorded_seeds
from tests.sim.mutants import mutated
from tests.sim.run import draw_simulation, run
from tests.sim.scripted_cases import SCRIPTED_CASES, run_script
from tests.sim.send_crashes import DRAINED, FIRST, SECOND, SENT, run_send_crash

SEEDS = 100


@pytest.mark.parametrize("first", range(0, SEEDS, 10))
@pytest.mark.sampled
def test_invariants_hold_in_random_simulations(first: int) -> None:
    for seed in range(first, first + 10):
        result = run(seed)
        assert not result.invariant, f"python -m tests.sim --seed {seed} --trace: {result.text}"


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(452, id="purge with two retries of an unfinished sweep"),
        pytest.param(840, id="standby has another leader's update to a purged task"),
        pytest.param(1043, id="convergence check coincides with an idle leader's commit"),
        pytest.param(1486, id="second cancel arrives while the first awaits a read"),
        pytest.param(2418, id="merge finishes in the same tick as a handover"),
        pytest.param(2446, id="leader abandons an attempt on its local worker"),
        pytest.param(3034, id="duplicate retry arrives while its rows are read"),
        pytest.param(3082, id="attempt unknown to the leader occupies a slot"),
        pytest.param(3470, id="array waits for a worker known only across the partition"),
        pytest.param(3897, id="a shared database loses the last commits of two leaders"),
        pytest.param(4132, id="merge abandons an attempt running on a connected worker"),
        pytest.param(5591, id="merge purges a task that counted toward its queue limit"),
        pytest.param(6309, id="merge undrains a worker"),
        pytest.param(7759, id="standby becomes leader after replicating only part of a purge"),
        pytest.param(65689, id="a merge reopens an attempt that is being stopped"),
    ],
)
def test_regression_seeds_pass(seed: int) -> None:
    assert not run(seed).text


@cache
def generated_fields() -> set[str]:
    """Return the spec fields that have a non-default value in some task that a leader wrote."""
    default = TaskSpec("")
    found = set()
    for seed in (4, 6, 26, 40, 54):  # These have arrays, services, jobs, users and resources.
        sim = draw_simulation(seed)
        sim.engine.run_until(sim.heals_at)
        commits = [commit for term_history in sim.checker.terms.values() for commit in term_history.commits.values()]
        for spec in map(decode_spec, {row.spec for _, rows, _ in commits for row in rows}):
            found |= {name for name in spec.__struct_fields__ if getattr(spec, name) != getattr(default, name)}
    return found


@pytest.mark.parametrize("field", [name for name in TaskSpec.__struct_fields__ if name != "runs_alone"])
def test_simulator_generates_every_task_spec_field(field: str) -> None:
    """Except `runs_alone`, which is never stored."""
    assert field in generated_fields(), "add a value for it to FIELDS in tests/sim/payloads.py"


@pytest.mark.parametrize("seed", [3, 17, 62])
def test_run_is_deterministic_regardless_of_hash_seed(seed: int) -> None:
    command = [sys.executable, "-m", "tests.sim", "--seed", str(seed), "--digest"]
    digests = {
        subprocess.run(
            command, env={**os.environ, "PYTHONHASHSEED": hash_seed}, check=True, capture_output=True, text=True
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(digests) == 1
    assert len(digests.pop().split()[-1]) >= 32


@pytest.mark.parametrize("name", COMMON_MUTANTS)
@pytest.mark.sampled
@pytest.mark.timeout(600)  # If the recorded seed is stale, the search can take minutes.
@pytest.mark.filterwarnings("always:stale seed")
def test_each_mutant_is_detected(name: str) -> None:
    seed = recorded_seeds().get(name)
    result = find_detecting_run(name, seed)
    assert result is not None, f"not detected in {COMMON_SEEDS} seeds: add a case to scripted_cases.py"
    assert result.invariant != "core", f"the mutant no longer matches the core: {result.text}"
    if result.seed != seed:
        warnings.warn(f"stale seed for {name}; run: python -m tests.sim --record-seeds", stacklevel=1)


@pytest.mark.parametrize(
    ("recorded_invariant", "expected_seed"), [("1", 7), ("", FIRST_SEED + 1), ("core", FIRST_SEED + 1)]
)
def test_search_runs_only_if_recorded_seed_violates_no_invariant(monkeypatch, recorded_invariant, expected_seed):
    invariants = {7: recorded_invariant, FIRST_SEED: "", FIRST_SEED + 1: "1"}
    monkeypatch.setattr(
        "tests.sim.mutant_seeds.run", lambda seed: SimpleNamespace(seed=seed, invariant=invariants[seed])
    )
    assert find_detecting_run(COMMON_MUTANTS[0], 7).seed == expected_seed


@pytest.mark.parametrize("name", SCRIPTED_CASES)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.sampled
def test_scripted_case_violates_invariant_only_with_its_mutant(name: str, seed: int) -> None:
    result = run_script(name, seed)
    assert not result.invariant, f"python -m tests.sim --script {name} --seed {seed} --trace: {result.text}"
    with mutated(SCRIPTED_CASES[name].mutant):
        result = run_script(name, seed)
    assert result.invariant == SCRIPTED_CASES[name].invariant, (result.invariant, result.text)


@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize(("node_id", "kind"), [(node_id, kind) for node_id, kinds in SENT.items() for kind in kinds])
def test_crash_just_before_or_after_sending_any_message_violates_no_invariant(
    node_id: int, kind: type[msg.Message], side: str
) -> None:
    result = run_send_crash(node_id, side, kind)
    assert not result.invariant, result.text


@pytest.mark.parametrize(
    ("bug", "node_id", "side", "kind", "invariant"),
    [
        ("dispatches_before_the_commit", FIRST, "after", msg.Run, "3"),
        ("standby_acknowledges_before_its_commit", SECOND, "after", msg.Replicated, "8"),
        ("forgets_the_worker_outbox", DRAINED, "before", msg.Finished, "6"),
        ("forgets_the_worker_outbox", DRAINED, "after", msg.Finished, "6"),
    ],
)
def test_crashing_before_or_after_sending_a_message_detects_durability_mutants(
    bug: str, node_id: int, side: str, kind: type[msg.Message], invariant: str
) -> None:
    with mutated(bug):
        assert run_send_crash(node_id, side, kind).invariant == invariant


def test_crash_on_send_scenario_covers_every_core_message_type() -> None:
    transport_messages = {
        msg.Hello, msg.Ping, msg.Pong, msg.Goodbye, msg.Schedulers, msg.Usage, msg.Problems,
        msg.Request, msg.RequestPart, msg.Response, msg.ResponsePart, msg.Taken, msg.Abandon,
    }  # fmt: skip
    assert {kind for kinds in SENT.values() for kind in kinds} == set(msg.MAY_SEND) - transport_messages
