"""Parsing metrics from task output and building curves from them."""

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
from taskd.curves.joining import AttemptSeries, join_curves
from taskd.curves.lines import parse_line
from taskd.curves.newest import OutputTails
from taskd.curves.process import ReadStateCache
from taskd.curves.queries import RecordedStream, StoredStream, StreamSeries
from taskd.curves.series import NAMES_MAX, MetricReader, Series, combine_streams
from taskd.protocol.messages import NewestMetrics
from taskd.schema.curves import Curve
from taskd.util.system.linux import punch_hole_before

# Real program output, captured without a terminal. "logged" holds the values from the library's history or callback.
RECORDINGS = sorted(Path(__file__).with_name("recordings").glob("*.json"))
REFERENCE = Path(__file__).parents[2] / "docs/reference/metrics.md"


def series_of(text: str) -> dict[str, Series]:
    response = ReadStateCache().handle_request(RecordedStream(text.encode(), is_whole=True), 1000)
    return msgspec.msgpack.decode(msgspec.msgpack.encode(response), type=StreamSeries).series


def curves(stdout: str, stderr: str = "") -> dict[str, Curve]:
    return join_curves([AttemptSeries(combine_streams(series_of(stdout), series_of(stderr)), False)], 1000)


def latest_metrics(*outputs: str) -> dict[str, float]:
    tails = OutputTails()
    for tail, output in zip(tails.streams, outputs, strict=False):
        tail.add(output.encode())
    tails.read(is_at_eof=True)
    metrics: dict[str, float] = msgspec.msgpack.decode(msgspec.msgpack.encode(tails.metrics), type=NewestMetrics)
    return metrics


def epochs(first: int, last: int, loss: float = 1) -> str:
    return "".join(f"epoch {epoch} loss={loss}\n" for epoch in range(first, last + 1))


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_curves_parsed_from_recorded_training_output_match_values_logged_by_library(path: Path) -> None:
    recording = json.loads(path.read_text())
    outputs = "\n".join(recording["stdout"]), "\n".join(recording["stderr"])
    parsed = curves(*outputs)
    assert bool(parsed) == bool(recording["logged"])
    for name, values in recording["logged"].items():
        curve = parsed[name]
        # Keras logs the last value of each epoch. A progress bar that repeats a value yields a single point.
        read = dict(zip(curve.x, curve.y, strict=True)).values() if path.stem == "keras" else curve.y
        assert [value for value, _ in groupby(read)] == [value for value, _ in groupby(values)]
        assert curve.axis != "count"
        assert latest_metrics(*outputs)[name] == values[-1]


@pytest.mark.parametrize(("line", "meaning"), re.findall(r"^\| `(.+?)` \| (.+) \|$", REFERENCE.read_text(), re.M))
def test_documented_examples_parse_as_described(line: str, meaning: str) -> None:
    metrics, position, counter, _ = parse_line(line)
    numbers = [*position.items(), *([] if counter is None else [("step", counter)]), *metrics.items()]
    assert (", ".join(f"`{name}` {value:g}" for name, value in numbers) or "nothing") == meaning


@given(st.dictionaries(st.from_regex(r"m[a-d /@%]{0,8}[a-d]", fullmatch=True), st.floats() | st.integers(-99, 99)))
def test_json_and_repr_dicts_are_parsed(values: dict[str, float]) -> None:
    document = {"text": "a: 1, {'b': \"2", "list": [1, {"c": 2}], "val": values, "flag": True}
    for line in json.dumps(document), repr(document):
        assert repr(parse_line(line).metrics) == repr({f"val.{name}": float(it) for name, it in values.items()})


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_parsing_is_independent_of_chunk_boundaries(path: Path) -> None:
    recording = json.loads(path.read_text())
    data = "\n".join(recording["stdout"] + recording["stderr"]).encode()
    whole = MetricReader()
    whole.feed(data)
    bytewise = MetricReader()
    for offset in range(len(data)):
        bytewise.feed(data[offset : offset + 1])
    assert bytewise.series == whole.series


