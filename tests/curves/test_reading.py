"""Which numbers are read from output, and how they become curves."""

from __future__ import annotations

import json
import math
import os
import re
from itertools import groupby
from pathlib import Path
from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.curves import process
from taskd.curves.joining import AttemptSeries, curves_of
from taskd.curves.lines import read_line
from taskd.curves.newest import OutputTails
from taskd.curves.process import Readings
from taskd.curves.queries import RecordedStream, StoredStream, StreamSeries
from taskd.curves.series import NAMES_MAX, MetricReader, Series, of_both_streams
from taskd.protocol.messages import NewestMetrics
from taskd.schema.curves import Curve
from taskd.system.linux import drop_before

# Real output without a terminal. "logged" has the values from the library's own history or callback.
RECORDINGS = sorted(Path(__file__).with_name("recordings").glob("*.json"))
REFERENCE = Path(__file__).parents[2] / "docs/reference/metrics.md"


def series_of(text: str) -> dict[str, Series]:
    answer = Readings().answer(RecordedStream(text.encode(), is_whole=True), 1000)
    return msgspec.msgpack.decode(msgspec.msgpack.encode(answer), type=StreamSeries).series


def curves(stdout: str, stderr: str = "") -> dict[str, Curve]:
    return curves_of([AttemptSeries(of_both_streams(series_of(stdout), series_of(stderr)), False)], 1000)


def newest(*outputs: str) -> dict[str, float]:
    tails = OutputTails()
    for tail, output in zip(tails.streams, outputs, strict=False):
        tail.add(output.encode())
    tails.read(has_ended=True)
    metrics: dict[str, float] = msgspec.msgpack.decode(msgspec.msgpack.encode(tails.metrics), type=NewestMetrics)
    return metrics


def epochs(first: int, last: int, loss: float = 1) -> str:
    return "".join(f"epoch {epoch} loss={loss}\n" for epoch in range(first, last + 1))


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_the_curves_of_real_programs_are_what_they_have_logged(path: Path) -> None:
    recording = json.loads(path.read_text())
    outputs = "\n".join(recording["stdout"]), "\n".join(recording["stderr"])
    found = curves(*outputs)
    assert bool(found) == bool(recording["logged"])
    for name, values in recording["logged"].items():
        curve = found[name]
        # Keras logs the last value of each epoch. A bar that shows the same value twice has one point for both.
        read = dict(zip(curve.x, curve.y, strict=True)).values() if path.stem == "keras" else curve.y
        assert [value for value, _ in groupby(read)] == [value for value, _ in groupby(values)]
        assert curve.axis != "count"
        assert newest(*outputs)[name] == values[-1]


@pytest.mark.parametrize(("line", "meaning"), re.findall(r"^\| `(.+?)` \| (.+) \|$", REFERENCE.read_text(), re.M))
def test_the_examples_of_the_reference(line: str, meaning: str) -> None:
    metrics, position, counter = read_line(line)
    numbers = [*position.items(), *([] if counter is None else [("step", counter)]), *metrics.items()]
    assert (", ".join(f"`{name}` {value:g}" for name, value in numbers) or "nothing") == meaning


@given(st.dictionaries(st.from_regex(r"m[a-d /@%]{0,8}[a-d]", fullmatch=True), st.floats() | st.integers(-99, 99)))
def test_objects_are_read_as_python_reads_them(values: dict[str, float]) -> None:
    whole = {"text": "a: 1, {'b': \"2", "list": [1, {"c": 2}], "val": values, "flag": True}
    for line in json.dumps(whole), repr(whole):
        assert repr(read_line(line).metrics) == repr({f"val.{name}": float(it) for name, it in values.items()})


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_it_does_not_matter_how_the_output_is_cut(path: Path) -> None:
    recording = json.loads(path.read_text())
    data = "\n".join(recording["stdout"] + recording["stderr"]).encode()
    whole = MetricReader()
    whole.feed(data)
    bytewise = MetricReader()
    for place in range(len(data)):
        bytewise.feed(data[place : place + 1])
    assert bytewise.series == whole.series


def test_a_name_needs_three_points() -> None:
    assert (curves(epochs(1, 2)), newest(epochs(1, 2))) == ({}, {})
    assert newest("seed=1\n" + epochs(1, 3).rstrip()) == {"epoch": 3, "loss": 1}


def test_a_bar_that_is_stuck_at_nan_is_shown_before_its_line_ends() -> None:
    tails = OutputTails()
    tails.streams[1].add(b"".join(b"\r 1%%| | %d/99 [00:01, loss=nan]" % step for step in range(3)))
    assert tails.read()
    assert math.isnan(tails.metrics["loss"])


def test_a_step_that_restarts_is_not_an_axis() -> None:
    lines = (f"epoch {epoch} step {step} loss={step}\n" for epoch in (1, 2) for step in (1, 2, 3))
    assert curves("loss=9\n" + "".join(lines))["loss"].x == [1, 1, 1, 1, 2, 2, 2]


