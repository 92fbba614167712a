"""Parameters and results either round-trip unchanged (results in their JSON form) or are rejected."""

import collections
import dataclasses
import enum
import json
import math
import os
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict, Unpack

import attrs
import numpy as np
import pydantic
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from taskd.client import submission
from taskd.client.handler.hints import InvalidParams, Parameters, UnusableHint
from taskd.client.responses import decode_result
from taskd.util.formats.json_form import to_json
from taskd.util.formats.param_schema import ParamsValidator
from taskd.worker.runner.handlers.outcomes import describe_failure


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Speed(enum.Enum):
    HALF = 0.5
    FULL = 1.0


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Grant:
    access: Access


class Name(str):
    __slots__ = ()


class Count(int):
    pass


class Meters(float):
    pass


@dataclasses.dataclass
class Job:
    path: Path
    weight: float = 1.0
    parts: list[Job] = dataclasses.field(default_factory=list)


class Size(TypedDict, total=False):
    width: int


class Pair(NamedTuple):
    left: Decimal
    right: Path | None


class Order(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True, validate_by_name=True)

    amount: Decimal
    due: date | None = None
    ratio: float = pydantic.Field(default=0.0, validation_alias="theRatio")
    note: Any = None


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@dataclasses.dataclass
class Delivery:
    order: Order
    label: bytes


class Options(TypedDict):
    source: str | Path
    amount: NotRequired[Decimal]
    order: NotRequired[Order]


class UrgentOrder(Order):
    reason: str


class Labels(pydantic.BaseModel, extra="allow"):
    pass


class Parcel(pydantic.BaseModel):
    labels: Labels


class Lenient(pydantic.BaseModel, extra="ignore"):
    pass


class Square(pydantic.BaseModel, extra="forbid"):
    side: int

    @pydantic.computed_field
    def area(self) -> int:
        return self.side**2


class Document(pydantic.BaseModel):
    pages: pydantic.Json[list[int]]


@attrs.define
class Box:
    width: pydantic.PositiveInt


@dataclasses.dataclass
class Page:
    number: int = pydantic.Field(default=1, gt=0)


def parameters_with(hint: Any) -> Parameters:
    def handler(value):  # type: ignore[no-untyped-def]
        return value

    handler.__annotations__["value"] = hint
    return Parameters(handler, takes_params=False)


def round_trip_param(hint: Any, value: Any) -> Any:
    """Pass `value` through the client's encoder, the leader's validation and the worker's decoder, and return it."""
    _, task = submission.encode_task(b'{"type":"it"', {"value": value})
    params = task.partition(b',"params":')[2][:-1]
    parameters = parameters_with(hint)
    schema_error = ParamsValidator(parameters.schema).check(params)
    argument = parameters.bind(params)[1]["value"]
    assert schema_error is None, "the leader is stricter than the worker"
    return argument


def round_trip_result(value: Any) -> Any:
    """Return what the client receives when a handler returns `value`."""
    return decode_result(b'{"id":"","state":"","result":%b}' % to_json(value, "result", is_result=True)).result


def strict_key(value: Any) -> Any:
    """Return a type-strict comparison key. Unlike `==`, it distinguishes 1 from 1.0 and 0.0 from -0.0."""
    if isinstance(value, dict):
        return type(value), [(strict_key(key), strict_key(item)) for key, item in value.items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, value))
    if isinstance(value, list | tuple):
        return type(value), [strict_key(item) for item in value]
    if dataclasses.is_dataclass(value) or isinstance(value, pydantic.BaseModel):
        return type(value), strict_key(vars(value))
    if isinstance(value, datetime | time):
        return type(value), value.isoformat()
    return type(value), repr(value)


