"""Hostile and malformed config files.

Each case has the file's content and the expected message of `taskd config check`, which prints one line per error, sets
its exit code, and never prints a traceback. Some cases are valid and must remain so.
"""

import os
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.cli import main

VALID = "no errors"
INVALID_TOML = "is not valid TOML"
MEMORY_BYTES_MAX = 1 << 30

CASES: dict[str, tuple[bytes, str]] = {
    "nothing": (b"", VALID),
    "valid config": (b'[node]\nname = "a"\n', VALID),
    # Invalid TOML.
    "plain text": (b"hello there", INVALID_TOML),
    "binary": (bytes(range(256)), INVALID_TOML),
    "a NUL": (b'[node]\nname = "a\0b"', INVALID_TOML),
    "Latin-1": (b'[node]\nname = "\xe4"', INVALID_TOML),
    "UTF-16": ('[node]\nname = "a"'.encode("utf-16"), INVALID_TOML),
    "a section twice": (b"[node]\n[node]", INVALID_TOML),
    "a key twice": (b'[node]\nname = "a"\nname = "b"', INVALID_TOML),
    "100,000 brackets": (b"[node]\nname = " + b"[" * 100_000, INVALID_TOML),
    "5,000 nested tables": (b"[node]\nname = " + b"{a = " * 5000, INVALID_TOML),
    "a key of 100,000 parts, which would take 40 GB": (b"a." * 100_000 + b"b = 1", "more than 2000 dots"),
    "a number of 5,000 digits": (b"[scheduler]\nqueued_max = " + b"9" * 5000, INVALID_TOML),
    "30 MB comment": (b"#" + b"x" * (30 << 20), "more than 1048576 bytes"),
    # Unknown sections and keys.
    "an unknown section": (b'[nodes]\nname = "a"', "[nodes]: there is no such section; did you mean node?"),
    "an unknown key": (b'[node]\nnaem = "a"', "[node] naem: there is no such key; did you mean name?"),
    "a key without its section": (b'name = "a"', "write it below [node]"),
    "a key in another section": (b"[worker]\nheartbeat_s = 1", "it belongs in [network]"),
    "a value for a section": (b"node = 1", "node must be a section"),
    "terminal escape in section name": (b'["\\u001b[2J"]\na = 1', "\\x1b[2J"),
    # Types and ranges.
    "number instead of string": (b"[node]\nname = 1", "[node] name = 1: must be up to 63 letters"),
    "list instead of string": (b'[node]\nname = ["a"]', 'name = ["a"]: must be'),
    "string instead of list": (b'[network]\njoin = "a"', "must be a list"),
    "boolean instead of number": (b"[network]\nheartbeat_s = true", "must be a number of seconds"),
    "date instead of number": (b"[network]\nheartbeat_s = 2026-01-01", "must be a number of seconds"),
    "float instead of integer": (b"[scheduler]\nqueued_max = 1.5", "must be an integer"),
    "negative number": (b"[scheduler]\nqueued_max = -1", "must be an integer from 1"),
    "NaN": (b"[network]\nheartbeat_s = nan", "must be a number of seconds"),
    "infinity": (b"[network]\npeer_timeout_s = inf", "must be a number of seconds"),
    "non-numeric size": (b'[worker]\nmemory = "lots"', "must be a size"),
    "ten thousand years": (b'[scheduler]\nfinished_age_max = "520000w"', "must be a duration"),
    "a line break in a name": (b'[node]\nname = "a\\nb"', "must be up to 63 letters"),
    "terminal escape in name": (b'[node]\nname = "\\u001b[2J"', "must be up to 63 letters"),
    # Paths, addresses, and values that could reach a shell.
    "relative path": (b'[node]\nstate_dir = "../../etc"', "must be an absolute path"),
    "a path with a NUL": (b'[node]\nstate_dir = "/tmp/a\\u0000b"', "must be an absolute path"),
    "a path of 10,000 characters": (b'[node]\nstate_dir = "/' + b"a" * 10_000 + b'"', "must be an absolute path"),
    "port out of range": (b'[network]\nlisten = ["127.0.0.1:99999"]', "'127.0.0.1:99999' is invalid"),
    "URL instead of address": (b'[network]\njoin = ["http://a"]', "'http://a' is invalid"),
    "a thousand addresses": (
        b"[network]\njoin = [" + b",".join(b'"a%d"' % number for number in range(1000)) + b"]",
        "at most 256",
    ),
    "socket mode without owner access": (b'[api]\nsocket_mode = "0066"', "must be octal permissions"),
    "a mode as a number": (b"[api]\nsocket_mode = 432", "must be octal permissions"),
    "shell injection in user name": (b'[worker]\ntask_user = "root; rm -r /"', "must be the name of a user"),
    "code injection in module name": (b'[worker]\nhandlers = ["os; import x"]', "must be a list"),
    "a module that is a path": (b'[worker]\nhandlers = ["../evil"]', "must be a list"),
    "dynamic loader variable": (b'[worker]\nenvironment = ["LD_PRELOAD"]', "'LD_PRELOAD' is invalid"),
    "all variables": (b'[worker]\nenvironment = ["*"]', "'*' is invalid"),
    "cpus in resources table": (b"[worker.resources]\ncpus = 1", "cpus is not allowed in this table"),
    "negative resource quantity": (b"[worker.resources]\ntape = -1", "'tape' is invalid"),
    # Conflicting settings.
    "timeout below heartbeat interval": (b"[network]\nheartbeat_s = 5\npeer_timeout_s = 1", "at least twice"),
    "a certificate without its key": (b'[api]\ncertificate = "/a"', "specify both the certificate and its key"),
    # A key does not belong here, and is not shown.
    "a cluster key": (b'[node]\nid = "taskd-scheduler-key-v1:abcdef"', "id = (a key): must be"),
}

