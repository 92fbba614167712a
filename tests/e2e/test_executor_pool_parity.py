"""Programs give the same results on an Executor as on ProcessPoolExecutor with the spawn start method.

For a longer search: TASKD_TESTS_EXAMPLES=300 make test-slow ARGS="-k generated_programs"
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.support.cluster import Cluster
from tests.support.gate import NOT_APPLICABLE

CASES = Path(__file__).with_name("programs") / "pool_cases.py"
EXAMPLES = int(os.environ.get("TASKD_TESTS_EXAMPLES", "6"))
LAZY_PROGRAM = """
import json, sys, taskd
lazy import units
lazy from math import floor

MISSING = sentinel("MISSING")

def scale(value=MISSING):
    return value if value is MISSING else floor(value) * units.FACTOR

with taskd.Executor(python=sys.executable) as pool:
    results = [pool.submit(scale, *arguments).result() for arguments in ([], [MISSING], [2.5])]
print(json.dumps([results[0] is MISSING, results[1] is MISSING, results[2]]))
"""
START_METHOD_PROGRAM = """
import json, multiprocessing, sys, taskd

def choose(method):
    multiprocessing.set_start_method(method)
    with multiprocessing.Pool(1) as inner:
        return multiprocessing.get_start_method(), inner.apply(abs, [-3])

with taskd.Executor(python=sys.executable) as pool:
    print(json.dumps(pool.submit(choose, "spawn").result()))
"""


def run(cluster: Cluster, *arguments: object) -> Any:
    """Run a Python program and return the JSON that it prints."""
    environment = {**os.environ, "TASKD_SOCKET": str(cluster.head.socket)}
    command = [sys.executable, *map(str, arguments)]
    process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert (process.returncode, process.stderr) == (0, ""), process.stderr
    return json.loads(process.stdout)


@pytest.fixture(scope="module")
def results(shared: Cluster) -> dict[str, dict[str, Any]]:
    return {pool: run(shared, CASES, pool) for pool in ("standard", "taskd")}


@pytest.mark.parametrize("case", re.findall(r"@case\ndef (\w+)", CASES.read_text()))
def test_executor_gives_same_result_as_process_pool_executor(results, case):
    assert results["taskd"][case] == results["standard"][case]
    assert not str(results["standard"][case][0]).endswith("Error"), "the case itself must work"


@pytest.mark.skipif(sys.version_info < (3, 15), reason=NOT_APPLICABLE + "`make test-pythons` runs this on Python 3.15")
def test_main_program_can_use_lazy_imports_and_sentinels(shared: Cluster, tmp_path: Path):
    (tmp_path / "units.py").write_text("FACTOR = 3")
    (tmp_path / "main.py").write_text(LAZY_PROGRAM)
    assert run(shared, tmp_path / "main.py") == [True, True, 6]


def test_call_can_choose_its_start_method(shared: Cluster, tmp_path: Path):
    (tmp_path / "main.py").write_text(START_METHOD_PROGRAM)
    assert run(shared, tmp_path / "main.py") == ["spawn", 3]


def test_calls_see_globals_and_functions_redefined_between_submissions(shared: Cluster):
    assert run(shared, CASES.with_name("notebook_cases.py"))


# -- Generated programs ------------------------------------------------------------------------------------------------

HEAD = """
import dataclasses, functools, json, multiprocessing, random
from concurrent.futures import ProcessPoolExecutor
from random import gauss, randrange
from taskd import Executor

SCALE = 3
buffer = []

class Odd(Exception):
    pass

@dataclasses.dataclass
class Box:
    content: list
    def size(self):
        return len(self.content) * SCALE

def make_adder(amount):
    return lambda number: number + amount

add_five = make_adder(5)

@functools.cache
def cube(number):
    return number**3
"""
# Each changes `number`, `held` or `item`. A call's result never depends on earlier calls in the same process.
STATEMENTS = [
    "held.append(number)",
    "held.reverse()",
    "item.append(len(held))",
    "item.clear()",
    "number += len(item) + len(held)",
    "number = add_five(number) * SCALE",
    "number = cube(number % 7)",
    "number += Box(item).size()",
    "random.seed(number); number = randrange(100) + int(gauss(0, 9))",
    "held.append(Box([number]))",
    "buffer[:] = [number, *item]; item = buffer",
    "if number % 23 == 22: raise Odd(number, held)",
    "number = 100 // (number % 31 - 30)",
]
RETURNS = ["number", "held", "item", "Box(item)", "(number, held, item)", "Odd(item)"]
SHAPES = [
    "def {name}(held, item, number):\n{body}\n{name}_call = functools.partial({name}, {held})",
    "def {name}(item, number, *, held):\n{body}\n{name}_call = functools.partial({name}, held={held})",
    "class {name}(Box):\n  def run(self, item, number):\n    held = self.content\n{body}\n"
    "{name}_call = {name}({held}).run",
]
ITEMS = ["[[1, 2]] * {count}", "[[number] for number in range({count})]", "[[Box([])]] * {count}"]
TAIL = """
def outcomes(values):
    seen = []
    try:
        seen.extend(values)
    except Exception as error:
        seen.append(error)
    return repr(seen)

def mapped(pool, chunksize):
    return [outcomes(pool.map(call, items, range(999), chunksize=chunksize)) for call, items in JOBS]

def submitted(pool):
    calls = [pool.submit(call, item, number) for call, items in JOBS for number, item in enumerate(items)]
    return repr([call.exception() or call.result() for call in calls])

if __name__ == "__main__":
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        expected = [mapped(pool, 1)] * len(SIZES) + [submitted(pool)]
    with Executor(2) as pool:
        print(json.dumps([[mapped(pool, size) for size in SIZES] + [submitted(pool)], expected]))
"""


@st.composite
def programs(draw: st.DrawFn) -> str:
    parts = [HEAD]
    jobs = []
    for name in ("first", "second", "third"):
        lines = draw(st.lists(st.sampled_from(STATEMENTS), min_size=2, max_size=6))
        lines.append(f"return {draw(st.sampled_from(RETURNS))}")
        body = "\n".join(f"    {line}" for line in lines)
        held = draw(st.lists(st.integers(0, 9), max_size=3))
        parts.append(draw(st.sampled_from(SHAPES)).format(name=name, body=body, held=held))
        items = draw(st.sampled_from(ITEMS)).format(count=draw(st.integers(2, 40)))
        jobs.append(f"({name}_call, {items})")
    parts.append(f"JOBS = [{', '.join(jobs)}]\nSIZES = [None, 1, {draw(st.integers(2, 39))}, 40]")
    return "\n".join([*parts, TAIL])


@settings(max_examples=EXAMPLES, suppress_health_check=[HealthCheck.too_slow])
@given(programs())
def test_generated_programs_match_standard_pool_for_any_chunksize(
    shared: Cluster, tmp_path_factory: pytest.TempPathFactory, program: str
):
    script = tmp_path_factory.mktemp("generated") / "program.py"  # `spawn` imports the main program from its file.
    script.write_text(program)
    found, expected = run(shared, script)
    assert found == expected