def is_unrepresentable(value: Any) -> bool:
    """Whether `value` contains NaN, infinity or a lone surrogate."""
    if isinstance(value, float):
        return not math.isfinite(value)
    if isinstance(value, str | Path):
        return any("\ud800" <= character <= "\udfff" for character in str(value))
    if isinstance(value, dict):
        return any(map(is_unrepresentable, value.items()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(is_unrepresentable, value))
    if dataclasses.is_dataclass(value) or isinstance(value, pydantic.BaseModel):
        return is_unrepresentable(vars(value))
    return False


# -- Generated values --------------------------------------------------------------------------------------------------

TEXTS = st.text(max_size=5) | st.sampled_from(["null", "1", 'a1":', "\udcff", "\0"])
INTEGERS = st.integers() | st.integers(-(10**40), 10**40)
PATHS = TEXTS.map(Path)
ZONES = st.none() | st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
JSON_VALUES = st.recursive(
    st.none() | st.booleans() | INTEGERS | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=6,
)
JOBS = st.builds(Job, PATHS, st.floats(), st.lists(st.builds(Job, PATHS, st.floats()), max_size=2))
ORDERS = st.builds(
    Order,
    amount=st.decimals(allow_nan=False, allow_infinity=False),
    due=st.none() | st.dates(),
    ratio=st.floats(),
    note=st.floats() | st.lists(st.floats(), max_size=2),
)
KEYS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (str, TEXTS),
    (int, INTEGERS),
    (uuid.UUID, st.uuids()),
    (date, st.dates()),
    (Color, st.sampled_from(Color)),
    (Path, PATHS),
]
HINTS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    *KEYS,
    (Any, JSON_VALUES),
    (object, JSON_VALUES),
    (bool, st.booleans()),
    (float, st.floats()),
    (int | float | str, INTEGERS | st.floats() | TEXTS),
    (bytes, st.binary(max_size=5)),
    (Decimal, st.decimals()),
    (Fraction, st.fractions()),
    (datetime, st.datetimes(timezones=ZONES)),
    (time, st.times(timezones=ZONES)),
    (timedelta, st.timedeltas()),
    (Speed, st.sampled_from(Speed)),
    (Access, st.integers(0, 3).map(Access)),
    (Name, TEXTS.map(Name)),
    (Count, INTEGERS.map(Count)),
    (Meters, st.floats().map(Meters)),
    (Job, JOBS),
    (Job | int, JOBS | INTEGERS),
    (Size, st.fixed_dictionaries({}, optional={"width": INTEGERS})),
    (Pair, st.builds(Pair, st.decimals(), st.none() | PATHS)),
    (Order, ORDERS),
    (Delivery, st.builds(Delivery, ORDERS, st.binary(max_size=5))),
]


@st.composite
def hints_and_values(draw: st.DrawFn) -> tuple[Any, Any]:
    hint, values = draw(st.sampled_from(HINTS))
    key_hint, keys = draw(st.sampled_from(KEYS))
    shapes = [
        (hint, values),
        (hint | None, values | st.none()),
        (list[hint], st.lists(values, max_size=3)),  # type: ignore[valid-type]  # made at run time, as the next ones
        (tuple[hint, int], st.tuples(values, INTEGERS)),  # type: ignore[valid-type]
        (dict[key_hint, hint], st.dictionaries(keys, values, max_size=3)),  # type: ignore[valid-type]
        (set[key_hint], st.sets(keys, max_size=3)),  # type: ignore[valid-type]
    ]
    hint, values = draw(st.sampled_from(shapes))
    return hint, draw(values)


@settings(max_examples=int(os.environ.get("EXAMPLES", "300")), deadline=None)
@given(hints_and_values())
@example((float | None, math.inf))
@example((float, -0.0))
def test_parameter_round_trips_or_is_rejected(case: tuple[Any, Any]) -> None:
    hint, value = case
    if is_unrepresentable(value):
        with pytest.raises(ValueError, match=r"JSON has no such number|is not valid Unicode"):
            round_trip_param(hint, value)
    else:
        assert strict_key(round_trip_param(hint, value)) == strict_key(value)


@given(JSON_VALUES)
@example({"loss": math.inf})
def test_result_round_trips_or_is_rejected(value: Any) -> None:
    if is_unrepresentable(value):
        with pytest.raises(ValueError, match=r"JSON has no such number|is not valid Unicode"):
            round_trip_result(value)
    else:
        assert strict_key(round_trip_result(value)) == strict_key(value)


# -- The table in docs/how-to/python-tasks.md
# ---------------------------------------------------------------------------------------


class Tensor:
    def item(self) -> float:
        return 0.5


class Series:
    def tolist(self) -> list[int]:
        return [1]

    def to_dict(self) -> dict[str, int]:
        return {"label": 1}


class Timestamp(datetime):
    pass


