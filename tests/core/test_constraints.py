"""Constraint parsing, validation and label matching."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.core.tasks.constraints import VALUES_MAX, Constraint, is_label_key, matches, parse, parse_submitted


@pytest.mark.parametrize(
    ("text", "constraint", "canonical"),
    [
        ("zone=a", Constraint("zone", "=", ("a",)), "zone=a"),
        ("  zone ==  a b ", Constraint("zone", "=", ("a b",)), "zone=a b"),
        ("zone!=a", Constraint("zone", "!=", ("a",)), "zone!=a"),
        ("zone in b, a ,b", Constraint("zone", "in", ("a", "b")), "zone in a,b"),
        ("zone\tin a".expandtabs(1), Constraint("zone", "in", ("a",)), "zone in a"),
        ("glibc >= 2.28", Constraint("glibc", ">=", ("2.28",)), "glibc>=2.28"),
        ("gpu", Constraint("gpu", "has"), "gpu"),
        ("! gpu", Constraint("gpu", "lacks"), "!gpu"),
        ("_private", Constraint("_private", "has"), "_private"),
        ("in", Constraint("in", "has"), "in"),
        ("in in in", Constraint("in", "in", ("in",)), "in in in"),
        ("example.org/disk-type=ssd", Constraint("example.org/disk-type", "=", ("ssd",)), "example.org/disk-type=ssd"),
        ("note=a=b", Constraint("note", "=", ("a=b",)), "note=a=b"),
    ],
)
def test_constraints_are_parsed(text: str, constraint: Constraint, canonical: str) -> None:
    assert parse(text) == constraint
    assert constraint.text == canonical
    assert parse(canonical) == constraint


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "is not a constraint"),
        ("  ", "is not a constraint"),
        ("=a", "is not a constraint"),
        ("!zone=a", "is not a constraint"),
        ("!zone in a", "is not a constraint"),
        ("!", "is not a constraint"),
        ("cpus > 4", "is not a constraint"),
        ("zone>=a", "is not a constraint"),
        ("two words", "is not a constraint"),
        ("-key=a", "is not a constraint"),
        ("zone=", "has no value"),
        ("zone!= ", "has no value"),
        ("zone in", "has an empty value"),
        ("zone in a,,b", "has an empty value"),
        ("zone=a\0b", "unprintable characters"),
        ("zone=a\nb", "unprintable characters"),
        ("zone in " + ",".join(map(str, range(VALUES_MAX + 1))), "64 are allowed"),
    ],
)
def test_invalid_constraint_gets_specific_error(text: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        parse(text)


@pytest.mark.parametrize(
    ("text", "labels", "verdict"),
    [
        ("zone=a", {"zone": "a"}, True),
        ("zone=a", {"zone": "b"}, False),
        ("zone=a", {}, False),
        ("zone!=a", {"zone": "b"}, True),
        ("zone!=a", {"zone": "a"}, False),
        ("zone!=a", {}, True),
        ("zone in a,b", {"zone": "b"}, True),
        ("zone in a,b", {"zone": "c"}, False),
        ("zone in a,b", {}, False),
        ("zone", {"zone": ""}, True),
        ("zone", {"Zone": "a"}, False),
        ("glibc>=2.28", {"glibc": "2.28"}, True),
        ("glibc>=2.9", {"glibc": "2.28"}, True),
        ("glibc>=2.28", {"glibc": "2.9"}, False),
        ("glibc>=0", {"glibc": "musl"}, False),
        ("glibc>=0", {}, False),
        ("!zone", {}, True),
        ("!zone", {"zone": ""}, False),
    ],
)
def test_constraint_matches_labels(text: str, labels: dict[str, str], verdict: bool) -> None:
    assert matches(parse(text), labels) is verdict


def test_label_key_validation() -> None:
    assert all(is_label_key(key) for key in ("a", "A-b", "example.org/x_y", "9"))
    assert not any(is_label_key(key) for key in ("", ".a", "a-", "a b", "a=b", "ä", "a\n"))


@given(st.text(max_size=80))
def test_any_text_round_trips_or_is_rejected(text: str) -> None:
    try:
        constraint = parse(text)
    except ValueError:
        return
    assert parse(constraint.text) == constraint


FACTORS = {"B": 1, "MB": 10**6, "MiB": 1 << 20, "GB": 10**9, "G": 1 << 30, " GiB": 1 << 30}
SIZES = st.tuples(st.sampled_from([1, 9, 40, 1024, 40960]), st.sampled_from(list(FACTORS)))


@given(SIZES, SIZES)
def test_gpu_memory_constraint_compares_sizes_in_bytes_across_units(label, wanted):
    labels = {"gpu.memory": f"{label[0]}{label[1]}"}
    difference = label[0] * FACTORS[label[1]] - wanted[0] * FACTORS[wanted[1]]
    for operator, is_met in {">=": difference >= 0, "=": difference == 0, "!=": difference != 0}.items():
        assert matches(parse(parse_submitted(f"gpu.memory{operator}{wanted[0]}{wanted[1]}").text), labels) == is_met


@pytest.mark.parametrize("comparison", [">=40", "=40", "!=40", " in 40GiB,80", "=large"])
def test_gpu_memory_constraint_requires_unit(comparison):
    with pytest.raises(ValueError, match="needs a size with a unit"):
        parse_submitted(f"gpu.memory{comparison}")


def test_non_size_labels_are_compared_as_strings():
    assert not matches(parse("model=1.5b"), {"model": "2b"})
