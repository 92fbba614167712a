"""Configuration passed to the daemon's components at startup."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.config.settings import Config
from taskd.core.settings import SchedulerSettings
from taskd.daemon.main import check_host_name
from taskd.daemon.startup import scheduler_settings
from taskd.errors import ConfigError

# [scheduler] settings that the core does not use, and core settings that are not configurable.
CONFIG_ONLY = {"free_disk_min_bytes"}  # Checked before a request reaches the core.
CORE_ONLY = {
    "history_age_max_s",
    "history_rows_max",
    "preemption_wait_s",
    "preemption_exempt_s",
    "is_shared",
    "window",
}  # for tests
RENAMED = {"finished_age_max": "finished_age_max_s"}


def test_every_scheduler_config_setting_is_passed_to_scheduling_core() -> None:
    config = Config()
    defaults = config.scheduler
    changed: dict[str, Any] = {
        name: getattr(defaults, name) + 1 for name in defaults.__struct_fields__ if name != "user_max"
    }
    changed["user_max"] = {"gpus": 4}
    settings = scheduler_settings(replace(config, scheduler=replace(defaults, **changed)))
    expected = {RENAMED.get(name, name): value for name, value in changed.items() if name not in CONFIG_ONLY}
    assert {name: getattr(settings, name) for name in expected} == expected
    assert set(SchedulerSettings.__struct_fields__) == set(expected) | CORE_ONLY


@pytest.mark.parametrize("name", ["lab\x1b[2J", "lab\udcff"], ids=["a control character", "not UTF-8"])
def test_invalid_host_name_is_config_error(name: str) -> None:
    check_host_name("büro-1.example.org")
    with pytest.raises(ConfigError, match="hostnamectl"):
        check_host_name(name)
