"""A main program that changes between Executor calls, like a notebook. Each call must match a direct call.

Prints the names of the passed cases as JSON.
"""

import json
import pickle
import socket
import sys
import threading
import time
import warnings

import numpy
import pytest

from taskd import Executor

CASES = {}
rate = 1
config = {"rate": 1}
large = numpy.zeros(100_000)
connection = None


def case(function):
    CASES[function.__name__] = function


class Settings:
    rate = 1
    lambda_ = 1

    class Inner:
        rate = 1


def make_scaled(factors):
    return lambda: factors[0]


factors = [1]
scaled = make_scaled(factors)


def read():
    return rate, config["rate"], Settings.rate


def helper():
    return "old"


def use_helper():
    return helper()


@case
def calls_see_variables_as_they_were_at_submit(executor):
    global rate
    calls = []
    for number in range(12):
        if number % 3 == 0:
            rate = number
        elif number % 3 == 1:
            config["rate"] = number
        else:
            Settings.rate = number
        calls.append((executor.submit(read), read()))
    assert [call.result() for call, _ in calls] == [expected for _, expected in calls]


@case
def changes_to_class_attributes_closures_and_builtins_are_detected(executor):
    def read_all():
        return Settings.lambda_, Settings.Inner.rate, scaled(), sum([1, 2])

    for change in ("Settings.lambda_ = 2", "Settings.Inner.rate = 2", "factors[0] = 2", "sum = len", "del sum"):
        exec(change, globals())
        assert executor.submit(read_all).result() == read_all(), change


@case
def large_global_can_change_between_calls(executor):
    for number in range(2):
        large[0] = number
        assert executor.submit(lambda: large[0]).result() == number
        large[1] = number
        assert list(executor.map(lambda index: large[index], [1])) == [number]


@case
def change_right_after_map_finishes_is_detected(_):
    def delay_future_callbacks(frame, event, _):
        if event == "call" and frame.f_code.co_name == "_invoke_callbacks":
            time.sleep(0.1)

    threading.setprofile(delay_future_callbacks)
    with Executor(1, python=sys.executable) as executor:
        assert list(executor.map(lambda index: large[index], [2])) == [0]
        large[2] = 7
        assert executor.submit(lambda: large[2]).result() == 7
    threading.setprofile(None)


@case
def function_can_be_redefined(_):
    with Executor(1, python=sys.executable, initializer=use_helper) as executor:
        assert executor.submit(use_helper).result() == "old"
        exec("def helper(): return 'new'", globals())
        assert executor.submit(use_helper).result() == "new"


@case
def iterator_can_yield_same_object_repeatedly(executor):
    def rows():
        row = numpy.zeros(50_000)
        for number in range(20):
            row[0] = number
            yield row

    assert list(executor.map(lambda row: row[0], rows())) == list(range(20))


@case
def unpickling_result_does_not_modify_local_class(executor):
    subclasses = []

    class Base:
        def __init_subclass__(cls):
            subclasses.append(cls.__name__)

    class Local(Base):
        count = 0

        def bump(self):
            Local.count += 1
            return self

    bump = Local.bump
    assert type(executor.submit(Local().bump).result()) is Local
    assert (Local.count, Local.bump, subclasses) == (0, bump, ["Local"])


@case
def pickling_error_names_global_variable(executor):
    global connection
    with socket.socket() as connection, pytest.raises(pickle.PicklingError, match="global variable 'connection'"):
        executor.submit(lambda: connection.family).result()
    assert executor.submit(read).result() == read()


class Unreadable:
    def __reduce__(self):
        return __import__, ("no_such_library",)


unreadable = Unreadable()


@case
def unloadable_global_does_not_break_later_calls(executor):
    assert "no_such_library is not installed" in str(executor.submit(lambda: unreadable).exception())
    assert executor.submit(read).result() == read()


class Slow(UserWarning):
    pass


def warn(number):
    warnings.warn(f"slow {number % 2}", Slow, stacklevel=1)
    warnings.warn("old", DeprecationWarning, stacklevel=1)


@case
def warnings_follow_client_filters(executor):
    for action, count in (("always", 40), ("default", 3), ("ignore", 0)):
        with warnings.catch_warnings(record=True) as seen:
            warnings.filterwarnings(action, module="__main__")
            list(executor.map(warn, range(20)))
        assert len(seen) == count
        assert all(warning.filename == __file__ for warning in seen)
    with warnings.catch_warnings():
        warnings.simplefilter("error", Slow)
        assert type(executor.submit(warn, 1).exception()) is Slow


if __name__ == "__main__":
    with Executor(2, python=sys.executable) as shared_executor:
        for run in CASES.values():
            run(shared_executor)
    print(json.dumps(list(CASES)))
