"""How sbatch translates a job script and its options into a task."""

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from taskd.client.request import Json
from taskd.errors import InvalidRequest
from taskd.integrations.slurm.commands.sbatch import JobScript, build_job, merge_options
from taskd.integrations.slurm.job_input import JobInput
from taskd.integrations.slurm.mail import notification_fields
from taskd.integrations.slurm.options import SBATCH
from taskd.util.system import paths

JOB = 100000420
MAIN = "import sys; from taskd.integrations.slurm.main import main; main(sys.argv[1:])"


def job_for(arguments: str, header: str = "", environ: Mapping[str, str] | None = None) -> tuple[Json, JobInput]:
    script = JobScript(f"#!/bin/sh\n{header}\n", "/home/ann/job.sh", ())
    return build_job(
        script, merge_options(script.text, SBATCH.parse(arguments.split())[0], environ or {}), environ or {}
    )


@pytest.mark.parametrize(
    ("words", "fields"),
    [
        ("", {"cpus": 1, "memory": 0, "queue": "default", "timeout": 0, "on_lost": "retry", "name": "job.sh"}),
        ("-n2 -c 3 --mem-per-cpu=1G", {"cpus": 6, "memory": 6 << 30}),
        ("--mem 500 -t 90 -p gpu,long", {"memory": 500 << 20, "timeout": 5400, "queue": "gpu"}),
        ("--mem=4gb -N 1-4 -n 8 --overcommit", {"memory": 4 << 30, "cpus": 1}),
        ("--gres=gpu:a100:2,fpga", {"gpus": 2, "resources": {"fpga": 1}, "constraints": ["a100"]}),
        ("-G 2 --cpus-per-gpu=4 --ntasks-per-gpu=1", {"gpus": 2, "cpus": 8}),
        ("--gpus-per-task=1 -n 3", {"gpus": 3, "cpus": 3}),
        ("--gpus-per-task=1 --gpus=2", {"gpus": 2, "cpus": 2}),
        ("--ntasks-per-gpu=2 -n 4", {"gpus": 2, "cpus": 4}),
        ("--exclusive --mem-per-cpu=1G", {"exclusive": True, "memory": 0}),
        ("-a 1-5:2,6%4", {"array": {"numbers": "1,3,5-6", "max_concurrent": 4}}),
        (
            "-N1 -C ssd&(a|b) -x n[1-2] -w lab8,big",
            {"constraints": ["ssd", "a|b", "node in lab8,big", "node not in n1,n2"]},
        ),
        (f"-d afterok:{JOB}:{JOB}_7,afterany:{JOB}", {"after": [f"{JOB}", f"{JOB}.7", f"any:{JOB}"]}),
        (f"-d afternotok:{JOB},{JOB}_7", {"after": [f"failed:{JOB}", f"failed:{JOB}.7"]}),
        ("--nice --no-requeue", {"priority": -100, "on_lost": "fail"}),
        ("-A physics", {"labels": {"slurm": "job", "account": "physics"}}),
    ],
)
def test_options_map_to_task_fields(words, fields):
    task, _ = job_for(words)
    assert {name: task[name] for name in fields} == fields


def test_hundreds_of_excluded_hosts_fit_into_constraints():
    constraints = job_for("-x lab[001-300]")[0]["constraints"]
    assert max(map(len, constraints)) <= 255
    assert sum(constraint.count("lab") for constraint in constraints) == 300


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("-N 2", "pass --nodes=1"),
        ("-n 4 --ntasks-per-node=2", "pass only one of them"),
        ("--gpus=8 --gpus-per-node=4", "pass only --gpus"),
        ("-w lab[1-2]", "add --nodes=1"),
        ("--hold", "taskd queue pause"),
        (f"-d after:{JOB}", "use afterany"),
        (f"-d aftercorr:{JOB}", "use afterok"),
        (f"-d afterok:{JOB}?afterok:{JOB}", "separate them with commas"),
        ("-d afterok:", "use afterok:JOB"),
        ("-C a*2", "specify labels"),
        ("--mem=1.5G", "such as 500M"),
        ("--mem=1G --mem-per-cpu=1G", "keep only one"),
        ("--gres=tmpspace:10G", "Disk space cannot be reserved"),
        ("-t soon", "such as 90"),
        ("-t 60 --deadline=now+10minutes", "shorten --time"),
    ],
)
def test_unsupported_options_are_rejected_with_suggested_alternative(words, advice):
    with pytest.raises(InvalidRequest, match=advice):
        job_for(words)


