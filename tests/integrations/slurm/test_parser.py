"""Argument parsing of the Slurm commands."""

from importlib import import_module

import pytest

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.commands import sacct, scancel
from taskd.integrations.slurm.installation import COMMANDS
from taskd.integrations.slurm.jobs import JOBS
from taskd.integrations.slurm.parser import HelpRequested


@pytest.mark.parametrize(
    ("line", "expected", "others"),
    [
        ("-c4 -n 2 --mem=4G job.sh -x 1", {opt.CPUS_PER_TASK: 4, opt.NTASKS: 2, opt.MEM: 4 << 30}, "job.sh -x 1"),
        ("--job-n a --exclusive --nice=5 -- -odd", {opt.JOB_NAME: "a", opt.EXCLUSIVE: "yes", opt.NICE: 5}, "-odd"),
        ("-QWo out -", {opt.QUIET: True, opt.WAIT: True, opt.OUTPUT: "out"}, "-"),
        ("--tasks-per-node=2 --nice 7", {opt.NTASKS_PER_NODE: 2, opt.NICE: 100}, "7"),
        ("--tasks=3 --priority=TOP -n 1 -n 5", {opt.NTASKS_PER_NODE: 3, opt.PRIORITY: 1_000_000, opt.NTASKS: 5}, ""),
    ],
)
def test_option_parsing_matches_slurm(line, expected, others):
    options, positionals = opt.SBATCH.parse(line.split())
    assert ({option: options.get(option) for option in expected}, positionals) == (expected, others.split())


def test_options_may_follow_positional_arguments():
    options, positionals = scancel.COMMAND.parse(["1", "-u", "anna", "2"])
    assert (options.get(scancel.USER), positionals) == (["anna"], ["1", "2"])


def test_repeated_sacct_job_options_accumulate():
    options, _ = sacct.COMMAND.parse(["-j", "5_[1,3]", "--job", "7.batch,8"])
    assert options.get(JOBS) == [(5, {1, 3}, ""), (7, None, "batch"), (8, None, "")]


@pytest.mark.parametrize(
    ("word", "advice"),
    [
        ("--cpus_per_task=2", "pass --cpus-per-task"),
        ("--ntasks-per", "ambiguous: pass --ntasks-per-core or"),
        ("-y", "remove it, or see sbatch --help"),
        ("--mem", "pass --mem=SIZE"),
        ("--parsable=1", "takes no value"),
        ("--priority=high", "--priority=high: specify an integer"),
    ],
)
def test_parse_error_suggests_a_fix(word, advice):
    with pytest.raises(InvalidRequest, match=advice):
        opt.SBATCH.parse([word])


@pytest.mark.parametrize("name", COMMANDS)
def test_command_has_help_version_and_unique_option_names(name):
    command = import_module(f"taskd.integrations.slurm.commands.{name}").COMMAND
    for word, text in (("--help", f"Usage: {name}"), ("--version", r"^slurm-taskd \d+\.\d+\.\d+$")):
        with pytest.raises(HelpRequested, match=text):
            command.parse([word])
    names = [known for option in command.options for known in (option.name, option.short, *option.aliases) if known]
    assert sorted(names) == sorted(set(names))
