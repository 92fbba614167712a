"""Task files: defaults, validation, and merging with command-line options."""

from pathlib import Path

import click
import pytest

from taskd.cli.task_file import FIELDS, read_pipeline
from taskd.client.draft import TaskDraft
from tests.cli.conftest import Taskd
from tests.support.fake_daemon import FakeDaemon


def test_array_range_in_defaults_merges_with_array_settings_of_task(tmp_path: Path) -> None:
    file = tmp_path / "tasks.toml"
    file.write_text('[defaults]\narray = "1-3"\n[task.a]\nshell = "true"\narray.max_concurrent = 2\n')
    (step,) = read_pipeline(str(file), TaskDraft()).steps
    assert step.task.array == {"numbers": "1-3", "max_concurrent": 2}


@pytest.mark.parametrize("table", ["defaults", "task.b"])
@pytest.mark.parametrize("field", ["env", "labels"])
def test_env_or_labels_given_as_string_instead_of_toml_table_is_rejected(
    tmp_path: Path, table: str, field: str
) -> None:
    file = tmp_path / "tasks.toml"
    file.write_text(f'[{table}]\n{field} = "A=1"\n[task.a]\nshell = "true"\n')
    with pytest.raises(click.UsageError, match="'A=1' must be a table"):
        read_pipeline(str(file), TaskDraft(env={"B": "2"}))


@pytest.mark.sampled
@pytest.mark.parametrize("value", ["5", "true", '"x"', "[5]", "[[5]]", "{x = 5}", "2030-01-01"])
@pytest.mark.usefixtures("daemon")
def test_wrongly_typed_field_never_causes_internal_error(taskd: Taskd, tmp_path: Path, value: str) -> None:
    file = tmp_path / "tasks.toml"
    for field in FIELDS:
        file.write_text(f'[defaults]\nargv = ["echo", "{{n}}"]\neach = "n=1"\n[task.a]\n{field} = {value}')
        assert "bug in taskd" not in taskd("submit", "--from-toml", str(file), "--send", str(file)).err, field


def test_ambiguous_dependency_name_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "tasks.toml"
    chain = '[defaults]\nname = "train"\n[task.a]\n[task.b]\nafter = "a"\n'
    file.write_text(chain)
    assert len(read_pipeline(str(file), TaskDraft()).steps) == 2
    file.write_text(chain + "[task.other]")
    with pytest.raises(click.UsageError, match="are both named 'train'"):
        read_pipeline(str(file), TaskDraft())


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("--from-toml", 'task.a = {argv = ["true"], env = {A = "1"}, fetch = ["model"], after = []}'),
        ("--from-json", '{"argv": ["true"], "env": {"A": "1"}, "fetch": ["model"], "after": []}'),
    ],
)
def test_cli_options_are_merged_into_task_file(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path, option: str, text: str
) -> None:
    file = tmp_path / "tasks"
    file.write_text(text)
    earlier = taskd("submit", "true").out.strip()
    assert taskd("submit", "-q", option, str(file), "--env", "B=2", "--fetch", "log", "--after", earlier).code == 0
    (task,) = daemon.bodies[-1]
    assert (task["env"], task["fetch"], task["after"]) == ({"A": "1", "B": "2"}, ["model", "log"], [earlier])