ConfigChecker = Callable[[Path], tuple[int, str]]


@pytest.fixture
def check_config(capsys: pytest.CaptureFixture[str]) -> ConfigChecker:
    """A function that checks a config file in-process, and returns the exit code and all output."""

    def check(path: Path) -> tuple[int, str]:
        code = main.run(["config", "check", str(path)])
        out, err = capsys.readouterr()
        return code, out + err

    return check


@pytest.fixture(autouse=True)
def _memory_limit() -> object:
    """Limit memory, so that a runaway allocation fails the test instead of exhausting the machine."""
    before = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (4 * MEMORY_BYTES_MAX, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_DATA, before)


@pytest.mark.parametrize("row", CASES)
def test_config_check_reports_each_hostile_file(row: str, tmp_path: Path, check_config: ConfigChecker) -> None:
    content, expected = CASES[row]
    path = tmp_path / "taskd.toml"
    path.write_bytes(content)
    code, text = check_config(path)
    assert expected in text
    assert code == (0 if expected == VALID else 1)
    assert "a bug" not in text
    assert "\x1b" not in text
    assert len(text) < 1000
    assert expected == VALID or str(path) in text


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda path: None, "there is no such file"),
        (lambda path: path.mkdir(), "cannot be read: Is a directory"),
        (lambda path: path.symlink_to(path), "cannot be read: Too many levels"),
        (lambda path: path.symlink_to("/dev/zero"), "more than 1048576 bytes"),
        (lambda path: path.symlink_to("/dev/null"), VALID),
        (lambda path: path.symlink_to("nowhere"), "there is no such file"),
    ],
    ids=["none", "a directory", "symlink loop", "endless zeros", "nothing", "dangling symlink"],
)
def test_config_check_handles_missing_files_directories_devices_and_broken_symlinks(
    make: Callable[[Path], object], says: str, tmp_path: Path, check_config: ConfigChecker
) -> None:
    path = tmp_path / "taskd.toml"
    make(path)
    code, text = check_config(path)
    if code == 2:  # Argument validation rejected the path first.
        assert "directory" in text
        return
    assert says in text
    assert code == (0 if says == VALID else 1)


@pytest.mark.skipif(os.geteuid() != 0, reason="the check applies only to root")
def test_root_rejects_world_writable_config_and_handlers(tmp_path: Path, check_config: ConfigChecker) -> None:
    path, handlers = tmp_path / "taskd.toml", tmp_path / "handlers"
    handlers.mkdir()
    path.write_text(f'[worker]\nhandler_path = ["{handlers}"]\n')
    assert check_config(path)[0] == 0
    handlers.chmod(0o1777)
    code, text = check_config(path)
    assert (code, f"every user can write to {handlers}" in text) == (1, True), text
    handlers.chmod(0o755)
    path.chmod(0o666)
    code, text = check_config(path)
    assert (code, f"{path}: every user can write to it" in text) == (1, True), text


def test_world_writable_handler_path_is_rejected_for_non_root(
    tmp_path: Path, check_config: ConfigChecker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 999)
    path, handlers = tmp_path / "taskd.toml", tmp_path / "handlers"
    handlers.mkdir()
    handlers.chmod(0o777)
    path.write_text(f'[worker]\nhandler_path = ["{handlers}"]\n')
    assert f"every user can write to {handlers}" in check_config(path)[1]


@pytest.mark.parametrize(
    "url", ["postgresql://taskd:hunter2@db1/taskd", "postgres://db1/taskd?password=hunter2", "pg://a:hunter2 @@db1"]
)
@pytest.mark.parametrize("command", [("check",), ("show",), ("show", "--json")])
def test_database_password_is_not_printed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], url: str, command: tuple[str, ...]
) -> None:
    path = tmp_path / "taskd.toml"
    path.write_text(f'[store]\nurl = "{url}"\n')
    main.run(["config", *command, "--config", str(path)])
    printed = "".join(capsys.readouterr())
    assert "db1" in printed
    assert "hunter2" not in printed


def test_daemon_does_not_start_with_hostile_config(tmp_path: Path) -> None:
    path = tmp_path / "taskd.toml"
    path.write_bytes(CASES["a key of 100,000 parts, which would take 40 GB"][0] + b"\n[node]\nnaem = 1")
    process = subprocess.run(
        [sys.executable, "-m", "taskd", "start", "--role", "worker", "--config", str(path)],
        env={**os.environ, "TASKD_NODE_STATE_DIR": str(tmp_path / "state")}, capture_output=True, text=True,
        timeout=60, check=False,
    )  # fmt: skip
    assert process.returncode == 2  # The service manager is configured not to restart on this code.
    assert process.stderr.startswith(f"taskd: {path}: is not a configuration")
    assert not (tmp_path / "state").exists()


def test_hostile_config_table_has_at_least_25_cases() -> None:
    assert len(CASES) >= 25
