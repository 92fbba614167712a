"""The result table and final summary of an array."""

import math
from fractions import Fraction
from itertools import product

import pytest
from msgspec.structs import replace

from taskd.client.files.fetch_directory import directory_for
from taskd.client.responses import Result
from taskd.client.result_table import failure_lines, make_row, memory_advice, sort_rows
from taskd.errors import InvalidRequest


def sweep(failing: set[int]) -> list[Result]:
    grid = enumerate(product(["0.1", "0.01"], "12345"), 1)
    return [
        Result(
            id="",
            index=number,
            parameters={"model": "big", "lr": lr, "seed": seed},
            state="failed" if number in failing else "succeeded",
            reason="FloatingPointError" if number in failing else "",
        )
        for number, (lr, seed) in grid
    ]


@pytest.mark.parametrize(
    ("failing", "which"),
    [
        ({1, 2, 3, 4, 5}, "all 5 with lr=0.1"),
        ({2, 7}, "all 2 with seed=2"),
        ({1, 2, 3, 4}, "4 of the 5 with lr=0.1"),
        ({3}, "model=big lr=0.1 seed=3"),
        (set(range(1, 11)), "all 10"),
    ],
)
def test_failures_are_summarized_by_common_parameters(failing: set[int], which: str) -> None:
    assert failure_lines(sweep(failing), 10) == [f"{which} failed: FloatingPointError"]


def test_colliding_column_names_are_prefixed() -> None:
    values = {"lr": 0.001, "seed": 8, "state": "TX", "loss": "NaN"}
    row = make_row(
        Result(id="", index=1, state="succeeded", parameters={"lr": "1e-3", "seed": "7", "index": "a"}, result=values)
    )
    assert math.isnan(row.pop("loss"))
    assert row == {
        "index": 1,
        "lr": "1e-3",
        "seed": "7",
        "parameter.index": "a",
        "state": "succeeded",
        "seconds": None,
        "memory_peak": None,
        "result.seed": 8,
        "result.state": "TX",
    }


def test_numeric_strings_sort_numerically_and_missing_values_last() -> None:
    rows = [{"x": value} for value in (None, "10", math.nan, "b", "1e-3", 2)]
    assert [row["x"] for row in sort_rows(rows, "x")][:4] == ["1e-3", 2, "10", "b"]
    assert [row["x"] for row in sort_rows(rows, "x", is_descending=True)][:4] == ["10", 2, "1e-3", "b"]


def test_nested_results_become_dotted_columns() -> None:
    result = {"val": {"loss": "NaN", "top": {"1": 0.5}}, "val.loss": 2, "empty": {}, "sizes": [{"a": 1}]}
    row = make_row(Result(id="", index=1, state="succeeded", result=result))
    assert math.isnan(row["val.loss"])
    assert list(row.items())[-4:] == [("val.top.1", 0.5), ("result.val.loss", 2), ("empty", {}), ("sizes", [{"a": 1}])]


def test_quantities_are_sorted_by_number_only_within_one_unit() -> None:
    rows = [{"x": value} for value in ("900 ms", "10s", "2 days", "9.5 s", "1000ms")]
    assert [row["x"] for row in sort_rows(rows, "x")] == ["2 days", "900 ms", "1000ms", "9.5 s", "10s"]


def test_excess_memory_request_is_reported_only_if_far_above_peak_usage() -> None:
    results = [Result("", "succeeded", memory_peak=peak << 20) for peak in (100, 200)]
    assert memory_advice(results, 8 << 30).startswith("each task reserved 8GiB of memory, and the largest used 200MiB")
    assert memory_advice(results, 700 << 20) == ""
    assert memory_advice([*results, replace(results[0], state="failed")], 8 << 30) == ""


@pytest.mark.parametrize("value", ["..", "/etc", "a/../../b", ".ssh", "", "C:x"])
def test_sweep_parameter_cannot_escape_fetch_destination_directory(value: str) -> None:
    with pytest.raises(InvalidRequest, match="cannot be used in --to"):
        directory_for("{lr}", Result("", "succeeded", index=1, parameters={"lr": value}))


@pytest.mark.parametrize(
    ("template", "first", "second"), [("{a}{b}", ".", "ssh"), ("{a}{b}", "x/.", "git"), (".{a}/{b}", ".", "x")]
)
def test_adjacent_placeholders_in_fetch_destination_cannot_form_hidden_or_parent_directory(
    template: str, first: str, second: str
) -> None:
    with pytest.raises(InvalidRequest, match="would become"):
        directory_for(template, Result("", "succeeded", index=1, parameters={"a": first, "b": second}))


def test_literal_hidden_directory_in_fetch_destination_is_allowed() -> None:
    result = Result("", "succeeded", index=1, parameters={"a": "./x"})
    assert directory_for("../.runs/{a}", result) == "../.runs/./x"


def test_large_integers_sort_without_precision_loss() -> None:
    values = [2**60 + 3, str(2**60 + 1), 2**60 + 2, 0.5]
    assert [row["x"] for row in sort_rows([{"x": value} for value in values], "x")] == sorted(values, key=Fraction)
