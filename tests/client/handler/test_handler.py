"""Handler declaration: type hints and defaults, validation, and modules that fail to load."""

import contextlib
import dataclasses
import functools
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pytest

from taskd.client.handler import Current, HandlerError, TaskHandler, current, task
from taskd.client.handler import declaration as handler_module
from taskd.client.handler.declaration import Handler, load
from taskd.client.handler.hints import InvalidParams
from taskd.testing import TaskInTest, as_task, recorded_tasks


@pytest.fixture(autouse=True)
def registry(monkeypatch: pytest.MonkeyPatch) -> dict[str, Handler]:
    """Isolate the test from handlers and TaskHandler subclasses defined by other tests."""
    fresh: dict[str, Handler] = {}
    monkeypatch.setattr(handler_module, "_registry", fresh)
    known = set(handler_module._subclasses(TaskHandler))
    real = handler_module._subclasses
    monkeypatch.setattr(handler_module, "_subclasses", lambda kind: [it for it in real(kind) if it not in known])
    return fresh


def make_handler(function: Callable[..., Any], takes_params: bool = False) -> Handler:
    return Handler("it", function, takes_params=takes_params)


def call_handler(handler: Handler, params: Any) -> Any:
    arguments, keywords = handler.parameters.bind(json.dumps(params).encode())
    return handler.function(*arguments, **keywords)


def validation_error(handler: Handler, params: Any) -> str:
    with pytest.raises(InvalidParams) as caught:
        handler.parameters.bind(json.dumps(params).encode())
    return str(caught.value)


# -- Outside of a worker -----------------------------------------------------------------------------------------------


def test_as_task_context_manager_sets_current_task_and_restores_it(registry: dict[str, Handler]) -> None:
    with as_task(attempt=2, secrets={"TOKEN": "x"}) as outer:
        assert (current(), current().attempt, current().secret("TOKEN")) == (outer, 2, "x")
        with contextlib.suppress(ZeroDivisionError), as_task(task_id="inner"):
            assert (current().task_id, current().attempt) == ("inner", 1)
            with pytest.raises(LookupError, match="the task has no secret 'TOKEN'"):
                current().secret("TOKEN")
            raise ZeroDivisionError
        assert (current(), current().secret("TOKEN")) == (outer, "x")
    with pytest.raises(LookupError, match="use taskd"):
        current()
    with pytest.raises(LookupError, match="the task has no secret 'TOKEN'"):
        outer.secret("TOKEN")


def test_as_task_context_manager_provides_array_index_item_and_dependency_results() -> None:
    with as_task():
        assert (current().index, current().item, list(current().inputs())) == (None, "", [])
    with as_task(index=3, item="3", inputs=[{"index": 1, "result": 5}, {"state": "failed", "exit_code": 7}]):
        one, other = current().inputs()
        assert (current().index, current().item) == (3, "3")
    assert (one.index, one.state, one.result) == (1, "succeeded", 5)
    assert (other.index, other.state, other.exit_code, other.result) == (None, "failed", 7, None)


def test_as_task_context_manager_records_reported_progress() -> None:
    with as_task() as task:
        current().progress(0.5, "epoch 1")
        current().progress(None)
    assert task.reported == [(0.5, "epoch 1"), (None, "")]


def test_nan_progress_and_infinite_dependency_result_are_rejected() -> None:
    for attempt in (Current("id", 1, "1.1.1"), TaskInTest("id", 1, "1.1.1")):
        with pytest.raises(ValueError, match="not nan; use None"):
            attempt.progress(float("nan"))
    with pytest.raises(ValueError, match=r"inputs\[0\].result is inf"), as_task(inputs=[{"result": float("inf")}]):
        pass


# -- Functions ---------------------------------------------------------------------------------------------------------


def resize(path: str, width: int = 640, *, modes: tuple[str, ...] = ()) -> Any:
    """Make it smaller.

    And more.
    """
    return path, width, modes


def test_params_schema_is_derived_from_type_hints_and_defaults() -> None:
    handler = make_handler(resize)
    assert call_handler(handler, {"path": "a"}) == ("a", 640, ())
    assert call_handler(handler, {"path": "a", "width": 3, "modes": ["x"]}) == ("a", 3, ("x",))
    assert "path" in validation_error(handler, {})
    assert "width" in validation_error(handler, {"path": "a", "width": "wide"})
    assert "depth" in validation_error(handler, {"path": "a", "depth": 3})
    assert "object" in validation_error(handler, [1])
    schema = json.loads(handler.parameters.schema)["$defs"]["Params"]
    assert (schema["required"], set(schema["properties"])) == (["path"], {"path", "width", "modes"})
    assert handler.summary == "Make it smaller."
    assert (handler.is_async, handler.retries, handler.timeout_s) == (False, 0, 0.0)