@pytest.mark.parametrize(
    ("value", "form"),
    [
        ([Name("a"), Count(1), Meters(2)], ["a", 1, 2.0]),
        ([(1, 2), {3}, collections.deque([4]), range(2), {"a": 5}.values()], [[1, 2], [3], [4], [0, 1], [5]]),
        (MappingProxyType({"a": 1}), {"a": 1}),
        ({1: 0, 1.5: 0, np.int64(2): 0, Path("a"): 0, Color.RED: 0}, {"1": 0, "1.5": 0, "2": 0, "a": 0, "red": 0}),
        ([Path("/a"), Decimal("1.50"), Fraction(1, 3), b"ab"], ["/a", "1.50", "1/3", "YWI="]),
        (
            [datetime(2026, 1, 2), Timestamp(2026, 1, 2, tzinfo=UTC)],
            ["2026-01-02T00:00:00", "2026-01-02T00:00:00+00:00"],
        ),
        (timedelta(seconds=90), "PT90S"),
        (Square(side=2), {"side": 2, "area": 4}),
        (np.zeros(1, dtype=[("a", int), ("b", float)]), [[0, 0.0]]),
        (Job(Path("a")), {"path": "a", "weight": 1.0, "parts": []}),
        (Order(amount=Decimal(1)), {"amount": "1", "due": None, "ratio": 0.0, "note": None}),
        ([np.float64(1), np.float32(0.5), np.uint64(2**64 - 1), np.bool_(True)], [1.0, 0.5, 2**64 - 1, True]),
        ([np.eye(2, dtype=int), np.array(3), np.array(["a"]), Tensor()], [[[1, 0], [0, 1]], 3, ["a"], 0.5]),
    ],
)
def test_results_are_converted_to_documented_json_representation(value: Any, form: Any) -> None:
    assert strict_key(round_trip_result(value)) == strict_key(form)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a": [1, np.array([1, np.nan])]}, r"^result.a\[1\]\[1\] is nan, .*; use None or text"),
        ({frozenset(): 1}, "cannot be a key"),
        ({None: 1}, "None cannot be a key"),
        ({(1, 2): 1}, r"\(1, 2\) cannot be a key"),
        ({1: "a", "1": "b"}, "two dict keys both become '1' in JSON"),
        ([{Path("a"): 1, "a": 2}], "both become 'a' in JSON"),
        (Order(amount=Decimal(1), note={1: "a", "1": "b"}), "both become '1' in JSON"),
        ({Color.RED: 1, "red": 2}, "both become 'red' in JSON"),
        ({date(2026, 1, 2): 1, "2026-01-02": 2}, "both become '2026-01-02' in JSON"),
        (np.zeros(1, dtype=[("at", "datetime64[ns]")]), r"datetime64\[ns\] has no JSON form"),
        (np.zeros(1, dtype=[("a", [("b", "timedelta64[ns]", 2)])])[0], r"timedelta64\[ns\] has no JSON form"),
        ((number for number in [1]), r"generator has no JSON form; collect its items with list\(\)"),
        (Series(), r"convert it with .to_dict\(\)"),
        (np.array(["2026-01-02"], dtype="datetime64[ns]"), r"convert it with .astype\(str\)"),
        (np.array([1j]), "complex has no JSON form"),
        (Job, "use an instance of it"),
        (Login(password=pydantic.SecretStr("x")), "Login.password is a secret"),
    ],
)
def test_results_not_representable_as_json_are_rejected(value: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        round_trip_result(value)


# -- Type hints --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hint", "sent", "argument"),
    [
        (float, 1, 1.0),
        (str | Path | None, Path("a"), "a"),
        (os.PathLike[str], "a", Path("a")),
        (list[str | Path], [Path("a"), "b"], ["a", "b"]),
        (dict[str, tuple[str | os.PathLike[str], ...]] | None, {"a": [Path("b")]}, {"a": ("b",)}),
        (Iterable[Decimal] | None, (Decimal(1),), [Decimal(1)]),
        (Iterable, range(2), [0, 1]),
        (Iterable[Square], [Square(side=2)], [Square(side=2)]),
        (list[Speed | None], [Speed.HALF, 1, None], [Speed.HALF, Speed.FULL, None]),
        (Access, Access.READ | Access.WRITE, Access.READ | Access.WRITE),
        (Grant, Grant(Access(0)), Grant(Access(0))),
        (Document, Document(pages="[1]"), Document(pages="[1]")),  # type: ignore[arg-type]
        (Page, {}, Page(1)),
        (Lenient, {"depth": 2}, Lenient()),
        (str, b"ab", "YWI="),
        (bytes, "YWI=", b"ab"),
        (list[float], np.ones(1), [1.0]),
        (Order, {"amount": "2", "theRatio": 0.5}, Order(amount=Decimal(2), ratio=0.5)),
        (Order | Login, {"password": "x"}, Login(password=pydantic.SecretStr("x"))),
    ],
)
def test_argument_is_converted_according_to_type_hint(hint: Any, sent: Any, argument: Any) -> None:
    assert strict_key(round_trip_param(hint, sent)) == strict_key(argument)


