"""Commands redact passwords in URLs and suggest --secret for password-like variables."""

import json
import sys
from pathlib import Path

import pytest

from tests.cli.conftest import Taskd
from tests.support.fake_daemon import FakeDaemon

MISTYPED_URLS = [
    "postgres:/taskd:hunter2@db",
    "postgres//taskd:hunter2@db",
    "taskd:hunter2@db",
    "postgresql://taskd:hunter2",
    "postgresql://taskd:hunter2/x@db/taskd",
    "postgresql://taskd:12/hunter2@db",
    "postgresql://taskd:12?hunter2@db",
    "postgresql://taskd:hunter2#x@db",
    "postgresql://taskd:[hunter2]@db",
    "postgresql://taskd:x@hunter2@db",
    "host=db password = hunter2",
]


@pytest.mark.parametrize("url", MISTYPED_URLS)
def test_malformed_database_url_is_rejected_without_leaking_password(taskd: Taskd, tmp_path: Path, url: str) -> None:
    pytest.importorskip("asyncpg")
    file = tmp_path / "taskd.toml"
    results = [taskd("store", "check", url), taskd("forward", url, "--status")]
    for value in (url, [url]):
        file.write_text(f"[store]\nurl = {json.dumps(value)}")
        results += [taskd("config", "check", str(file)), taskd("config", "show", "--config", str(file))]

    for result in results:
        assert (result.code != 0, "postgresql://" in result.err, "hunter2" in result.out + result.err) == (
            True,
            True,
            False,
        ), result


def test_password_is_redacted_from_url_in_wrong_setting(taskd: Taskd, tmp_path: Path) -> None:
    (tmp_path / "taskd.toml").write_text("[worker]\nslots = ['postgres:/taskd:hunter2@db']")
    assert "postgres:/taskd:***@db" in taskd("config", "check", str(tmp_path / "taskd.toml")).err


@pytest.mark.parametrize(
    ("variable", "has_hint"),
    [
        ("HF_TOKEN=hunter2", True),
        ("PGPASSWORD=hunter2", True),
        ("DB=mysql://a:hunter2@b", True),
        ("MAX_TOKENS=5", False),
    ],
)
def test_env_option_with_password_like_variable_suggests_secret_option(
    taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch, variable: str, has_hint: bool
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    result = taskd("submit", "--env", variable, "--", "true")
    assert (result.code, "--secret" in result.err, "hunter2" in result.err) == (0, has_hint, False)