def test_metric_needs_three_points_to_become_curve() -> None:
    assert (curves(epochs(1, 2)), latest_metrics(epochs(1, 2))) == ({}, {"epoch": 2, "loss": 1})
    assert latest_metrics("seed=1\n" + epochs(1, 3).rstrip()) == {"epoch": 3, "loss": 1}


FINAL_SCORES = {
    "test_accuracy=0.815": {"test_accuracy": 0.815},
    "Best accuracy: 91.2%": {"Best accuracy": 91.2},
    "best loss=0.2": {"best loss": 0.2},
    "Test MSE 12.3\nTest NLL 3.1\nerror 404": {"Test MSE": 12.3, "Test NLL": 3.1},
    "{'fdr': np.float64(0.1), 'tpr': tensor(0.9, device='cuda:0'), 'all': array([1, 2])}": {"fdr": 0.1, "tpr": 0.9},
    "INFO:root:{'train': {'f1': 0.9}, 'test': {'f1': np.float64(0.8)}}": {"train f1": 0.9, "test f1": 0.8},
    "[2026-01-31 12:30:05,123][__main__][INFO] - AUC: 0.91±0.02": {"AUC": 0.91},
    "2026-01-31 12:30:05.123 | INFO     | __main__:main:12 - R^2: -0.5": {"R^2": -0.5},
    "Test set: Average loss: 0.03, Accuracy: 9812/10000 (98%)": {"Test Average loss": 0.03, "Test Accuracy": 98.12},
    "Loss on test set: 0.3\nF1 on test set: 0.9": {"Loss on test set": 0.3, "F1 on test set": 0.9},
    "Finished training, accuracy is 0.83.": {"accuracy": 0.83},
    "Accuracy (%): 91.5": {"Accuracy (%)": 91.5},
    "│    test_acc    │    0.91    │": {"test_acc": 0.91},
    "Accuracy on the 10000 test images: 53 %": {"Accuracy on the test images": 53},
    "acc: 0.9 (train) acc: 0.8 (test)": {"train acc": 0.9, "test acc": 0.8},
    "mse: 0.5 --> 0.4\nAccuracy: 98 out of 120": {},
    "AP at IoU 0.5 = 0.71\nPrecision at recall 0.95 is 0.41": {},
    "Test accuracy: 0.10\nTest accuracy: 91/100": {},
    "acc: 0.6, 30%\nf1: 60%, 30%": {"acc": 0.6},
    "TestError: 4%\nValError: 4e-05": {"TestError": 4, "ValError": 4e-5},
    "a: 1.2s, b: 900 ms, c: 9µs, d: 1,200ms/step, e: 2 h": {"a": 1.2, "b": 0.9, "c": 9e-6, "d": 1.2, "e": 7200},
    "used: 900MB, free: 1.5 GiB, peak (MB): 7 MB": {"used": 9e8, "free": 3 << 29, "peak (MB)": 7},
    "mean: 3 min: 1\nw=5 h=4\npsnr=30 ms-ssim=0.9": {"mean": 3, "min": 1, "w": 5, "h": 4, "psnr": 30, "ms-ssim": 0.9},
    "average: 3 min 1 max 7\ntook: 1h 20min\nspread: 2 min/max unknown": {"spread (min/max)": 2},
    "mse=0.3 MB/s=120\nacc 0.9 ms/batch 12": {"mse": 0.3, "MB/s": 120, "acc": 0.9},
    "a: 2 days, b: 90 seconds, t_ms=1.2s, min time: 2 min": {"a": 172800, "b": 90, "t_ms (s)": 1.2, "min time": 120},
    "s_per_MB=3ms, size_per_day=2kB, day_1=9s": {"s_per_MB": 0.003, "size_per_day": 2000, "day_1 (s)": 9},
    "val_rmse: 0.12 saved\ndice=0.8 best\ncount: 2 files": {"val_rmse": 0.12, "dice": 0.8, "count": 2},
    "time_1GB=2s, last_hour_rss=3MB": {"time_1GB": 2, "last_hour_rss": 3e6},
    "link: 1.2 Gbit/s\nlink: 950 Mbit/s": {"link (Gbit/s)": 1.2, "link (Mbit/s)": 950},
    "rate: 2 it/s, read: 3 MB/min, clock=3 GHz n=1": {"rate (it/s)": 2, "read (MB/min)": 3, "clock (GHz)": 3, "n": 1},
    "f1: 0.3 improved\nspeed=1.5x\nn: 3 val auc=0.9": {"f1": 0.3, "speed": 1.5, "n": 3, "val auc": 0.9},
    "f1: 0.3 hours left: 4\nw: 2 h (m): 5": {"f1": 0.3, "hours left": 4, "w": 2, "h (m)": 5},
    "time=9 ms mean=3 min(x)=1": {"time": 0.009, "mean": 3, "min(x)": 1},
    "gap: array(1.e-05)": {"gap": 1e-5},
    "acc: 0.31, 120.5 examples/s": {"acc": 0.31},
    "acc: 0.9\n" + "\rsaving" * 99: {"acc": 0.9},
    "acc: 0.9\n" + "saving\n" * 99: {},
    "Forest\nacc: 0.9\nBaseline\nacc: 0.5": {},
    "precision, recall: 0.3, 0.9\ntrain/test acc: 0.9/0.8\nf1: tensor([0.1, 0.2])": {},
    "dev=0,333\nmAP@.5:.95 = 0.3\np = 3 x 10^-5\ntime: 2 min 3 s\nparams: 1.2 M": {},
    '  File "a.py", line 3, in f\n    fit(alpha=0.5)\nKeyError: 3': {},
    "/lib/a.py:12: ConvergenceWarning: stopped (status=1)\n  warn(text, stacklevel=2)": {},
}