def test_missing_params_are_treated_as_empty_object() -> None:
    handler = make_handler(lambda: "called")
    assert handler.function(*handler.parameters.bind(b"")[0]) == "called"
    assert "surplus" in validation_error(handler, {"surplus": 1})


def test_parameter_default_is_passed_to_handler_without_copying() -> None:
    shared: list[int] = []

    def gather(number: int, into: list[int] = shared) -> list[int]:
        into.append(number)
        return into

    assert call_handler(make_handler(gather), {"number": 1}) is shared


def test_undeclared_params_are_passed_as_kwargs() -> None:
    def free(known: int, **rest: Any) -> Any:
        return known, rest

    handler = make_handler(free)
    assert call_handler(handler, {"known": 1, "other": [2]}) == (1, {"other": [2]})
    assert call_handler(handler, {"known": 1}) == (1, {})
    assert "known" in validation_error(handler, {"other": 1})


def test_positional_only_parameters_are_rejected() -> None:
    with pytest.raises(HandlerError, match="'first' cannot be positional only"):
        make_handler(lambda first, /: first)
    with pytest.raises(HandlerError, match="'rest'"):
        make_handler(lambda *rest: rest)


class Size(msgspec.Struct):
    width: Annotated[int, msgspec.Meta(ge=1)]


@dataclasses.dataclass
class Picture:
    path: str
    sizes: list[Size]


def test_nested_types_are_decoded_from_json() -> None:
    def work(picture: Picture, mode: Literal["fast", "good"] = "fast") -> Any:
        return picture, mode

    handler = make_handler(work)
    picture, mode = call_handler(handler, {"picture": {"path": "a", "sizes": [{"width": 2}]}})
    assert (picture, mode) == (Picture("a", [Size(2)]), "fast")
    assert "params.picture.sizes[0].width" in validation_error(
        handler, {"picture": {"path": "a", "sizes": [{"width": 0}]}}
    )
    assert "mode" in validation_error(handler, {"picture": {"path": "a", "sizes": []}, "mode": "slow"})


def test_params_with_oversized_schema_are_validated_only_by_worker() -> None:
    kind = Literal[tuple(f"a rather long word number {number}" for number in range(3000))]  # type: ignore[valid-type]

    def choose(word: str) -> str:
        return word

    choose.__annotations__["word"] = kind
    handler = make_handler(choose)
    assert handler.parameters.schema == b"{}"
    assert "word" in validation_error(handler, {"word": "short"})


# -- The decorator -----------------------------------------------------------------------------------------------------


def test_decorator_registers_function_and_keeps_it_callable(registry: dict[str, Handler]) -> None:
    @task("sum", retries=3, timeout="1m30s")
    def add(left: int, right: int) -> int:
        return left + right

    @task
    def bare() -> None: ...

    @task()
    async def named_by_itself() -> None: ...

    assert add(1, 2) == 3
    assert add.task_type == "sum"  # type: ignore[attr-defined]
    assert set(registry) == {"sum", f"{__name__}.bare", f"{__name__}.named_by_itself"}
    assert (registry["sum"].retries, registry["sum"].timeout_s) == (3, 90.0)
    assert registry[f"{__name__}.named_by_itself"].is_async


@pytest.mark.parametrize(
    "options",
    [{"retries": -1}, {"retries": 10_001}, {"retries": 1.5}, {"retries": "3"}, {"timeout": -1}, {"timeout": "soon"},
     {"timeout": float("nan")}, {"timeout": float("inf")}, {"timeout": None}],
    ids=str,
)  # fmt: skip
def test_task_decorator_rejects_invalid_retries_and_timeout(options: dict[str, Any]) -> None:
    with pytest.raises(HandlerError, match="it: "):
        task("it", **options)(lambda: None)


@pytest.mark.parametrize("name", ["command", "http", "x" * 256, "a\x1b"])
def test_reserved_and_invalid_task_type_names_are_rejected(name: str) -> None:
    with pytest.raises(HandlerError, match="is not a valid handler type"):
        task(name)(lambda: None)


def test_duplicate_task_type_is_rejected_and_first_handler_kept(registry: dict[str, Handler]) -> None:
    task("same")(resize)
    with pytest.raises(HandlerError, match="two handlers are of type 'same'"):
        task("same")(lambda: None)
    task("same")(resize)  # Registering the same function again is allowed: its module may be imported under two names.
    assert registry["same"].function is resize


def test_duplicate_task_type_across_modules_is_reported(tmp_path: Path) -> None:
    for name in ("one_of_two", "two_of_two"):
        (tmp_path / f"{name}.py").write_text("from taskd import task\n@task('same')\ndef run(): ...\n")
    _, problems = load_from(tmp_path, "one_of_two", "two_of_two")
    (problem,) = problems
    assert str(problem).startswith(
        "module two_of_two: HandlerError: two handlers are of type 'same', in one_of_two and two"
    )


def test_getting_current_task_outside_task_raises_lookup_error() -> None:
    with pytest.raises(LookupError):
        current()


