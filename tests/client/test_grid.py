"""Expansion of --each arguments into the commands of array tasks."""

import json
import random
import shlex
import shutil
import subprocess
import zlib
from pathlib import Path
from typing import Any

import pytest

from taskd.client.draft import TaskDraft
from taskd.client.grid import Grid, check_parameter_use
from taskd.core.tasks.arrays import ArrayTaskBuilder
from taskd.core.tasks.spec import ArraySpec, FilesSpec, TaskSpec
from taskd.worker.runner.output.printed_result import parse_printed_result

VALUES = [
    "007",
    "1e-3",
    "0.10",
    "-1",
    "a b",
    "it's",
    'say "x"',
    "$HOME",
    "{a}",
    "{}",
    "é",
    "a=b",
    "x;y",
    "dir/f.tar.gz",
]
FILES = ["plain.avi", "two words.avi", "Film [1080p].avi", "it's.avi", 'a"b.avi', "v1.2.avi", "{b}.avi", "$x.avi"]
PARALLEL_MODIFIERS = {"": "", ".name": "/", ".stem": "/."}


def task_specs(grid: Grid, **fields: Any) -> list[TaskSpec]:
    block = zlib.compress(json.dumps(list(grid.rows())).encode())
    array = ArraySpec(((1, grid.count),), items=(block,), names=grid.names)
    array_tasks = ArrayTaskBuilder(bytes(16), TaskSpec("command", array=array, **fields))
    return [array_tasks.spec(number) for number in range(1, grid.count + 1)]


def random_axis(rng: random.Random, directory: Path) -> tuple[str, list[str]]:
    """Return a random --each value list, and the equivalent arguments for GNU parallel."""
    kind = rng.choice(["list", "range", "files"])
    if kind == "list":
        values = rng.sample(VALUES, rng.randint(1, 3))
        return ",".join(values), values
    if kind == "range":
        first, last, step = rng.randint(0, 9), rng.randint(9, 14), rng.randint(2, 5)
        return f"{first}-{last}:{step}", [str(number) for number in range(first, last + 1, step)]
    directory.mkdir()
    names = sorted(rng.sample(FILES, rng.randint(1, 3)))
    for name in names:
        (directory / name).touch()
    return f"{directory.name}/*.avi", [f"{directory.name}/{name}" for name in names]


@pytest.mark.skipif(not shutil.which("parallel"), reason="GNU parallel is not installed")
@pytest.mark.sampled
@pytest.mark.parametrize("seeds", [range(5), *(range(first, first + 15) for first in range(5, 200, 15))], ids=str)
def test_expanded_sweep_commands_match_gnu_parallel(tmp_path: Path, seeds: range) -> None:
    for seed in seeds:
        rng = random.Random(seed)
        each, taskd_argv, parallel_argv, sources = [], ["run", "n{#}"], ["run", "n{#}"], []
        for number, name in enumerate("abc"[: rng.randint(1, 3)], 1):
            text, values = random_axis(rng, tmp_path / f"{name}{seed}")
            modifier = rng.choice(list(PARALLEL_MODIFIERS))
            each.append(f"{name}={text}")
            taskd_argv.append(f"--{name}={{{name}{modifier}}}.out")
            parallel_argv.append(f"--{name}={{{number}{PARALLEL_MODIFIERS[modifier]}}}.out")
            sources += [":::", *values]
        command = ["parallel", "--plain", "--will-cite", "--dry-run", "--keep-order", *parallel_argv, *sources]
        printed = subprocess.run(command, input="", capture_output=True, text=True, check=True).stdout
        commands = [list(spec.argv) for spec in task_specs(Grid(each, str(tmp_path)), argv=tuple(taskd_argv))]
        assert commands == [shlex.split(line) for line in printed.splitlines()], seed


def test_only_declared_placeholders_are_substituted() -> None:
    argv = ("{print}", "{}", '{"lr":{lr}}', "{{lr}}", "${lr}", "{lr.other}", "{#}")
    fields = {"argv": argv, "env": {"LR": "{lr}"}, "files": FilesSpec(fetch=("{lr}.csv",)), "name": "train"}
    (spec,) = task_specs(Grid(["lr={lr}"]), **fields)
    assert spec.argv == ("{print}", "{}", '{"lr":{lr}}', "{lr}", "${lr}", "{lr.other}", "1")
    (spec,) = task_specs(Grid(["lr=007"]), **fields)
    assert (spec.argv[2], spec.env, spec.files.fetch, spec.name) == (
        '{"lr":007}',
        {"LR": "007"},
        ("007.csv",),
        "train lr=007",
    )


def test_csv_rows_form_cartesian_product_with_other_sweep_parameters(tmp_path: Path) -> None:
    (tmp_path / "runs.csv").write_bytes(b'\xef\xbb\xbfsizes, note\r\n"[64,64]",\r\n\r\n1-5,*\r\n')
    grid = Grid(["runs.csv", "seed=08-10:2"], str(tmp_path))
    assert grid.names == ("sizes", "note", "seed")
    assert list(grid.rows()) == [["[64,64]", "", "08"], ["[64,64]", "", "10"], ["1-5", "*", "08"], ["1-5", "*", "10"]]


