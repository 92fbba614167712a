"""Client-side decoding of call outcomes."""

from __future__ import annotations

import pickle
import sys
from concurrent.futures.process import BrokenProcessPool

import pytest

from taskd.client.errors import TaskFailed
from taskd.client.futures.outcomes import Outcomes, WorkerCrashed, error_of_task
from taskd.client.responses import Result
from taskd.schema.tasks import ErrorView


def ended(*endings: object) -> Outcomes:
    """Build the outcomes of calls that emitted no warnings."""
    return Outcomes("0" * 36, 0.5, [(ending, []) for ending in endings])


def test_an_error_is_the_same_exception_with_the_traceback_of_the_worker():
    failure = (pickle.dumps(KeyError("x")), "KeyError", "'x'", "Traceback: line 7")
    with pytest.raises(KeyError) as caught:
        ended(failure).pop()
    assert "line 7" in str(caught.value.__cause__)


def test_a_traceback_gets_the_lines_that_the_worker_did_not_have(tmp_path):
    (script := tmp_path / "script.py").write_text("def f():\n    return 1 / 0\n")
    frame = f'  File "{script}", line 2, in f\n'
    rest = f'{frame}    as_on_the_worker()\n  File "<stdin>", line 1, in g\nOdd\n'
    with pytest.raises(TaskFailed) as caught:
        ended((b"", "Odd", "", frame + rest)).pop()
    assert f"{frame}    return 1 / 0\n{rest}" in str(caught.value.__cause__)


def test_an_error_that_cannot_be_pickled_is_described():
    with pytest.raises(TaskFailed, match="Odd: no luck") as caught:
        ended((b"", "Odd", "no luck", "Traceback: line 7")).pop()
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
        raise error_of_task(Result(id="0" * 36, state=state, error=ErrorView(kind, "why")))


def test_a_result_that_cannot_be_read_here_breaks_nothing_else():
    class Exits:
        def __reduce__(self):
            return sys.exit, ()

    outcomes = ended(pickle.dumps(Exits()), pickle.dumps(2))
    with pytest.raises(BrokenProcessPool, match="cannot be read here"):
        outcomes.pop()
    assert outcomes.pop() == 2


def test_a_warning_whose_class_is_missing_here_arrives_as_text():
    with pytest.warns(UserWarning, match="Odd: careful"):
        Outcomes("", 0.5, [(pickle.dumps(1), [(b"", "Odd: careful", "library.py", 7, "library")])]).pop()
