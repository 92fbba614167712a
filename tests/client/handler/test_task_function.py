"""`function.submit`, `@task` options, and the task recorder for application tests."""

import pickle
import subprocess
import sys
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from taskd import Retry, around_calls, current, task
from taskd.client import ApiError
from taskd.client.handler import HandlerError
from taskd.testing import recorded_tasks
from taskd.util.formats.values import format_rate, parse_rate_per_s


@task("bill", retry_on=ConnectionError, backoff="10m", queue="mail")
def bill(order: int, day: date, copies: int = 1, *, after: str = "") -> list[Any]:
    if copies > 1:
        remind.submit(order)
    return [order, day.year, after]


@task("remind")
async def remind(order: int) -> str:
    if order < 0:
        raise ValueError("no such order")
    return current().task_id


def test_submit_sends_arguments_as_params_with_options_from_task_decorator() -> None:
    with recorded_tasks() as tasks:
        bill.with_options(delay=60, retries=9).submit(7, date(2027, 1, 2), after="lunch")
    (recorded,) = tasks.submitted
    assert (recorded.type, recorded.params) == ("bill", {"order": 7, "day": "2027-01-02", "after": "lunch"})
    backoff = {"initial": 600, "factor": 2, "max": 600, "jitter": 0.1}
    assert recorded.options == {"retries": 9, "queue": "mail", "backoff": backoff, "delay": 60}


async def test_recorded_tasks_helper_runs_submitted_tasks_and_their_subtasks() -> None:
    with recorded_tasks() as tasks:
        handle = await bill.asubmit(7, date(2027, 1, 2), 2)
        assert tasks.run() == [[7, 2027, ""], tasks.submitted[1].id]
        assert await handle.result() == [7, 2027, ""]
        remind.submit(-1)
        with pytest.raises(ValueError, match="no such order"):
            tasks.run()


def test_recorded_tasks_helper_rejects_invalid_arguments_and_options() -> None:
    untyped: Any = remind
    with recorded_tasks():
        with pytest.raises(TypeError, match="remind: too many positional arguments"):
            untyped.submit(1, 2)
        with pytest.raises(TypeError, match="no such option: countdown"):
            untyped.with_options(countdown=1).submit(1)
        with pytest.raises(ApiError, match="order"):
            untyped.submit("seven")


def test_task_decorated_function_is_callable_and_picklable() -> None:
    assert pickle.loads(pickle.dumps(bill))(1, date(2027, 1, 2)) == [1, 2027, ""]


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"max_retries": 3}, "The options are retries, retry_on"),
        ({"retry_on": "OSError"}, "exception classes"),
        ({"backoff": {"first": 1}}, "a backoff must be"),
        ({"backoff": {"initial": "1h", "max": "5m"}}, "at least its `initial`"),
        ({"concurrency": 10}, "only for `async def`"),
        ({"queue": ""}, "not a valid queue name"),
    ],
)
def test_task_decorator_rejects_invalid_options_with_explanation(options: Any, advice: str) -> None:
    with pytest.raises(HandlerError, match=advice):
        task("wrong", **options)(lambda: None)


def test_non_generator_around_calls_hook_and_negative_retry_delay_are_rejected() -> None:
    with pytest.raises(HandlerError, match="one `yield`"):
        around_calls(lambda call: iter([None]))
    with pytest.raises(ValueError, match="duration"):
        Retry(after=-1)


@pytest.mark.parametrize("text", ["10/s", "10/m", "7/h", "1/d"])
def test_rate_format_round_trips(text: str) -> None:
    assert format_rate(parse_rate_per_s(text)) == text


@pytest.mark.slow
def test_mypy_checks_submit_arguments(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(
        "from taskd import task\n"
        "@task(retries=1)\n"
        "def mail(order: int) -> str: return ''\n"
        "text: str = mail(1) + mail.submit(1).id\n"
        "mail.submit('one')\n"
        "mail.with_options(delay=5).submit()\n"
        "mail.with_options(countdown=5)\n"
    )
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", str(tmp_path / "app.py")]
    output = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False).stdout
    assert {line.split(":")[1] for line in output.splitlines() if ": error:" in line} == {"5", "6", "7"}, output