@pytest.mark.parametrize(("text", "scores"), FINAL_SCORES.items(), ids=range(len(FINAL_SCORES)))
def test_final_scores_are_parsed_unless_ambiguous(text: str, scores: dict[str, float]) -> None:
    assert latest_metrics(text) == scores
    assert (
        latest_metrics(epochs(1, 3) + text) == latest_metrics(epochs(1, 3), text) == {"epoch": 3, "loss": 1, **scores}
    )


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_final_score_is_parsed_after_output_of_real_training_run(path: Path) -> None:
    recording = json.loads(path.read_text())
    for stream in ("stdout", "stderr"):
        assert latest_metrics("\n".join([*recording[stream], "ROC: 0.5"]))["ROC"] == 0.5


def test_final_score_survives_long_output_with_many_curves() -> None:
    lines = (f"m{name}={step}\n" for step in range(500) for name in range(50))
    assert latest_metrics("".join(lines) + "score: 7\n")["score"] == 7


def test_final_score_is_distinct_from_same_named_curve_in_other_stream() -> None:
    assert latest_metrics("loss: 7", epochs(1, 3)) == {"epoch": 3, "loss (stdout)": 7, "loss": 1}


def test_nan_in_progress_bar_is_reported_before_newline() -> None:
    tails = OutputTails()
    tails.streams[1].add(b"".join(b"\r 1%%| | %d/99 [00:01, loss=nan]" % step for step in range(3)))
    assert tails.read()
    assert math.isnan(tails.metrics["loss"])


def test_step_counter_that_resets_is_not_used_as_axis() -> None:
    lines = (f"epoch {epoch} step {step} loss={step}\n" for epoch in (1, 2) for step in (1, 2, 3))
    assert curves("loss=9\n" + "".join(lines))["loss"].x == [1, 1, 1, 1, 2, 2, 2]


def test_downsampling_keeps_spikes_and_endpoints() -> None:
    random = Random(0)
    values = [random.random() for _ in range(20_000)]
    spikes = {step: random.choice((-50.0, 50.0, math.nan)) for step in range(77, len(values), 999)}
    curve = curves("".join(f"step={step} loss={spikes.get(step, it)}\n" for step, it in enumerate(values)))["loss"]
    assert (curve.count, len(curve.x) < 1100) == (len(values), True)
    assert {0, len(values) - 1, *spikes} <= set(curve.x)
    assert all(y == values[int(x)] for x, y in zip(curve.x, curve.y, strict=True) if x not in spikes)