@pytest.mark.parametrize(
    ("hint", "sent", "message"),
    [
        (int, 1.0, "params.value: expected `int`, got `float`"),
        (list[Path], [3], "params.value[0]: expected `str`, got `int`"),
        (Fraction, "1/0", 'params.value: expected a fraction such as "1/3"'),
        (Job, {"path": "a", "wieght": 2}, "params.value.wieght: unknown parameter"),
        (Size, {"depth": 2}, "params.value.depth: unknown parameter"),
        (Speed, 2.0, "params.value: expected one of [0.5, 1.0]"),
        (Speed, True, "params.value: expected one of [0.5, 1.0]"),
        (dict[int, int], {"a": 1}, "params.value (a key): expected `int`, got `str`"),
        (Access, 4, "params.value: invalid enum value 4"),
        (Page, {"number": 0}, "params.value.number: input should be greater than 0"),
        (list[Order], [{}], "params.value[0].amount: field required"),
        (Annotated[int, pydantic.Field(gt=0)], 0, "params.value: input should be greater than 0"),
        (pydantic.PositiveInt, 0, "params.value: input should be greater than 0"),
    ],
)
def test_params_that_violate_type_hint_are_rejected(hint: Any, sent: Any, message: str) -> None:
    with pytest.raises(InvalidParams) as caught:
        parameters_with(hint).bind(json.dumps({"value": sent}).encode())
    assert str(caught.value) == message


@pytest.mark.parametrize(
    "hint",
    [
        Callable[[], int],
        Iterator[int],
        complex,
        np.ndarray,
        list[Tensor],
        dict[Tensor, int],
        dict[Speed, int],
        Job | Delivery | Tensor,
        "1 +",
    ],
    ids=str,
)
def test_unsupported_type_hints_are_rejected(hint: Any) -> None:
    with pytest.raises(UnusableHint, match=r"^`value: .*` cannot be used: .*or `Any` to get the plain JSON value$"):
        parameters_with(hint)


def test_type_hint_of_kwargs_converts_and_validates_extra_params() -> None:
    def handler(order: Order | None = None, **amounts: Decimal) -> None: ...

    parameters = Parameters(handler, takes_params=False)
    assert parameters.bind(b'{"net": "1.5"}') == ((), {"order": None, "net": Decimal("1.5")})
    with pytest.raises(InvalidParams, match=r"^params\.net: expected `decimal`"):
        parameters.bind(b'{"net": []}')


def test_unpacked_typed_dict_keys_become_parameters() -> None:
    def handler(count: int = 1, **options: Unpack[Options]) -> None: ...

    parameters = Parameters(handler, takes_params=False)
    assert parameters.bind(b'{"source": "a"}') == ((), {"count": 1, "source": "a"})
    _, keywords = parameters.bind(b'{"source": "a", "amount": "2", "order": {"amount": "3"}}')
    assert keywords == {"count": 1, "source": "a", "amount": Decimal(2), "order": Order(amount=Decimal(3))}
    leader = ParamsValidator(parameters.schema)
    assert leader.check(b'{"source": "a"}') is None
    assert leader.check(b"{}") == "params.source: is missing"
    with pytest.raises(InvalidParams, match=r"^params\.depth: unknown parameter"):
        parameters.bind(b'{"source": "a", "depth": 2}')


def test_pydantic_constraints_in_attrs_class_are_rejected() -> None:
    with pytest.raises(UnusableHint, match=r"pydantic, which cannot read .*Box; make it a dataclass"):
        parameters_with(list[Box])


def test_pydantic_field_as_default_is_rejected() -> None:
    def handler(count: int = pydantic.Field(default=3)) -> None: ...

    with pytest.raises(UnusableHint, match=r"`count: Annotated\[int, Field\(...\)\] = default`"):
        Parameters(handler, takes_params=False)


def test_extra_fields_of_model_subclass_are_rejected() -> None:
    with pytest.raises(InvalidParams, match=r"^params\.value\.reason: extra inputs are not permitted"):
        round_trip_param(Order, UrgentOrder(amount=Decimal(1), reason="late"))


def test_model_with_extra_allow_keeps_extra_fields() -> None:
    assert round_trip_param(Parcel, {"labels": {"colour": "red"}}).labels.colour == "red"


def test_handlers_do_not_import_pydantic_or_numpy() -> None:
    program = (
        "import sys, pathlib, taskd.client.handler.hints, taskd.util.formats.json_form\n"
        "def handler(path: pathlib.Path): ...\n"
        "taskd.client.handler.hints.Parameters(handler, takes_params=False)\n"
        "taskd.util.formats.json_form.to_json(range(1), 'result')\n"
        "assert not {'pydantic', 'numpy'} & sys.modules.keys()\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_deeply_nested_exception_group_is_reported() -> None:
    error: Exception = ValueError()
    for _ in range(1500):
        error = ExceptionGroup("group", [error])
    _, report = describe_failure(error, None)
    assert report.error is not None
    assert report.error.type == "ExceptionGroup"
