"""The table [defaults] of a TOML file takes what the table of a task takes."""

from pathlib import Path

import click
import pytest

from taskd.cli.task_file import read_pipeline
from taskd.client.draft import TaskDraft


def test_the_short_form_of_an_array_can_be_a_default(tmp_path: Path) -> None:
    file = tmp_path / "tasks.toml"
    file.write_text('[defaults]\narray = "1-3"\n[task.a]\nshell = "true"\narray.at_once = 2\n')
    (step,) = read_pipeline(str(file), TaskDraft()).steps
    assert step.task.array == {"numbers": "1-3", "at_once": 2}


@pytest.mark.parametrize("table", ["defaults", "task.b"])
@pytest.mark.parametrize("field", ["env", "labels"])
def test_a_text_in_place_of_a_table_is_refused(tmp_path: Path, table: str, field: str) -> None:
    file = tmp_path / "tasks.toml"
    file.write_text(f'[{table}]\n{field} = "A=1"\n[task.a]\nshell = "true"\n')
    with pytest.raises(click.UsageError, match="'A=1' must be a table"):
        read_pipeline(str(file), TaskDraft(env={"B": "2"}))
