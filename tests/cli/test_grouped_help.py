"""Short and full help of commands with many options."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from taskd.cli.grouped_help import GroupedCommand
from taskd.cli.main import cli


@pytest.mark.parametrize("name", ["submit", "run"])
def test_the_help_begins_with_few_options_and_hides_none(name):
    command = cli.get_command(click.Context(cli), name)
    assert isinstance(command, GroupedCommand)
    first, whole = (CliRunner().invoke(cli, [name, option]).output for option in ("--help", "--help-all"))
    assert len(re.findall(r"^  -", first, re.MULTILINE)) <= 18
    assert "--gpus" in first
    assert "\n  --resume" in first
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert re.search(rf"^  .*{parameter.opts[-1]}\b", whole, re.MULTILINE), parameter.opts


def test_the_short_help_has_the_options_that_the_readme_teaches():
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    for name, line in re.findall(r"taskd (submit|run) (.*?)(?: -- |`)", readme):
        shown = CliRunner().invoke(cli, [name, "--help"]).output
        for option in re.findall(r"--[a-z-]+", line):
            assert re.search(rf"^  (-\w, )?{option}\b", shown, re.MULTILINE), option
