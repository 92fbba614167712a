"""Calls as bytes, and results of calls."""

from __future__ import annotations

import base64
import pickle
from concurrent.futures.process import BrokenProcessPool

import cloudpickle
import pytest

from taskd.client.answers import Fault, Result
from taskd.client.errors import TaskFailed
from taskd.futures.parcels import WorkerCrashed, dumps, pack, unpack


def ended(*calls: object, **fields: object) -> Result:
    """The result of a task with these outcomes of its calls."""
    text = base64.b64encode(pickle.dumps(list(calls))).decode()
    return Result(id="0" * 36, state="succeeded", result={"took": 0.5, "calls": text}, **fields)


def never(data: object) -> object:
    raise AssertionError("nothing is stored or fetched")


def test_a_small_value_is_text_and_a_large_one_a_file():
    assert pickle.loads(base64.b64decode(pack(dumps([1, 2]), 1000, never))) == [1, 2]
    stored = []
    assert pack(dumps(bytes(2000)), 1000, lambda data: stored.append(data) or "1f") == "1f"
    assert pickle.loads(stored[0]) == bytes(2000)


def test_a_function_keeps_the_name_of_its_file_for_tracebacks():
    function = pickle.loads(dumps(lambda: 1))
    assert function.__code__.co_filename == __file__


def test_values_arrive_one_by_one():
    outcomes = unpack(ended((True, 1), (True, 2)), never)
    assert (outcomes.took_s, outcomes.pop(), outcomes.pop()) == (0.5, 1, 2)


def test_an_error_is_the_same_exception_with_the_traceback_of_the_worker():
    failure = (pickle.dumps(KeyError("x")), "KeyError", "'x'", "Traceback: line 7")
    with pytest.raises(KeyError) as caught:
        unpack(ended((False, failure)), never).pop()
    assert "line 7" in str(caught.value.__cause__)


def test_a_traceback_gets_the_lines_that_the_worker_did_not_have(tmp_path):
    (script := tmp_path / "script.py").write_text("def f():\n    return 1 / 0\n")
    frame = f'  File "{script}", line 2, in f\n'
    rest = f'{frame}    as_on_the_worker()\n  File "<stdin>", line 1, in g\nOdd\n'
    with pytest.raises(TaskFailed) as caught:
        unpack(ended((False, (b"", "Odd", "", frame + rest))), never).pop()
    assert f"{frame}    return 1 / 0\n{rest}" in str(caught.value.__cause__)


def test_an_error_that_cannot_be_pickled_is_described():
    with pytest.raises(TaskFailed, match="Odd: no luck") as caught:
        unpack(ended((False, (b"", "Odd", "no luck", "Traceback: line 7"))), never).pop()
    assert caught.value.error_type == "Odd"


@pytest.mark.parametrize(
    ("state", "kind", "error"),
    [
        ("failed", "ProcessEnded", WorkerCrashed),
        ("failed", "InitializerFailed", BrokenProcessPool),
        ("failed", "ModuleNotFoundError", TaskFailed),
        ("timed_out", "", TimeoutError),
    ],
)
def test_a_task_without_outcomes_raises_what_the_standard_pool_does(state, kind, error):
    with pytest.raises(error, match="0000"):
        unpack(Result(id="0" * 36, state=state, error=Fault(kind, "why")), never)


def test_a_result_that_cannot_be_read_here_breaks_nothing_else():
    class Exits:
        def __reduce__(self):
            return exit, ()

    text = base64.b64encode(cloudpickle.dumps([(True, Exits())])).decode()
    with pytest.raises(BrokenProcessPool, match="cannot be read here"):
        unpack(Result(id="0" * 36, state="succeeded", result={"took": 0.0, "calls": text}), never)