def test_flood_of_unique_metric_names_is_capped_without_evicting_recurring_metric() -> None:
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
def test_metrics_parsed_from_arbitrary_output_are_serializable(line: str) -> None:
    text = f'{line}\n{line}=1\n{{"{line}": 1}}\n' * 3
    latest_metrics(text)
    curves(text)


@pytest.mark.parametrize(
    ("later", "axis", "x", "y"),
    [
        (epochs(3, 5, 2), "epoch", [1, 2, 3, 4, 5], [1, 1, 2, 2, 2]),
        (epochs(1, 1, 2), "count", [1, 2, 3, 4, 5], [1, 1, 1, 1, 2]),
        ("", "epoch", [1, 2, 3, 4], [1, 1, 1, 1]),
    ],
)
def test_curves_are_merged_across_attempts(later: str, axis: str, x: list[float], y: list[float]) -> None:
    attempts = [AttemptSeries(series_of(text), False) for text in (epochs(1, 4), later)]
    curve = join_curves(attempts, 1000)["loss"]
    assert (curve.axis, curve.x, curve.y) == (axis, x, y)


@pytest.mark.parametrize("resumed_at", [3, 5, 9])
def test_resume_mid_epoch_does_not_duplicate_steps(resumed_at: int) -> None:
    lines = [f"epoch {count // 5} step {count % 5} loss={count}\n" for count in range(15)]
    attempts = [AttemptSeries(series_of("".join(part)), False) for part in (lines[:10], lines[resumed_at:])]
    assert join_curves(attempts, 1000)["loss"].y == list(range(15))


def test_multiline_progress_bar_adds_no_duplicate_points() -> None:
    frames = (f"\rEpoch {epoch}/5 ━━ 1/8 2.5it/s v_num: 1\n{' ' * 60}loss: {epoch}" * 9 for epoch in range(3))
    assert {name: curve.y for name, curve in curves("".join(frames)).items()} == {"loss": [0, 1, 2]}


def test_metrics_are_read_from_all_output_streams_despite_cache_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "STREAMS_MAX", 1)
    (tmp_path / "stdout").write_text(epochs(1, 10_000))
    sources = [StoredStream(f"{tmp_path}/stdout", f"{tmp_path}/{name}", has_ended=True) for name in "ab"]
    readings = ReadStateCache()
    for source in sources:
        while readings.handle_request(source, 10).unread_bytes:
            pass
    monkeypatch.setattr(process, "TIME_SLICE_S", 0.0)
    assert [readings.handle_request(source, 10).unread_bytes for source in sources] == [0, 0]


def test_missing_attempt_leaves_gap_in_curve() -> None:
    attempts = [AttemptSeries(series_of(text), not text) for text in (epochs(1, 2), "", epochs(8, 9))]
    assert join_curves(attempts, 1000)["loss"].y == [1, 1, None, 1, 1]


def test_cached_points_survive_restart_and_output_truncation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read() -> tuple[int, bool]:
        readings = ReadStateCache()
        readings.handle_request(source, 10)
        while readings.has_work:
            readings.read_ahead()
        response = readings.handle_request(source, 10)
        return response.series["loss"].size, response.has_dropped

    monkeypatch.setattr(process, "SAVE_EVERY_BYTES", 1)
    source = StoredStream(f"{tmp_path}/stdout", f"{tmp_path}/points", has_ended=False)
    with open(source.path, "ab", buffering=0) as file:
        file.write(epochs(1, 10_000).encode())
        assert read() == (10_000, False)
        punch_hole_before(file.fileno(), 100_000)
        file.write(epochs(10_001, 10_001).encode())
    assert read() == (10_001, False)
    os.truncate(source.cache_path, 100)
    assert read()[1]
