"""Client-side decoding of call outcomes."""

import pickle
import sys
from concurrent.futures.process import BrokenProcessPool

import pytest

from taskd.client.errors import TaskFailed
from taskd.client.futures.outcomes import Outcomes, WorkerCrashed, make_task_error
from taskd.client.responses import Result
from taskd.schema.tasks import ErrorView


def make_outcomes(*results: object) -> Outcomes:
    """Build the outcomes of calls that emitted no warnings."""
    return Outcomes("0" * 36, 0.5, [(result, []) for result in results])


def test_exception_is_reraised_with_remote_traceback():
    failure = (pickle.dumps(KeyError("x")), "KeyError", "'x'", "Traceback: line 7")
    with pytest.raises(KeyError) as caught:
        make_outcomes(failure).pop()
    assert "line 7" in str(caught.value.__cause__)


def test_remote_traceback_gets_missing_source_lines(tmp_path):
    (script := tmp_path / "script.py").write_text("def f():\n    return 1 / 0\n")
    frame = f'  File "{script}", line 2, in f\n'
    rest = f'{frame}    as_on_the_worker()\n  File "<stdin>", line 1, in g\nOdd\n'
    with pytest.raises(TaskFailed) as caught:
        make_outcomes((b"", "Odd", "", frame + rest)).pop()
    assert f"{frame}    return 1 / 0\n{rest}" in str(caught.value.__cause__)


def test_unpicklable_exception_raises_task_failed():
    with pytest.raises(TaskFailed, match="Odd: no luck") as caught:
        make_outcomes((b"", "Odd", "no luck", "Traceback: line 7")).pop()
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
def test_task_failure_maps_to_standard_pool_exception(state, kind, error):
    with pytest.raises(error, match="0000"):
        raise make_task_error(Result(id="0" * 36, state=state, error=ErrorView(kind, "why")))


def test_result_that_fails_to_unpickle_does_not_affect_other_calls_in_batch():
    class Exits:
        def __reduce__(self):
            return sys.exit, ()

    outcomes = make_outcomes(pickle.dumps(Exits()), pickle.dumps(2))
    with pytest.raises(BrokenProcessPool, match="cannot be read here"):
        outcomes.pop()
    assert outcomes.pop() == 2


def test_warning_with_unknown_class_becomes_user_warning():
    with pytest.warns(UserWarning, match="Odd: careful"):
        Outcomes("", 0.5, [(pickle.dumps(1), [(b"", "Odd: careful", "library.py", 7, "library")])]).pop()
