"""A value means the same on the command line, in Python, in a TOML file and in the API, or is rejected."""

import json
import os
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from taskd import Client, task
from taskd.client import ApiError
from taskd.testing import recorded_tasks
from tests.support.cluster import Cluster, Daemon, cluster

ZONE = "XXX8"  # eight hours behind UTC
NOON_S = datetime.fromisoformat("2035-03-01T12:00:00-08:00").timestamp()
REJECTED = "refused"
# (option, value in TOML syntax, expected meaning)
VALUES: list[tuple[str, str, float | str]] = [
    ("at", '"2035-03-01T12:00:00"', NOON_S),
    ("at", "2035-03-01T12:00:00", NOON_S),
    ("at", '"2035-03-01 12:00"', NOON_S),
    ("at", '"2035-03-01"', NOON_S - 12 * 3600),
    ("at", "2035-03-01", NOON_S - 12 * 3600),
    ("at", '"2035-03-01T20:00:00Z"', NOON_S),
    ("at", "2035-03-01T21:00:00+01:00", NOON_S),
    ("at", f'"@{NOON_S:.0f}"', NOON_S),
    ("at", f"{NOON_S:.0f}", NOON_S),
    ("at", "20350301", NOON_S - 12 * 3600),
    ("at", '"01.03.2035"', REJECTED),
    ("at", '"2035-02-30"', REJECTED),
    ("timeout", "90", 90),
    ("timeout", '"90"', 90),
    ("timeout", "1.5", 1.5),
    ("timeout", '"1h30m"', 5400),
    ("timeout", '"10M"', 600),
    ("timeout", '"500ms"', 0.5),
    ("timeout", '"1:30"', REJECTED),
    ("timeout", "-1", REJECTED),
    ("timeout", "inf", REJECTED),
    ("timeout", "true", REJECTED),
    ("timeout", "1000000000000", REJECTED),
    ("memory", '"2GiB"', 2 << 30),
    ("memory", '"2G"', 2 << 30),
    ("memory", '"2GB"', 2e9),
    ("memory", '"1.5 gib"', 3 << 29),
    ("memory", "2097152", 2 << 20),
    ("memory", '"2097152"', 2 << 20),
    ("memory", "512", REJECTED),
    ("memory", "1.5", REJECTED),
    ("memory", '"-1G"', REJECTED),
]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("values"), 0) as started:
        yield started


@pytest.fixture(autouse=True)
def _in_another_zone() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", ZONE)
        time.tzset()
        yield
    time.tzset()


def submit_via_cli(daemon: Daemon, *args: str) -> str | None:
    env = {**os.environ, "TASKD_SOCKET": str(daemon.socket)}
    command = [sys.executable, "-m", "taskd", "submit", *args]
    process = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert "Traceback" not in process.stderr
    return "last" if process.returncode == 0 else None


def submit_via_python(daemon: Daemon, option: str, value: Any) -> str | None:
    with Client(str(daemon.socket)) as client:
        try:
            return client.submit_command(["true"], **{option: value}).id
        except ApiError, ValueError:
            return None


def submit_via_api(daemon: Daemon, option: str, value: Any) -> str | None:
    status, response = daemon.request(
        "POST", "/v1/tasks", json.loads(json.dumps({"argv": ["true"], option: value}, default=str))
    )
    return response["ids"][0] if status == 200 else None


def parsed_value(daemon: Daemon, option: str, task_id: str | None) -> Any:
    if task_id is None:
        return REJECTED
    detail = daemon.ok("GET", f"/v1/tasks/{task_id}")
    return {"at": detail["not_before"], "timeout": detail["timeout"], **detail["resources"]}[option]


@pytest.mark.parametrize(("option", "written", "expected"), VALUES)
def test_times_durations_and_sizes_parse_identically_in_cli_toml_python_and_api(
    lab: Cluster, tmp_path: Path, option: str, written: str, expected: Any
) -> None:
    head = lab.head
    value = tomllib.loads(f"value = {written}")["value"]
    (tmp_path / "tasks.toml").write_text(f'[task.one]\nargv = ["true"]\n{option} = {written}\n')
    parsed = {
        "command line": parsed_value(
            head, option, submit_via_cli(head, f"--{option}=" + written.strip('"'), "--", "true")
        ),
        "TOML": parsed_value(head, option, submit_via_cli(head, "--from-toml", str(tmp_path / "tasks.toml"))),
        "Python": parsed_value(head, option, submit_via_python(head, option, value)),
        "API": parsed_value(head, option, submit_via_api(head, option, value)),
    }
    assert expected in parsed.values()
    assert parsed["TOML"] == parsed["Python"]
    assert set(parsed.values()) <= {expected, REJECTED}, parsed


@task("same-values")
def store(text: str = "") -> None:
    """No worker has this handler."""


@pytest.mark.parametrize(
    ("options", "text"),
    [
        *(({option: tomllib.loads(f"value = {written}")["value"]}, "") for option, written, _ in VALUES),
        *(({"queue": queue}, "") for queue in ("mail", "", "two words")),
        ({"priority": 1 << 40}, ""),
        ({"retries": -1}, ""),
        ({"delay": 5, "at": "+1h"}, ""),
        ({"delay": "2h", "deadline": "1h"}, ""),
        ({"constraints": ["a=b=c in"]}, ""),
        ({"limits": ["no number"]}, ""),
        ({"labels": {"a b": "c"}}, ""),
        ({"send": ["a.txt"]}, ""),
        ({"fetch": ["a.txt"]}, ""),
        ({"software": "conda"}, ""),
        ({"input": "text"}, ""),
        pytest.param({}, "x" * (1 << 20), id="large params"),
    ],
)
def test_recorded_tasks_test_helper_rejects_same_options_as_real_cluster(
    lab: Cluster, options: dict[str, Any], text: str
) -> None:
    def is_rejected(submit: Any) -> bool:
        try:
            submit()
        except ApiError, ValueError:
            return True
        return False

    with Client(str(lab.head.socket)) as client:
        in_cluster = is_rejected(lambda: client.with_options(**options).submit(store, text=text))
    with recorded_tasks():
        assert is_rejected(lambda: store.with_options(**options).submit(text)) == in_cluster
