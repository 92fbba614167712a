"""Table layout in an 80-column terminal."""

import sys

import click
import pytest

from taskd.cli.output import display_width, print_table, state_text


@pytest.mark.parametrize("name", ["x" * 90 + "_v2", "学習" * 40 + "_v2"])
def test_state_age_and_error_are_not_truncated(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    error = "exit 1: FileNotFoundError: [Errno 2] No such file or directory"
    row = ["5b3f2a1c.170", state_text("succeeded"), name, "a-machine-with-a-long-name", "11m12s", error]
    columns = ["ID", "STATE", "TASK", "MACHINE", "AGE", "NOTE"]
    assert print_table(columns, [row], flexible=["TASK"], optional=["MACHINE"]) == ["MACHINE"]
    _, *lines = click.unstyle(capsys.readouterr().out).splitlines()
    assert max(map(display_width, lines)) <= 80
    assert lines[0].startswith("5b3f2a1c.170  succeeded  ")
    assert " ".join(" ".join(lines).split()).endswith(f"_v2 11m12s {error}")