def test_singleton_dependency_maps_to_per_user_concurrency_limit_without_leaking_job_name():
    first, same, other = (job_for(f"-d singleton -J {name}")[0]["limits"] for name in ("secret", "secret", "other"))
    assert first == same != other
    assert "secret" not in str(first)
    assert "'own/singleton-" in str(first)


@pytest.mark.parametrize(
    ("header", "name"),
    [
        ("#SBATCH -J one  # a long\n      # comment\n\n#SBATCH -J two", "two"),
        ("#SBATCH -J one\nls\n#SBATCH -J two", "one"),
        ("#SBATCH -J one\n  #SBATCH -J two\n##SBATCH -J three", "one"),
        ("#SBATCH --job-name='it is #1'", "it is #1"),
        ("#SBATCH --job-name=a\\ b# it's a comment", "a b"),
    ],
)
def test_sbatch_directive_parsing_matches_slurm(header, name):
    assert job_for("", header)[0]["name"] == name


@pytest.mark.parametrize(
    ("script", "advice"),
    [
        ("ls\n", "#!/bin/bash"),
        ("#!/bin/sh\r\nls\r\n", "dos2unix"),
        ("#!/bin/sh\n#SBATCH -J my job\n", "'job' in an #SBATCH line"),
        ("#!/bin/sh\n#SBATCH -J 'my\n", "line 2"),
        ("#!/bin/sh\n#SBATCH\N{NO-BREAK SPACE}--time=1\n", "xa0--time=1' in an #SBATCH line"),
        ("#!/bin/sh\n#SBATCH --job-name=a\N{NO-BREAK SPACE}\n", "printable characters"),
        ("#!/bin/sh\n#SBATCH hetjob\n", "a separate job"),
        ("#!/bin/sh\n#PBS -t 1-9\n", "rewrite them as #SBATCH lines"),
    ],
)
def test_invalid_script_is_rejected(script, advice):
    with pytest.raises(InvalidRequest, match=advice):
        merge_options(script, SBATCH.parse([])[0], {})


def test_command_line_overrides_environment_which_overrides_script():
    header = "#SBATCH -p script -J script -t 1 --mem=1G --no-requeue"
    task, _ = job_for(
        "-J line --mem-per-cpu=5 --requeue", header, {"SBATCH_PARTITION": "set", "SBATCH_JOB_NAME": "set"}
    )
    actual = [task[name] for name in ("timeout", "queue", "name", "memory", "on_lost")]
    assert actual == [60, "set", "line", 5 << 20, "retry"]


@pytest.mark.parametrize(
    ("export", "expected", "needs_login"),
    [
        ("ALL", {"A": "1", "PATH": "/bin"}, False),
        ("NONE", {}, True),
        ("all,B='2,3'", {"A": "1", "B": "2,3", "PATH": "/bin"}, False),
        ("B=2,A", {"A": "1", "B": "2"}, True),
    ],
)
def test_export_passes_user_environment_without_parent_job_variables(export, expected, needs_login):
    environ = {"A": "1", "PATH": "/bin", "SLURM_JOB_ID": "5", "SLURM_NTASKS": "9", "TASKD_SOCKET": "/x"}
    _, job = job_for(f"--export={export}", environ=environ)
    assert (job.environment, job.needs_login) == (expected, needs_login)


def test_mail_options_use_notification_url_from_client_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys
):
    def fields(arguments: str) -> Json:
        return notification_fields(SBATCH.parse(arguments.split())[0], "sbatch")

    settings = tmp_path / "client.toml"
    monkeypatch.setattr(paths, "client_settings_file", lambda: str(settings))
    assert fields("--mail-type=END") == {}
    assert "no message will be sent" in capsys.readouterr().err
    settings.touch(0o600)
    settings.write_text('notify = "mailto://mail.lab?from=taskd@lab&to=ann@lab"')
    assert fields("--mail-type=BEGIN,fail --mail-user=bob@lab") == {
        "notify": "mailto://mail.lab?from=taskd@lab&to=bob@lab",
        "notify_on": "failure",
    }
    assert fields("--mail-type=END --mail-type=FAIL")["notify_on"] == "end"
    assert fields("--mail-type=NONE") == {}


def test_missing_script_error_omits_errno():
    argv = [sys.executable, "-c", MAIN, "sbatch", "nosuch.sh"]
    result = subprocess.run(argv, check=False, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (1, "sbatch: error: nosuch.sh: No such file or directory\n")
