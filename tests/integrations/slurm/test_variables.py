"""Slurm's input environment variables behave like the corresponding options."""

import time

import pytest

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm import values
from taskd.integrations.slurm.commands import sbatch, scancel, squeue, srun
from taskd.integrations.slurm.parser import OptionValues
from taskd.integrations.slurm.step import with_defaults


@pytest.mark.parametrize(
    ("run", "arguments", "variable"),
    [
        (sbatch.run, ["--wrap=true"], "SBATCH_RESERVATION"),
        (sbatch.run, ["--wrap=true"], "SBATCH_CONTAINER"),
        (scancel.run, ["1"], "SCANCEL_INTERACTIVE"),
        (scancel.run, ["1"], "SCANCEL_WCKEY"),
        (squeue.run, [], "SQUEUE_LICENSES"),
        (srun.run, ["true"], "SRUN_CONTAINER"),
        (srun.run, ["true"], "SLURM_TASK_PROLOG"),
        (srun.run, ["true"], "SLURM_NNODES"),
    ],
)
def test_error_for_unsupported_slurm_environment_variable_includes_its_name(
    run, arguments: list[str], variable: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv(variable, "2")
    with pytest.raises(InvalidRequest, match=variable):
        run(arguments)


def test_srun_step_inherits_user_variables_but_not_job_resource_variables():
    job_environment = {"SLURM_MEM_PER_NODE": "100", "SLURM_GPUS": "2", "SLURM_EXPORT_ENV": "NONE"}
    options = with_defaults(OptionValues(), job_environment | {"SRUN_EXPORT_ENV": "ALL", "SLURM_TIMELIMIT": "2"})
    assert [options.text(option) for option in (opt.MEM, opt.GPUS, opt.EXPORT, opt.TIME)] == ["", "", "ALL", "2"]


@pytest.mark.parametrize(
    ("form", "day", "expected"),
    [
        ("standard", "2027-01-20", "2027-01-20T12:34:00"),
        ("%a %T", "2027-01-20", "Wed 12:34:00"),
        ("relative", "2027-01-20", "12:34:00"),
        ("relative", "2027-01-19", "Ystday 12:34"),
        ("relative", "2027-01-21", "Tomorr 12:34"),
        ("relative", "2027-01-26", "Tue 12:34"),
        ("relative", "2027-01-27", "27 Jan 12:34"),
        ("relative", "2026-06-06", "6 Jun 2026"),
    ],
)
def test_times_follow_slurm_time_format(form: str, day: str, expected: str, monkeypatch: pytest.MonkeyPatch):
    now_utc = values.parse_time_utc("2027-01-20T23:00")
    monkeypatch.setattr(time, "time", lambda: now_utc)
    monkeypatch.setenv("SLURM_TIME_FORMAT", form)
    assert values.format_time(values.parse_time_utc(f"{day}T12:34")) == expected


def test_scancel_rejects_filter_given_only_by_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SCANCEL_USER", "anna")
    with pytest.raises(InvalidRequest, match="no job specified"):
        scancel.run([])
