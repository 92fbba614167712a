"""Applying the fix suggested by an invalid-value error yields the intended value."""

import json
import os
from types import SimpleNamespace

import pytest

from taskd.client.grid import Grid
from taskd.util.formats.cron import find_next
from taskd.util.formats.json_form import to_json
from taskd.util.formats.notify_address import load_notify_service
from tests.support.advice import Remedy

# Python expressions whose values are sent as JSON.
REMEDIES = {
    "non-Unicode file name": Remedy(r"'\udcff'", r"with (\S+)\(\)", r"ADVICE('\udcff')", ["/w=="]),
    "duplicate keys": Remedy("{1: 0, '1': 0}", "rename one", "{1: 0, 'one': 0}", [{"1": 0, "one": 0}]),
    "NaN": Remedy("[float('nan')]", r"use (\w+) or text", "[ADVICE, 'nan']", [[None, "nan"]]),
    "a tuple as a key": Remedy(
        "{(1, 2): 0}", "text or a number as the key", "{'1,2': 0, 1.5: 0}", [{"1,2": 0, "1.5": 0}]
    ),
    "a class": Remedy("dict", "an instance of it, or its name", "[dict(), dict.__name__]", [[{}, "dict"]]),
    "NumPy dates": Remedy(
        "numpy.array([0], 'M8[D]')", "with (.*)", "numpy.array([0], 'M8[D]')ADVICE", [["1970-01-01"]]
    ),
    "a table": Remedy("table", "with (.*)", "tableADVICE", [{"a": 1}]),
    "an iterator": Remedy("iter('ab')", r"with (\w+)", "ADVICE(iter('ab'))", [["a", "b"]]),
    "any other object": Remedy("2j", "convert it to a dict, a list, text", "str(2j)", ["2j"]),
    "cron pattern with three fields": Remedy(
        "find_next('1 2 3', 'UTC', 0)", "Example: (.*) is 02:30", "find_next(ADVICE, 'UTC', 0)", [2.5 * 3600]
    ),
    "cron pattern with impossible date": Remedy(
        "find_next('0 0 31 2 *', 'UTC', 0)", "Example: (.*) is 02:30", "find_next(ADVICE, 'UTC', 0)", [2.5 * 3600]
    ),
    "a user name with an at sign": Remedy(
        "load_notify_service('json://a@b:c@host')",
        r"use (\S+) for @",
        "load_notify_service('json://aADVICEb:c@host').user",
        ["a@b"],
    ),
    "webhook query string": Remedy(
        "load_notify_service('json://host/?token=SECRET')",
        "as in (.*)",
        "load_notify_service('json://host/ADVICE').params",
        [{"token": "SECRET"}],
    ),
    "a large grid": Remedy(
        "Grid(['a=1-2000', 'b=1-1000'])",
        "at most 1,000,000: split it into several",
        "[Grid([half, 'b=1-1000']).count for half in ('a=1-1000', 'a=1001-2000')]",
        [[1_000_000] * 2],
    ),
    "invalid grid parameter name": Remedy(
        "Grid(['1st-rate=1'])", "letters, digits, _ and dots", "Grid(['a.rate_1=1']).names", [["a.rate_1"]]
    ),
}


def evaluate_as_params(expression: str) -> object:
    import numpy as np

    names = {"os": os, "numpy": np, "Grid": Grid, "find_next": find_next, "load_notify_service": load_notify_service}
    table = SimpleNamespace(to_dict=lambda: {"a": 1})
    return json.loads(to_json(eval(expression, {**names, "table": table}), "params"))


@pytest.mark.parametrize("name", REMEDIES)
def test_applying_fix_suggested_by_invalid_value_error_yields_intended_value(name: str) -> None:
    remedy = REMEDIES[name]
    with pytest.raises((TypeError, ValueError)) as caught:
        evaluate_as_params(remedy.invalid_input)
    assert [evaluate_as_params(expression) for expression in remedy.inputs_after(str(caught.value))] == remedy.values