def test_thinning_keeps_spikes_and_both_ends() -> None:
    random = Random(0)
    values = [random.random() for _ in range(20_000)]
    spikes = {step: random.choice((-50.0, 50.0, math.nan)) for step in range(77, len(values), 999)}
    curve = curves("".join(f"step={step} loss={spikes.get(step, it)}\n" for step, it in enumerate(values)))["loss"]
    assert (curve.count, len(curve.x) < 1100) == (len(values), True)
    assert {0, len(values) - 1, *spikes} <= set(curve.x)
    assert all(y == values[int(x)] for x, y in zip(curve.x, curve.y, strict=True) if x not in spikes)


def test_many_names_hide_no_metric_and_fill_no_memory() -> None:
    reader = MetricReader()
    for step in range(3):
        reader.feed(f"loss={step}\nloss={step}.5\n".encode())
        reader.feed("".join(f"n{step}x{name}=1\n" for name in range(2000)).encode() + b"x" * 100_000 + b"\n")
    assert (len(reader.series), reader.series["loss"].size) == (NAMES_MAX, 6)


PIECES = [
    "{",
    "}",
    '"',
    "'",
    ":",
    "=",
    " ",
    "[",
    "]",
    "\r",
    "\0",
    "\u202e",
    "loss",
    "é" * 70,
    "1e999",
    "1",
    "step",
    "nan",
]


@given(st.lists(st.sampled_from(PIECES) | st.text(max_size=2)).map("".join))
def test_any_output_gives_what_other_nodes_accept(line: str) -> None:
    text = f'{line}\n{line}=1\n{{"{line}": 1}}\n' * 3
    newest(text)
    curves(text)


@pytest.mark.parametrize(
    ("later", "axis", "x", "y"),
    [
        (epochs(3, 5, 2), "epoch", [1, 2, 3, 4, 5], [1, 1, 2, 2, 2]),
        (epochs(1, 1, 2), "count", [1, 2, 3, 4, 5], [1, 1, 1, 1, 2]),
        ("", "epoch", [1, 2, 3, 4], [1, 1, 1, 1]),
    ],
)
def test_attempts_are_joined(later: str, axis: str, x: list[float], y: list[float]) -> None:
    attempts = [AttemptSeries(series_of(text), False) for text in (epochs(1, 4), later)]
    curve = curves_of(attempts, 1000)["loss"]
    assert (curve.axis, curve.x, curve.y) == (axis, x, y)


@pytest.mark.parametrize("resumed_at", [3, 5, 9])
def test_a_checkpoint_within_an_epoch_leaves_each_step_once(resumed_at: int) -> None:
    lines = [f"epoch {count // 5} step {count % 5} loss={count}\n" for count in range(15)]
    attempts = [AttemptSeries(series_of("".join(part)), False) for part in (lines[:10], lines[resumed_at:])]
    assert curves_of(attempts, 1000)["loss"].y == list(range(15))


def test_a_bar_of_several_lines_adds_no_point_for_an_unchanged_value() -> None:
    frames = (f"\rEpoch {epoch}/5 ━━ 1/8 2.5it/s v_num: 1\n{' ' * 60}loss: {epoch}" * 9 for epoch in range(3))
    assert {name: curve.y for name, curve in curves("".join(frames)).items()} == {"loss": [0, 1, 2]}


def test_more_streams_than_fit_into_memory_are_all_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "STREAMS_MAX", 1)
    (tmp_path / "stdout").write_text(epochs(1, 10_000))
    sources = [StoredStream(f"{tmp_path}/stdout", f"{tmp_path}/{name}", has_ended=True) for name in "ab"]
    readings = Readings()
    for source in sources:
        while readings.answer(source, 10).unread_bytes:
            pass
    monkeypatch.setattr(process, "TURN_S", 0.0)
    assert [readings.answer(source, 10).unread_bytes for source in sources] == [0, 0]


def test_a_missing_attempt_breaks_the_line() -> None:
    attempts = [AttemptSeries(series_of(text), not text) for text in (epochs(1, 2), "", epochs(8, 9))]
    assert curves_of(attempts, 1000)["loss"].y == [1, 1, None, 1, 1]


def test_stored_points_outlive_the_process_and_the_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read() -> tuple[int, bool]:
        readings = Readings()
        readings.answer(source, 10)
        while readings.has_work:
            readings.work()
        answer = readings.answer(source, 10)
        return answer.series["loss"].size, answer.has_dropped

    monkeypatch.setattr(process, "SAVE_EVERY_BYTES", 1)
    source = StoredStream(f"{tmp_path}/stdout", f"{tmp_path}/points", has_ended=False)
    with open(source.path, "ab", buffering=0) as file:
        file.write(epochs(1, 10_000).encode())
        assert read() == (10_000, False)
        drop_before(file.fileno(), 100_000)
        file.write(epochs(10_001, 10_001).encode())
    assert read() == (10_001, False)
    os.truncate(source.cache_path, 100)
    assert read()[1]