# -- Classes and modules -----------------------------------------------------------------------------------------------


class Params(TypedDict):
    number: int


def test_task_handler_subclasses_are_loaded() -> None:
    class Base(TaskHandler):
        def execute(self, params: Params) -> Any:
            """Double it."""
            return params["number"] * 2

    class Double(Base):
        type = "double"
        retries = 2
        timeout = "5m"

    class Loose(TaskHandler):
        type = "loose"

        async def execute(self, params):  # type: ignore[no-untyped-def]
            return params

    handlers, problems = load([])
    assert problems == []
    assert set(handlers) == {"double", "loose"}
    assert call_handler(handlers["double"], {"number": 4}) == 8
    assert (handlers["double"].retries, handlers["double"].timeout_s) == (2, 300.0)
    assert "number" in validation_error(handlers["double"], {"number": "four"})
    assert handlers["loose"].parameters.schema == b"{}"
    assert handlers["loose"].parameters.bind(b"[1]") == (([1],), {})
    assert handlers["loose"].is_async
    assert "Loose" in TaskHandler.__subclasses__()[-1].__qualname__


def test_handler_class_with_failing_constructor_does_not_stop_others_from_loading() -> None:
    class Bad(TaskHandler):
        type = "bad"

        def __init__(self) -> None:
            raise OSError("no such device")

    class Good(TaskHandler):
        type = "good"

    handlers, problems = load([])
    assert set(handlers) == {"good"}
    (problem,) = problems
    assert str(problem).endswith("Bad: OSError: no such device")
    assert Bad.type != Good.type


def load_from(directory: Path, *modules: str) -> tuple[dict[str, Handler], list[str]]:
    sys.path.insert(0, str(directory))
    try:
        return load(modules)
    finally:
        sys.path.remove(str(directory))
        for name in modules:
            sys.modules.pop(name, None)


def test_partially_imported_module_registers_no_handlers(tmp_path: Path) -> None:
    (tmp_path / "half.py").write_text(
        "from taskd import TaskHandler, task\n"
        "@task('half')\ndef half(): return LATER\n"
        "class Half(TaskHandler):\n    type = 'half_class'\n"
        "raise ImportError('no driver')\nLATER = 1\n"
    )
    (tmp_path / "whole.py").write_text("from taskd import task\n@task\ndef whole(): ...\n")
    handlers, problems = load_from(tmp_path, "half", "no_such_module", "whole")
    assert set(handlers) == {"whole.whole"}
    assert [str(problem).partition(". Handlers import from")[0] for problem in problems] == [
        "module half: ImportError: no driver",
        "module no_such_module: ModuleNotFoundError: No module named 'no_such_module'",
    ]


def test_params_of_wrapped_function_are_validated_against_its_type_hints() -> None:
    @functools.wraps(resize)
    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        return resize(*arguments, **keywords)

    assert "width" in validation_error(make_handler(wrapper), {"path": "a", "width": "wide"})


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"], ids=["deferred", "strings"])
def test_handler_with_unresolvable_type_hint_does_not_stop_others_from_loading(tmp_path: Path, header: str) -> None:
    (tmp_path / "hinted.py").write_text(
        f"{header}\n"
        "import dataclasses, typing\n"
        "from taskd import task\n"
        "if typing.TYPE_CHECKING:\n    from decimal import Decimal\n"
        "@task\ndef twice(amount: Decimal): return amount * 2\n"
        "@task\ndef size(job: DefinedLater) -> Decimal: return job.size\n"
        "@dataclasses.dataclass\nclass DefinedLater:\n    size: int\n"
    )
    handlers, problems = load_from(tmp_path, "hinted")
    assert set(handlers) == {"hinted.size"}
    assert call_handler(handlers["hinted.size"], {"job": {"size": 3}}) == 3
    with recorded_tasks() as tasks:
        handlers["hinted.size"].function.submit({"size": 3})
    assert tasks.run() == [3]
    assert list(map(str, problems)) == [
        "handler hinted.twice: UnusableHint: `amount: Decimal` cannot be used: name 'Decimal' is not defined. "
        "Import or define it at the top of the module, not under `if TYPE_CHECKING:`"
    ]


def test_params_type_can_be_nested_in_handler_class() -> None:
    class Nested(TaskHandler):
        type = "nested"

        @dataclasses.dataclass
        class Job:
            path: Path

        def execute(self, params: Job) -> Any:
            return params.path

    handlers, _ = load([])
    assert call_handler(handlers[Nested.type], {"path": "a"}) == Path("a")


def test_handlers_defined_in_loop_under_same_name_are_not_loaded() -> None:
    for factor in (2, 3):

        @task
        def scale(number: int, factor: int = factor) -> int:
            return number * factor

    handlers, problems = load([])
    assert (handlers, "several handlers with the same name" in str(problems[0])) == ({}, True)
