"""Failures are grouped by their cause, and the time left is estimated only from enough successes."""

import pytest

from taskd.api.time_left import estimate_s
from taskd.util.formats.causes import derive_causes, placeholder_values
from taskd.util.formats.natural_order import natural_key


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        ("in/S{n}.fastq.gz: No such file", "{fq}: No such file"),
        ("cannot write out/S{n}_trimmed.bam", "cannot write out/{fq.base}_trimmed.bam"),
        ("[Errno 2] No such file: 'seed{n}/a'", "[Errno 2] No such file: 'seed{seed}/a'"),
        ("part-{n:05}.csv is empty", "part-{seed}.csv is empty"),
        ("train.py: error in line 3", "train.py: error in line 3"),
        ("Tried to allocate 2{n}.50 MiB at 0x7f{n}a", "Tried to allocate … MiB at …"),
    ],
)
def test_failure_grouping_replaces_task_specific_values_with_placeholders(message: str, cause: str) -> None:
    rows = {n: {"fq": f"in/S{n}.fastq.gz", "seed": str(n), "mode": "train" if n % 2 else "eval"} for n in range(1, 31)}
    failures = [(message.format(n=n), placeholder_values(parameters, n)) for n, parameters in rows.items()]
    assert set(derive_causes(failures)) == {cause}


def test_failure_grouping_keeps_distinct_errors_apart_and_unique_message_verbatim() -> None:
    messages = ["a: HTTP 404", "b: HTTP 404", "c: HTTP 500"]
    failures = [(message, placeholder_values({"page": message[0]}, None)) for message in messages]
    assert derive_causes(failures) == ["{page}: HTTP 404", "{page}: HTTP 404", "c: HTTP 500"]


@pytest.mark.parametrize(
    ("successes", "starts", "left_s"),
    [
        ([(0.0, 100.0)] * 5, [950.0, 980.0], 280),
        ([(0.0, 100.0)] * 4, [950.0, 980.0], None),
        ([(0.0, 1.0)] * 50, [960.0, 999.0], None),  # Only the quick tasks have finished.
        ([(990.0 + second, 990.1 + second) for second in range(10)], [1000.0, 1000.0], 5),
    ],
)
def test_remaining_time_is_estimated_only_from_enough_representative_successes(
    successes: list[tuple[float, float]], starts: list[float], left_s: float | None
) -> None:
    assert estimate_s({"running": 2, "queued": 3, "unmaterialized": 1}, successes, starts, 1000.0) == left_s


def test_machine_names_sort_in_natural_order() -> None:
    assert sorted(["m10", "m2", "gpu", "m", "m2b"], key=natural_key) == ["gpu", "m", "m2", "m2b", "m10"]
