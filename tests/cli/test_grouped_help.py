"""Short and full help of commands with many options."""

import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from taskd.cli.grouped_help import GroupedCommand
from taskd.cli.main import cli


@pytest.mark.parametrize("name", ["submit", "run"])
def test_help_is_short_and_help_all_lists_every_option(name):
    command = cli.get_command(click.Context(cli), name)
    assert isinstance(command, GroupedCommand)
    short_help, full_help = (CliRunner().invoke(cli, [name, option]).output for option in ("--help", "--help-all"))
    assert len(re.findall(r"^  -", short_help, re.MULTILINE)) <= 18
    assert "--gpus" in short_help
    assert "\n  --resume" in short_help
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert re.search(rf"^  .*{parameter.opts[-1]}\b", full_help, re.MULTILINE), parameter.opts


def test_short_help_covers_options_used_in_readme():
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    for name, line in re.findall(r"taskd (submit|run) (.*?)(?: -- |`)", readme):
        output = CliRunner().invoke(cli, [name, "--help"]).output
        for option in re.findall(r"--[a-z-]+", line):
            assert re.search(rf"^  (-\w, )?{option}\b", output, re.MULTILINE), option
