"""A main program that exercises a process pool and prints each case's result as JSON.

Its argument is "standard" for ProcessPoolExecutor, or "taskd".
"""

import abc
import collections
import contextlib
import dataclasses
import decimal
import enum
import functools
import json
import multiprocessing
import os
import random
import sys
import tempfile
import threading
import typing
import warnings
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from random import gauss, uniform

import numpy
from numpy.random import rand
from pool_settings import OPTIONS, UNSET, option, set_option

if typing.TYPE_CHECKING:
    from fractions import Fraction

CASES = {}
MANY = 200  # Enough that calls are batched into tasks.


def case(function):
    CASES[function.__name__] = function


def make_pool(*args, **kwargs):
    if sys.argv[1] == "standard":
        return ProcessPoolExecutor(*args, mp_context=multiprocessing.get_context("spawn"), **kwargs)
    from taskd import Executor

    return Executor(*args, python=sys.executable, **kwargs)


# -- Random numbers ----------------------------------------------------------------------------------------------------


def draw(_):
    return gauss(0, 1)


def seeded(seed):
    random.seed(seed)
    numpy.random.seed(seed)
    return uniform(0, 1), rand()


@case
def random_numbers_do_not_repeat(pool):
    return len({*pool.map(draw, range(MANY)), *pool.map(draw, range(MANY))})


@case
def seeding_inside_call_is_reproducible(pool):
    return list(pool.map(seeded, [1, 2, 1]))


# -- Object isolation between calls ------------------------------------------------------------------------------------


def grow(values, _=None):
    values.append(0)
    return len(values)


def double_in_place(array, _=None):
    array *= 2
    return float(array.sum())


reused = [0]


def fill(number):
    reused[0] = number
    return reused


@case
def arguments_are_copied_for_each_call(pool):
    shared = []
    return list(pool.map(grow, [shared] * MANY)), [pool.submit(grow, values=shared).result() for _ in range(3)]


@case
def partial_is_copied_for_each_call(pool):
    return list(pool.map(partial(grow, []), range(MANY)))


@case
def arrays_of_any_size_are_copied_for_each_call(pool):
    arrays = [numpy.ones(size) for size in (10, 50_000, 300_000)]
    arrays += [numpy.ones((600, 600), order="F"), numpy.ones((600, 600))[:, ::2]]
    return [[*pool.map(partial(double_in_place, it), range(4)), *pool.map(double_in_place, [it] * 4)] for it in arrays]


@case
def call_accepts_many_large_arrays(pool):
    arrays = [numpy.full(40_000, number) for number in range(20)]
    return [int(total[0]) for total in pool.map(sum, [arrays, arrays[::-1], arrays[5:]])]


@case
def result_is_copied_on_return(pool):
    return list(pool.map(fill, range(MANY)))


# -- Names defined in __main__ -----------------------------------------------------------------------------------------


@functools.cache
def fibonacci(number):
    return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)


def square(number):
    return number * number


def with_inner_pool(number):
    with ProcessPoolExecutor(1) as inner:
        return list(inner.map(square, [number]))


@functools.singledispatch
def describe(value):
    return "something"


@describe.register
def _(value: int):
    return "a number"


lock = threading.Lock()
UserId = typing.NewType("UserId", int)
Point = collections.namedtuple("Point", "x y")


def locked(user: UserId):
    with lock:
        return Point(UserId(user), 2)


class Colour(enum.Enum):
    RED = 1
    GREEN = 2


registry = {}


class Shape(abc.ABC):
    def __init_subclass__(cls):
        registry[cls.__name__] = cls

    @abc.abstractmethod
    def area(self): ...


@dataclasses.dataclass
class Square(Shape):
    side: int
    colour: Colour = Colour.RED

    @functools.cached_property
    def diagonal(self):
        return round(self.side * 2**0.5, 3)

    @functools.lru_cache  # noqa: B019  # People do this.
    def area(self):
        return self.side**2

    def __hash__(self):
        return self.side


def measure(shape):
    return registry["Square"](shape.area(), Colour.GREEN), shape.diagonal, shape.colour is Colour.RED


@case
def cached_functions_work(pool):
    return list(pool.map(fibonacci, [30, 80]))


@case
def call_can_start_nested_pool(pool):
    return pool.submit(with_inner_pool, 3).result()


@case
def singledispatch_works(pool):
    return list(pool.map(describe, [1, "a"]))


@case
def global_lock_works(pool):
    return pool.submit(locked, 7).result() == Point(7, 2)


@case
def classes_round_trip(pool):
    return pool.submit(measure, Square(3)).result() == (Square(9, Colour.GREEN), 4.243, True)


RATE = 1


class Model:
    fits = 0

    def fit(self):
        Model.fits += 1
        return self

    def rate(self):
        return RATE


@case
def unpickling_result_does_not_modify_class(pool):
    global RATE
    fitted = pool.submit(Model().fit).result()
    RATE = 2
    return type(fitted) is Model, Model().rate(), Model.fits


plugins = []


class Recording(abc.ABCMeta):
    def __init__(cls, *args, **_):
        super().__init__(*args)
        plugins.append(cls.__name__)


class Plugin(metaclass=Recording):
    def __init_subclass__(cls, title):
        plugins.append(title)


class First(Plugin, title="first"):
    pass


class Planet(enum.Enum):
    EARTH = (6, 1)
    TERRA = (6, 1)  # An alias.

    def __init__(self, mass, moons):
        self.mass = mass


@dataclasses.dataclass(slots=True)
class Slim:
    needed: int
    optional: int = 0


