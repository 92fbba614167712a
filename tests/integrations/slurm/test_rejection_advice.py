"""Following the advice in an sbatch rejection yields valid options and the intended job."""

import pytest

from taskd.errors import InvalidRequest
from taskd.integrations.slurm.commands.sbatch import JobScript, build_job, merge_options
from taskd.integrations.slurm.parser import OptionValues
from tests.support.advice import Remedy

JOB = "100000420"
# Keyed by the job field to compare. The option strings are the text after #SBATCH.
REMEDIES = {
    "after": {
        "after the start of a job": Remedy(
            f"-d after:{JOB}", r"use (\w+) to wait", f"-d ADVICE:{JOB}", [[f"any:{JOB}"]]
        ),
        "aftercorr dependency": Remedy(
            f"-d aftercorr:{JOB}", r"or (\w+):JOB_INDEX", f"-d ADVICE:{JOB}_7", [[f"{JOB}.7"]]
        ),
        "an unknown dependency": Remedy(
            "-d later",
            r"use (\w+):JOB, (\w+):JOB, (\w+):JOB",
            f"-d ADVICE:{JOB}",
            [[JOB], [f"any:{JOB}"], [f"failed:{JOB}"]],
        ),
        "dependencies joined with OR": Remedy(
            f"-d afterok:{JOB}_1?afterok:{JOB}_2",
            "separate them with commas",
            f"-d afterok:{JOB}_1,afterok:{JOB}_2",
            [[f"{JOB}.1", f"{JOB}.2"]],
        ),
    },
    "constraints": {
        "incomplete expression": Remedy("-C ssd&", "such as (.*)", "-C ADVICE", [["ssd", "a100|h100"]]),
        "a long expression": Remedy(
            "-C (a&b&c)|(d&e&f)|(g&h&i)", "a common label, and use that label", "-C fits", [["fits"]]
        ),
        "incomplete host range": Remedy(
            "-x lab[1-", "such as (.*)", "-x ADVICE", [["node not in lab1,lab2,lab3,lab4,lab7,big"]]
        ),
        "many hosts": Remedy("-N1 -w lab[1-99]", r"pass (\S+)", "-N1 ADVICE", [["LABEL"]]),
        "a reservation": Remedy("--reservation=big", r"with (\S+) or (\S+)", "ADVICE=big", [["node in big"], ["big"]]),
        "cluster constraint": Remedy("-C a --cluster-constraint=b", "remove the option", "-C a", [["a"]]),
        "node file": Remedy("--nodefile=hosts", "machines as (.*)", "ADVICE", [["node in lab1,lab2,lab3,lab4"]]),
        "batch host constraint": Remedy("--batch=ssd", "pass (.*)", "ADVICE=ssd", [["ssd"]]),
    },
    "gpus": {
        "two types of GPU": Remedy("--gpus=a:b:1", r"such as (\S+) or (\S+)", "ADVICE", [2, 2]),
        "disk space": Remedy("--gres=gpu:1,tmp:100G", "so omit it", "--gres=gpu:1", [1]),
        "a huge count": Remedy("--gpus=9G", r"at most ([\d,]+)", "--gpus=ADVICE", [1_000_000]),
        "an unknown binding": Remedy(
            "-G2 --gpu-bind=x", r"(\w+):N, (\w+):N, (\w+):LIST or (\w+):LIST", "-G2 --gpu-bind=ADVICE:1", [2] * 4
        ),
        "GPUs per socket": Remedy("--gpus-per-socket=2", r"pass (\S+)N", "ADVICE2", [2]),
        "GPUs spanning two nodes": Remedy("--gpus=8 --gpus-per-node=4", "pass only (.*)", "ADVICE=8", [8]),
    },
    "cpus": {
        "a stray word": Remedy("-c 2 cores", "start comments with (.)", "-c 2 ADVICE cores", [2]),
        "heterogeneous job": Remedy("-c 2\n#SBATCH hetjob\n#SBATCH -c 4", "each part as a separate job", "-c 2", [2]),
        "tasks spanning two nodes": Remedy(
            "-n 4 --ntasks-per-node=2", r"(\S+) exceeds (\S+), .* only one of them", "ADVICE=4", [4, 4]
        ),
        "a reboot": Remedy("-c 2 --reboot", "remove the option", "-c 2", [2]),
        "an ambiguous option": Remedy("-G2 --cpus=3", r"pass (\S+) or (\S+)", "-G2 ADVICE=3", [6, 3]),
        "unknown short option": Remedy("-Zc2", "'-Z' in -Zc2: remove it", "-c2", [2]),
        "tasks per GPU without GPUs": Remedy("--ntasks-per-gpu=2", r"add (\S+)N", "--ntasks-per-gpu=2 ADVICE3", [6]),
        "a fraction": Remedy("-c 1.5", "specify an integer", "-c 2", [2]),
        "a negative number": Remedy("--mincpus=-2", "non-negative", "--mincpus=0", [1]),
        "no CPU": Remedy("-c 0", r"at least (\d+)", "-c ADVICE", [1]),
    },
    "memory": {
        "conflicting memory options": Remedy(
            "-c2 -G3 --mem=1G --mem-per-cpu=1G",
            r"(\S+), (\S+) and (\S+) are mutually exclusive: keep only one",
            "-c2 -G3 ADVICE=1G",
            [1 << 30, 2 << 30, 3 << 30],
        ),
        "non-numeric memory": Remedy("--mem=much", r"such as (\S+) or (\S+)", "--mem=ADVICE", [500 << 20, 4 << 30]),
    },
    "timeout": {
        "an early deadline": Remedy(
            "--deadline=now+1hour -t 90", "shorten (.*)", "--deadline=now+1hour ADVICE=30", [1800]
        ),
        "non-numeric time limit": Remedy(
            "-t long", r"such as (\S+), (\S+) or (\S+)", "-t ADVICE", [5400, 5400, 60 * 3600]
        ),
        "excessive time limit": Remedy("-t 9999-0", "ten years, or (.*)", "-t ADVICE", [0]),
    },
    "name": {
        "unclosed quote": Remedy("-J 'a b", "unmatched (.): add", "-J 'a bADVICE", ["a b"]),
        "a tab in a name": Remedy("-J 'a\tb'", "printable characters", "-J 'a b'", ["a b"]),
        "a missing value": Remedy("-J", "pass (.*)", "ADVICE", ["NAME"]),
    },
    "array": {
        "descending range": Remedy(
            "-a 3-1",
            r"such as (\S+), (\S+),",
            "-a ADVICE",
            [{"numbers": "1-300", "max_concurrent": 0}, {"numbers": "1,5,8", "max_concurrent": 0}],
        ),
        "concurrency limit without indexes": Remedy(
            "-a %x", r"or (\S+)$", "-a ADVICE", [{"numbers": "1-300", "max_concurrent": 20}]
        ),
    },
    "exclusive": {
        "exclusive for a user": Remedy("--exclusive=user", r"pass (\S+)", "ADVICE", [True]),
    },
    "on_lost": {
        "a value for a flag": Remedy("--no-requeue=1", "pass (.*)", "ADVICE", ["fail"]),
    },
    "appends": {
        "an unknown mode": Remedy("--open-mode=w", r"use (\w+) or (\w+)", "--open-mode=ADVICE", [True, False]),
    },
    "environment": {
        "export file": Remedy("--export-file=f", "pass (.*)", "ADVICE", [{"NAME": "value"}]),
    },
    "signal": {
        "an unknown signal": Remedy("-t 9 --signal=X", "such as (.*)", "-t 9 --signal=ADVICE", [10]),
    },
    "signal_before_s": {
        "a signal with a unit": Remedy(
            "-t 9 --signal=USR1@1m", r"such as (\S+) or (\S+)", "-t 9 --signal=ADVICE", [90, 90]
        ),
    },
}


def job_with(options: str) -> dict[str, object]:
    script = JobScript(f"#!/bin/sh\n#SBATCH {options}\n", "/home/ann/job.sh", ())
    task, job = build_job(script, merge_options(script.text, OptionValues(), {}), {})
    return task | job._asdict()


@pytest.mark.parametrize(("field", "name"), [(field, name) for field in REMEDIES for name in REMEDIES[field]])
def test_fix_suggested_by_sbatch_option_error_yields_intended_job(field: str, name: str) -> None:
    remedy = REMEDIES[field][name]
    with pytest.raises(InvalidRequest) as rejection:
        job_with(remedy.invalid_input)
    assert [job_with(options)[field] for options in remedy.inputs_after(rejection.value.message)] == remedy.values
