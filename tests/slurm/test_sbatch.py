"""What sbatch makes of a job script and its options."""

from __future__ import annotations

import subprocess
import sys

import pytest

from taskd.errors import InvalidRequest
from taskd.slurm.sbatch import environment, given_by, task_of
from taskd.slurm.syntax import SBATCH, SlurmOptions, ids_of, limit_s, parse

JOB = 100000420
MAIN = "import sys; from taskd.slurm.main import main; main(sys.argv[1:])"


def asked(words: str) -> dict[str, object]:
    return task_of(SlurmOptions({"job-name": "job"} | parse(words.split(), SBATCH)[0]))


@pytest.mark.parametrize(
    ("words", "fields"),
    [
        ("", {"cpus": 1, "memory": 0, "queue": "default", "timeout": 0, "on_lost": "retry", "array": None}),
        ("-n2 -c 3 --mem-per-cpu=1G", {"cpus": 6, "memory": 6 << 30}),
        ("--mem 500 -t 90 -p gpu,long", {"memory": 500 << 20, "timeout": 5400, "queue": "gpu"}),
        ("--mem=4gb", {"memory": 4 << 30}),
        ("--gres=gpu:a100:2,fpga:1", {"gpus": 2, "resources": {"fpga": 1}, "constraints": ["a100"]}),
        ("-G 2 --cpus-per-gpu=4 --ntasks-per-gpu=1", {"gpus": 2, "cpus": 8}),
        ("--gpus-per-task=1 -n 3", {"gpus": 3, "cpus": 3}),
        ("-a 1-5:2,8%4", {"array": {"numbers": "1,3,5,8", "at_once": 4}}),
        ("-a 1-300", {"array": {"numbers": "1-300", "at_once": 0}}),
        ("-C ssd&intel -x old,older -w lab8,big", {
            "constraints": ["ssd", "intel", "host in lab8,big", "host!=old", "host!=older"],
        }),
        (f"-d afterok:{JOB}:{JOB + 1}_7,afterany:{JOB}", {
            "after": [f"{JOB}", f"{JOB + 1}.7", f"any:{JOB}"],
        }),
        ("--nice --no-requeue -A physics", {
            "priority": -100, "on_lost": "fail", "labels": {"slurm": "job", "account": "physics"},
        }),
    ],
)  # fmt: skip
def test_options_become_fields_of_a_task(words, fields):
    task = asked(words)
    assert {name: task[name] for name in fields} == fields


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("-N 2", "one machine"),
        ("--hold", "taskd queue pause"),
        ("-d afternotok:100000420", "afterok, afterany or singleton"),
        ("-C a|b", "joined? by &|join labels"),
        ("--mem=1.5G", "not a size such as"),
        ("-t soon", "not a time limit"),
    ],
)
def test_options_that_would_change_the_result_are_refused(words, text):
    with pytest.raises(InvalidRequest, match=text):
        asked(words)


def test_the_limit_of_a_singleton_belongs_to_its_user_and_does_not_show_its_name():
    first, same, other = (asked(f"-d singleton -J {name}")["limits"] for name in ("secret", "secret", "other"))
    assert first == same != other
    assert "secret" not in str(first)
    assert "'own/singleton-" in str(first)


def test_directives_end_at_the_first_command():
    script = "#!/bin/sh\n#SBATCH -J one --mem=1G  # a lot\n\n# text\n#SBATCH -p a\nls\n#SBATCH -J two\n"
    assert given_by(script) == {"job-name": "one", "mem": "1G", "partition": "a"}


@pytest.mark.parametrize(("script", "text"), [("ls\n", "#!/bin/bash"), ("#!/bin/sh\r\nls\r\n", "DOS")])
def test_a_script_that_cannot_run_is_refused(script, text):
    with pytest.raises(InvalidRequest, match=text):
        given_by(script)


@pytest.mark.parametrize(
    ("export", "expected"),
    [
        ("", {"A": "1", "PATH": "/bin"}),
        ("NONE", {"PATH": "/bin"}),
        ("ALL,B=2", {"A": "1", "B": "2", "PATH": "/bin"}),
        ("B=2,A", {"A": "1", "B": "2", "PATH": "/bin"}),
    ],
)
def test_the_environment_is_that_of_the_user(export, expected):
    given = {"A": "1", "PATH": "/bin", "SLURM_JOB_ID": "5", "TASKD_SOCKET": "/x"}
    found = environment(SlurmOptions({"job-name": "job", "export": export}), given)
    assert {name: value for name, value in found.items() if not name.startswith("SLURM_")} == expected
    assert "SLURM_JOB_ID" not in found


@pytest.mark.parametrize(
    ("text", "minutes"),
    [("90", 90), ("0:30", 1), ("1:30:00", 90), ("2-12", 3600), ("1-0:30", 1470), ("UNLIMITED", 0)],
)
def test_time_limits(text, minutes):
    assert limit_s(text) == minutes * 60


@pytest.mark.parametrize("text", [f"{JOB}_7", f"{JOB}_[7]", f"{JOB}_7.batch"])
def test_all_ways_to_name_an_entry(text):
    assert ids_of(text) == [f"{JOB}.7"]


def test_a_missing_script_is_named_without_numbers_of_errors():
    words = [sys.executable, "-c", MAIN, "sbatch", "nosuch.sh"]
    ran = subprocess.run(words, check=False, capture_output=True, text=True)
    assert (ran.returncode, ran.stderr) == (1, "sbatch: error: nosuch.sh: No such file or directory\n")