THRESHOLD = 3


def inspect_classes():
    required = [field.name for field in dataclasses.fields(Slim) if field.default is dataclasses.MISSING]
    return First.__name__, plugins, Planet["TERRA"].mass, required, hasattr(Slim(1), "__dict__")


def read_imported(default=UNSET):
    OPTIONS["late"] = 2
    return option("none") is UNSET, default is UNSET, option("early"), option("late"), globals().get("THRESHOLD")


OPTIONS["early"] = 1


@case
def class_definitions_are_preserved(pool):
    return pool.submit(inspect_classes).result()


@case
def imported_objects_keep_their_identity(pool):
    return pool.submit(read_imported).result()


def read_options():
    return OPTIONS


def read_options_and_more():
    return OPTIONS, THRESHOLD


@case
def module_state_set_by_initializer_persists(_):
    with make_pool(1, initializer=set_option, initargs=("model", 7)) as pool:
        return pool.submit(read_options).result(), pool.submit(read_options_and_more).result()


@case
def map_consumes_no_more_items_than_zip(pool):
    numbers = iter(range(1000))
    return list(pool.map(max, numbers, range(10))), next(numbers)


# -- Per-process state -------------------------------------------------------------------------------------------------

weights = [1.0]
optimizer = {"parameters": weights}
cache = {}
context = {"cache": cache}
table = None
initializations = 0
calls = 0


def step(_):
    optimizer["parameters"][0] = 5.0
    return weights[0]


def initialize(size):
    global table, initializations
    table = list(range(size))
    cache["answer"] = 42
    Model.fits = 7
    initializations += 1


def look_up(index):
    return table[index], initializations


def read_cache():
    return context["cache"], Model.fits, initializations


def count(_):
    global calls
    calls += 1
    return calls


def set_precision():
    decimal.getcontext().prec = 3


def third():
    return str(decimal.Decimal(1) / 3)


@case
def global_variables_share_their_objects(pool):
    return pool.submit(step, 0).result()


@case
def globals_set_by_initializer_persist(_):
    with make_pool(1, initializer=initialize, initargs=(10,)) as pool:
        return list(pool.map(look_up, range(10))), pool.submit(read_cache).result()


@case
def globals_persist_between_calls(pool):
    return max(pool.map(count, range(MANY))) >= MANY / 8


@case
def each_pool_has_new_processes(pool):
    for _ in range(4):
        pool.submit(set_precision).result()
    with make_pool(2) as other:
        return [other.submit(third).result() for _ in range(4)]


@case
def module_state_changed_by_caller_is_not_sent(_):
    with decimal.localcontext(prec=2), make_pool(1) as pool:
        set_option("from caller", 5)
        seen = pool.submit(option, "from caller").result() == 5, pool.submit(third).result()
    del OPTIONS["from caller"]
    return seen


@case
def working_directory_is_that_of_the_first_call(_):
    with tempfile.TemporaryDirectory() as first, tempfile.TemporaryDirectory() as later, make_pool(1) as pool:
        with contextlib.chdir(first):
            seen = [pool.submit(os.getcwd).result()]
        with contextlib.chdir(later):
            seen.append(pool.submit(os.getcwd).result())
    return [directory == first for directory in seen]


# -- Type hints --------------------------------------------------------------------------------------------------------

type Weights = list[float]
type Pair[Item] = tuple[Item, Item]


class Settings:
    rate: float = 0.1
    weights: Weights


class Row(typing.TypedDict):
    size: int
    note: typing.NotRequired[str]


class Span(typing.NamedTuple):
    start: int
    stop: int = 9


@dataclasses.dataclass
class Link:
    value: int
    following: Link | None = None


@dataclasses.dataclass
class Crate[Item]:
    content: Item


def describe_hints(_):
    hints = repr([typing.get_type_hints(kind) for kind in (Settings, Row, Span, Link)])
    return hints.replace("__mp_main__", "__main__"), sorted(Row.__required_keys__), repr(Weights.__value__)


def first_of[Item](pair: Pair[Item]) -> Crate[Item]:
    return Crate(pair[0])


def scale(value: int, factor: Fraction | None = None) -> Fraction:
    return value * (factor or 2)


@case
def classes_keep_their_type_hints(pool):
    return pool.submit(describe_hints, None).result()


@case
def named_tuples_round_trip(pool):
    return repr(pool.submit(Span, Span(1), stop=2).result())


@case
def recursive_dataclasses_round_trip(pool):
    return repr(pool.submit(Link, 1, Link(2)).result())


@case
def generic_functions_and_classes_work(pool):
    return repr(pool.submit(first_of, (1, 2)).result())


@case
def hints_may_use_names_imported_only_for_type_checking(pool):
    return pool.submit(scale, 3).result()


# -- Errors ------------------------------------------------------------------------------------------------------------


class Refused(Exception):
    pass


def raise_on_three(number):
    if number == 3:
        raise Refused("no", number)
    return number


def until_error(values):
    seen = []
    try:
        seen.extend(values)
    except Exception as error:
        seen.append(repr(error) if type(error) is Refused else type(error).__name__)
    return seen


@case
def map_raises_original_exception_at_its_position(pool):
    return until_error(pool.map(raise_on_three, range(MANY)))


@case
def unpicklable_argument_fails_at_its_position(pool):
    return until_error(pool.map(bool, [1, 0, lock, 1]))


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)  # about forking a multithreaded program
    with make_pool(2) as shared_pool:
        print(json.dumps({name: until_error(map(run, [shared_pool])) for name, run in CASES.items()}))
