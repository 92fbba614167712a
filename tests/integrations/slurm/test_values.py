"""Parsing of Slurm option values."""

import time
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.core.tasks.constraints import matches, parse
from taskd.integrations.slurm import features, gres, hostlist, values
from taskd.integrations.slurm.output_files import expand_pattern


@pytest.mark.parametrize(
    ("text", "minutes"),
    [("90", 90), ("0:30", 1), ("1:30:00", 90), ("2-12", 3600), ("1-0:30", 1470), ("UNLIMITED", 0), ("-1", 0)],
)
def test_time_limit_parsing(text, minutes):
    assert values.parse_time_limit_s(text) == minutes * 60


def test_timestamp_parsing_and_formatting():
    assert values.parse_time_utc("now+2hours") == pytest.approx(time.time() + 7200, abs=60)
    assert values.parse_time_utc("now+90") == pytest.approx(time.time() + 90, abs=60)
    assert values.parse_time_utc("4pm") == values.parse_time_utc("16:00") == values.parse_time_utc("teatime")
    assert values.parse_past_time_utc("00:00") == values.parse_time_utc("today")
    assert values.format_time(values.parse_time_utc("2027-01-20T12:34")) == "2027-01-20T12:34:00"


@pytest.mark.parametrize(
    ("text", "expected"), [("1-5:2%4", ([1, 3, 5], 2, 4)), ("[3,1-2,2]", ([1, 2, 3], 1, 0)), ("0", ([0], 1, 0))]
)
def test_array_index_parsing(text, expected):
    assert values.parse_array_indexes(text) == expected


@pytest.mark.parametrize("text", ["", "3-1", "1-5:0", "1-99999999999999999999999", "a"])
def test_invalid_array_indexes_are_rejected(text):
    with pytest.raises(ValueError, match=r"specify numbers|split it"):
        values.parse_array_indexes(text)


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("lab[08-10,3],big", "lab08 lab09 lab10 lab3 big"),
        ("r[1-2]n[1-2]-ib", "r1n1-ib r1n2-ib r2n1-ib r2n2-ib"),
        ("a b", "a b"),
    ],
)
def test_hostlist_expansion(text, hosts):
    assert hostlist.expand(text) == hosts.split()


@pytest.mark.parametrize("text", ["lab[1-", "lab[2-1]", "lab[a]", "a[1-9999]b[1-9999]"])
def test_invalid_hostlist_is_rejected(text):
    with pytest.raises(ValueError, match=r"specify names|at most"):
        hostlist.expand(text)


@given(st.lists(st.from_regex(r"[ab][0-9]{0,2}", fullmatch=True)))
def test_hostlist_compression_round_trips(hosts):
    assert hostlist.expand(hostlist.compress(hosts)) == hosts


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("a|b", lambda a, b, c: a or b),
        ("a,b", lambda a, b, c: a and b),
        ("a&(b|c)", lambda a, b, c: a and (b or c)),
        ("[(a&b)|c]", lambda a, b, c: (a and b) or c),
        ("a|b&c*1", lambda a, b, c: (a or b) and c),
    ],
)
def test_feature_expression_matches_expected_machines(text, meaning):
    constraints = [parse(constraint) for constraint in features.parse_constraints(text)]
    for presence in product((False, True), repeat=3):
        labels = {name: "yes" for name, is_present in zip("abc", presence, strict=True) if is_present}
        assert all(matches(constraint, labels) for constraint in constraints) == meaning(*presence)


@pytest.mark.parametrize(
    ("text", "seen"),
    [
        ("closest", "4567 4567 4567"),
        ("per_task:2", "45 67 45"),
        ("verbose,single:2", "4 4 5"),
        ("map_gpu:3*2,0", "7 7 4"),
        ("mask_gpu:0x5,8", "46 7 46"),
    ],
)
def test_gpu_binding_assigns_gpus_to_tasks(text, seen):
    assert ["".join(gres.parse_gpu_binding(text).devices_for_task(task, "4567")) for task in range(3)] == seen.split()


def test_filename_pattern_expansion():
    job = {"SLURM_JOB_ID": "42", "SLURM_JOB_NAME": "fit"}
    assert expand_pattern("%5x-%4j-%a-%s-%%-%q", job) == "fit-0042-4294967294-batch-%-%q"
    assert expand_pattern("a%1b%_c%3z%5", job) == "a1b%_c3z5"
    assert expand_pattern("%J_%2t", job | {"SLURM_STEP_ID": "3", "SLURM_PROCID": "1"}) == "42.3_01"
    assert expand_pattern("a\\%j", job) == "a%j"