@pytest.mark.parametrize(
    ("each", "message"),
    [
        (["0.1,0.2"], "has no name: use NAME=VALUES"),
        (["learning-rate=1"], "is not a valid parameter name"),
        (["a=1", "a=2"], "the name a appears twice"),
        (["a=1-1001", "b=1-1000"], "1,001 x 1,000 = 1,001,000 tasks"),
        (["a=1-99999999999999"], "has more than the 1,000,000 tasks"),
        (["short.csv"], "line 3 has 1 values, but the first line has 2 names"),
    ],
)
def test_invalid_each_arguments_are_rejected(tmp_path: Path, each: list[str], message: str) -> None:
    (tmp_path / "short.csv").write_text("a,b\n1,2\n3\n")
    with pytest.raises(ValueError, match=message):
        Grid(each, str(tmp_path))


@pytest.mark.parametrize(
    ("listed", "values", "note"),
    [
        ("2024-01,why?,train[:10%],http://a/?b=1", ["2024-01", "why?", "train[:10%]", "http://a/?b=1"], ""),
        ("'a,b',c,it's,\"1-5\",'','*'", ["a,b", "c", "it's", "1-5", "", "*"], ""),
        ('(2,4),[6,[4,1]],{"x":1,"y":2},n="a,b"', ["(2,4)", "[6,[4,1]]", '{"x":1,"y":2}', 'n="a,b"'], ""),
        (":(,[4,8]", [":(", "[4,8]"], ""),
        ("1,,2", ["1", "", "2"], "a gets the value ''"),
        ("1, 2", ["1", " 2"], "a gets the value ' 2'"),
        ("0.1-0.5:0.1", ["0.1-0.5:0.1"], "is one value of a"),
        ("1..5", ["1..5"], "is one value of a"),
        ("*.none", ["*.none"], "no file matches *.none"),
        ("1-2,2-3", ["1", "2", "2", "3"], "the ranges of a overlap"),
    ],
)
def test_unusual_each_values_are_accepted_with_warning_about_likely_typos(
    tmp_path: Path, listed: str, values: list[str], note: str
) -> None:
    (tmp_path / "4").touch()
    grid = Grid([f"a={listed}"], str(tmp_path))
    assert [value for (value,) in grid.rows()] == values
    assert (note in grid.note, bool(grid.note)) == (True, bool(note))


def test_sweep_placeholder_in_cwd_option_is_rejected() -> None:
    with pytest.raises(ValueError, match="is not replaced in --cwd"):
        check_parameter_use(["seed"], TaskDraft(argv=["run", "{seed}"], cwd="/runs/{seed}"))


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ({"argv": ["run", "{Seed}"]}, "the command does not get the value of seed"),
        ({"shell": "run --seed $seeds"}, "the line has no $seed"),
        ({"argv": ["run", "{seed}", "{seeds}-{loss:.2f}"]}, ""),
        ({"argv": ["run", "{seed}", "{seed:03d}"]}, "the command receives {seed:03d} unchanged"),
        ({"argv": ["run", "{seed.stm}"]}, "the command receives {seed.stm} unchanged"),
        ({"argv": ["awk", "{print}"], "env": {"SEED": "{seed}"}}, ""),
        ({"argv": ["bash", "-ec", "run ${seed}0"]}, ""),
    ],
)
def test_sweep_parameter_unused_or_misspelled_in_command_gets_warning(task: dict[str, Any], message: str) -> None:
    problem = check_parameter_use(["seed"], TaskDraft(**task))
    assert (problem[: len(message)], bool(problem)) == (message, bool(message))


@pytest.mark.parametrize(
    ("output", "result"),
    [
        (b'epoch 1\n {"loss": 0.5}\r\n\n', b'{"loss":0.5}'),
        (b'50%\r{"a": NaN, "b": [-Infinity, 1e999]}', b'{"a":"NaN","b":["-Infinity","Infinity"]}'),
        (b'{"loss": 0.5}\ndone\n', b""),
        (b"{'loss': 0.5}", b""),
        (b"[1]", b""),
        (b'{"a": "\xff"}', b""),
        (b'{"a": "\\ud800"}', b""),
        (b'{"a": "%b"}' % (b"x" * 4096), b""),
        (b'{"a":' + b"[" * 4000, b""),
    ],
    ids=range(9),
)
def test_last_output_line_is_result_only_if_small_json_object(output: bytes, result: bytes) -> None:
    assert parse_printed_result(output) == result


def test_globs_handle_metacharacters_and_leading_dash_in_names(tmp_path: Path) -> None:
    for name in ("*.avi", "-rf.avi", "a [1].avi"):
        (tmp_path / name).touch()
    assert list(Grid(["f=*.avi"], str(tmp_path)).rows()) == [["*.avi"], ["./-rf.avi"], ["a [1].avi"]]
    assert list(Grid(["f=a [1].avi"], str(tmp_path)).rows()) == [["a [1].avi"]]
