"""Following the advice in a configuration error yields a valid setting with the intended value."""

from pathlib import Path

import pytest

from taskd.config import rules
from taskd.config.services import ServiceDeclaration
from taskd.config.settings import SETTINGS, Config, get_setting, load
from taskd.errors import ConfigError
from taskd.util.formats.urls import STORE_URL_EXAMPLE
from tests.support.advice import Remedy

FILE_CASES = {
    "a duration": Remedy(
        "node.key_grace = 'long'",
        r"such as (\S+) or (\S+), .* to \S+",
        "node.key_grace = ADVICE",
        [{"node.key_grace": 7 * 86400}, {"node.key_grace": 5400}],
    ),
    "a size": Remedy(
        "worker.memory = 'much'",
        r"such as (\S+) or (\S+),",
        "worker.memory = ADVICE",
        [{"worker.memory": 512 << 20}, {"worker.memory": 2 << 30}],
    ),
    "the largest size": Remedy(
        "worker.memory = -1", "from .* to (.*)", "worker.memory = 'ADVICE'", [{"worker.memory": 1 << 50}]
    ),
    "a service": Remedy(
        "worker.services.a = 'h'",
        'such as (".*?")',
        "worker.services.a = ADVICE",
        [{"worker.services": {"a": ServiceDeclaration("http://127.0.0.1:8765/execute", ("a",))}}],
    ),
    "the default mode": Remedy("api.socket_mode = 660", r"such as (\S+),", "api.socket_mode = ADVICE", [{}]),
    "a module": Remedy(
        "worker.handlers = ['a/b.py']",
        r"such as ([\w.]+)",
        "worker.handlers = ['ADVICE']",
        [{"worker.handlers": ("myapp.tasks",)}],
    ),
    "a database": Remedy(
        "store.url = 'db'", r"such as (\S+)", "store.url = 'ADVICE'", [{"store.url": STORE_URL_EXAMPLE}]
    ),
    "hours": Remedy(
        "worker.hours = ['nights']",
        'such as (".*?") or (".*?")',
        "worker.hours = [ADVICE]",
        [{"worker.hours": ("Mon-Fri 19:00-07:00",)}, {"worker.hours": ("Sat-Sun",)}],
    ),
    "a certificate alone": Remedy(
        "api.certificate = '/c'",
        r", (\S+) = .* specify both",
        "api.certificate = '/c'\nADVICE = '/k'",
        [{"api.certificate": "/c", "api.certificate_key": "/k"}],
    ),
    "a section as a key": Remedy("worker = true", r"write (\S+) above", "ADVICE\nslots = 3", [{"worker.slots": 3}]),
    "an unknown key": Remedy("worker.xyz = 3", r"valid keys are (\w+)", "worker.ADVICE = 3", [{"worker.slots": 3}]),
    "a key without a section": Remedy("slots = 3", "below (.*)", "ADVICE\nslots = 3", [{"worker.slots": 3}]),
    "an unknown section": Remedy(
        "xyz.name = 'a'", r"valid sections are (\w+)", "ADVICE.name = 'a'", [{"node.name": "a"}]
    ),
}
VARIABLE_CASES = {
    "a variable without a section": Remedy("TASKD_SLOTS", r"you mean (\w+)", "ADVICE", [3]),
    "a misspelt section": Remedy("TASKD_WORKERS_SLOTS", r"the section (\w+)", "TASKD_ADVICE_SLOTS", [3]),
}


@pytest.mark.parametrize("name", FILE_CASES)
def test_fix_suggested_by_config_file_error_yields_valid_config(tmp_path: Path, name: str) -> None:
    def changed_by(text: str) -> dict[str, object]:
        (tmp_path / "taskd.toml").write_text(text)
        config = load(tmp_path / "taskd.toml", {})
        return {
            key: get_setting(config, key) for key in SETTINGS if get_setting(config, key) != get_setting(Config(), key)
        }

    remedy = FILE_CASES[name]
    with pytest.raises(ConfigError) as caught:
        changed_by(remedy.invalid_input)
    assert [changed_by(text) for text in remedy.inputs_after(caught.value.message)] == remedy.values


@pytest.mark.parametrize("name", VARIABLE_CASES)
def test_name_suggested_for_misspelled_environment_variable_works(name: str) -> None:
    remedy = VARIABLE_CASES[name]
    with pytest.raises(ConfigError) as caught:
        load("/dev/null", {remedy.invalid_input: "3"})
    variables = remedy.inputs_after(caught.value.message)
    assert [load("/dev/null", {variable: "3"}).worker.slots for variable in variables] == remedy.values


def test_service_url_cannot_be_a_list() -> None:
    rule = rules.http_url()
    with pytest.raises(ValueError):  # noqa: PT011  # A rule's error has no message.
        rule.read("http://a:1/run,http://b:1/run")
    assert rule.read("http://a:1/run?mirrors=http://b,http://c")
