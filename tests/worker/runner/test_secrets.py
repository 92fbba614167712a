"""Secrets: access control, validation and injection into tasks."""

import asyncio
import os
import stat
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import HttpCall, Outcome, TaskSpec
from taskd.worker.runner.http import HttpRunner
from taskd.worker.runner.http_client import DirectCalls
from taskd.worker.runner.secrets import VALUE_BYTES_MAX, SecretRefused, Secrets
from tests.support.handler_harness import HandlerHarness, result_of
from tests.support.runner_harness import (
    USER,
    AttemptRecorder,
    CommandHarness,
    needs_root,
    new_key,
    traversable_directory,
)

VALUE = "hunter2-hunter2"


class Vault:
    """A directory of secrets."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(mode=0o700)
        self.secrets = Secrets(path)

    def add(self, name: str, value: str | bytes = VALUE + "\n", access: str | None = 'users = ["alice"]') -> Path:
        path = self.path / name
        path.write_bytes(value.encode() if isinstance(value, str) else value)
        path.chmod(0o600)
        if access is not None:
            (self.path / f"{name}.access").write_text(access)
            (self.path / f"{name}.access").chmod(0o600)
        return path

    async def inject(self, launch: LaunchRequest) -> LaunchRequest:
        return LaunchRequest(launch.key, await self.secrets.resolve(launch.spec))

    def rejection(self, name: str, owner: str = "alice", type: str = "command") -> str:
        with pytest.raises(SecretRefused) as caught:
            self.secrets.read_values(TaskSpec(type, owner=owner, secrets={"KEY": name}))
        assert VALUE not in str(caught.value)
        return str(caught.value)

    def value(self, name: str, owner: str = "alice", type: str = "command") -> str:
        return self.secrets.read_values(TaskSpec(type, owner=owner, secrets={"KEY": name}))["KEY"]


@pytest.fixture
def vault(tmp_path: Path) -> Vault:
    return Vault(tmp_path / "secrets")


def test_secret_is_restricted_to_listed_users_and_task_types(vault: Vault) -> None:
    vault.add("key", access='users = ["alice", "bob"]\ntypes = ["command"]')
    vault.add("open", "a\nb\n\n", access='users = ["*"]')
    vault.add("closed", access=None)
    vault.add("nobody", access="users = []")
    assert (vault.value("key"), vault.value("key", "bob")) == (VALUE, VALUE)
    assert vault.value("open", "anyone", "resize") == "a\nb\n", "only one trailing newline is stripped"
    assert "tasks of 'eve' may not use" in vault.rejection("key", "eve")
    assert "tasks of type 'resize' may not use" in vault.rejection("key", type="resize")
    assert """the secret 'closed': add users = ["NAME"] to closed.access""" in vault.rejection("closed")
    assert "may not use" in vault.rejection("nobody")
    assert "secret 'other' not found on this worker" in vault.rejection("other")


@pytest.mark.parametrize(
    "name",
    ["", ".", "..", "../secrets/key", "/etc/shadow", "a/b", ".hidden", "key\0", "key\n", "a" * 65, "key.access", "-x",
     "ключ"],
)  # fmt: skip
def test_unsafe_secret_names_are_rejected(vault: Vault, name: str) -> None:
    vault.add("key")
    assert "is not a valid secret name" in vault.rejection(name)


@pytest.mark.parametrize(
    "text",
    [
        "", "users", 'users = "alice"', "users = [1]", 'user = ["alice"]', "\xff",
        'users = ["alice"]\ntypes = "command"', 'users = ["alice"]\nmore = 1',
    ],
)  # fmt: skip
def test_invalid_access_file_denies_access(vault: Vault, text: str) -> None:
    vault.add("key")
    (vault.path / "key.access").write_bytes(text.encode("latin-1"))
    assert "cannot be used: key.access must contain" in vault.rejection("key")


def test_secret_files_with_unsafe_permissions_are_rejected(vault: Vault, tmp_path: Path) -> None:
    path = vault.add("key")
    for mode in (0o604, 0o602, 0o660, 0o644, 0o640, 0o610):
        path.chmod(mode)
        assert "key must belong to root or taskd and be accessible only to its owner" in vault.rejection("key")
        assert "set its mode to 600" in vault.rejection("key")
    path.chmod(0o600)
    for mode in (0o602, 0o640):
        (vault.path / "key.access").chmod(mode)
        assert "key.access must belong to root or taskd and be accessible only to its owner" in vault.rejection("key")
    (vault.path / "key.access").chmod(0o600)
    for mode in (0o755, 0o750, 0o710):
        vault.path.chmod(mode)
        assert "set its mode to 700" in vault.rejection("key"), "its group contains every user who may submit"
    vault.path.chmod(0o700)
    assert vault.value("key") == VALUE
    if os.geteuid() == 0:
        os.chown(path, 65534, 65534)
        assert "must belong to root or taskd" in vault.rejection("key")


def test_secret_can_be_restricted_to_tasks_submitted_on_a_scheduler_machine(vault: Vault) -> None:
    """Holders of the worker key can submit as any user and read the output."""
    vault.add("key", access='users = ["alice"]\norigin = "scheduler"')
    assert vault.value("key") == VALUE
    from_worker = TaskSpec("command", owner="alice", secrets={"KEY": "key"}, origin="worker")
    with pytest.raises(SecretRefused, match="only for tasks submitted on a scheduler's machine"):
        vault.secrets.read_values(from_worker)
    vault.add("odd", access='users = ["alice"]\norigin = "worker"')
    assert "cannot be used" in vault.rejection("odd")


def test_secret_must_be_small_regular_text_file(vault: Vault, tmp_path: Path) -> None:
    outside = vault.add("real")
    os.symlink(outside, vault.path / "link")
    os.mkfifo(vault.path / "pipe")
    os.mkdir(vault.path / "directory")
    vault.add("binary", b"\xff\xfe")
    vault.add("nul", b"a\0b")
    vault.add("large", b"x" * (VALUE_BYTES_MAX + 1))
    assert "cannot be read" in vault.rejection("link")
    assert "is not a regular file" in vault.rejection("pipe")
    assert "is not a regular file" in vault.rejection("directory")
    assert "is not text" in vault.rejection("binary")
    assert "NUL" in vault.rejection("nul")
    assert "larger than" in vault.rejection("large")
    assert stat.S_ISFIFO(os.stat(vault.path / "pipe").st_mode)


async def test_missing_secrets_directory_fails_only_tasks_with_secrets(tmp_path: Path) -> None:
    with pytest.raises(SecretRefused, match=r"this worker has no secrets: directory .* not found"):
        Secrets(tmp_path / "none").read_values(TaskSpec("command", secrets={"A": "b"}))
    assert await Secrets(tmp_path / "none").resolve(spec := TaskSpec("command")) is spec


# -- Injection into tasks ----------------------------------------------------------------------------------------------


def launch_request(type: str, **spec: Any) -> LaunchRequest:
    return LaunchRequest(new_key(), TaskSpec(type, owner="alice", secrets={"KEY": "key"}, **spec))


async def test_command_gets_secret_only_in_environment_variable(vault: Vault, tmp_path: Path) -> None:
    vault.add("key")
    async with CommandHarness(tmp_path) as harness:
        launch = await vault.inject(launch_request("command",
        shell='test "$KEY" = "$WANTED"; tr "\\0" " " < /proc/$$/cmdline',
                                       env={"WANTED": VALUE}))  # fmt: skip
        harness.runner.start([launch])
        finished = await harness.wait_finished(launch.key)
    assert finished.outcome is Outcome.OK
    assert VALUE not in finished.stdout
    assert VALUE.encode() not in finished.event.report


async def assert_missing_program_hides_secret(vault: Vault, harness: CommandHarness) -> None:
    """Start a nonexistent program with a secret as its PATH, and check that the report does not leak it."""
    vault.add("key")
    spec = TaskSpec("command", owner="alice", argv=("no-such-program",), secrets={"PATH": "key"})
    launch = await vault.inject(LaunchRequest(new_key(), spec))
    harness.runner.start([launch])
    finished = await harness.wait_finished(launch.key)
    assert finished.outcome is Outcome.SPAWN_FAILED
    assert b"there is no program 'no-such-program' on this worker (PATH is a secret)" in finished.event.report
    assert VALUE.encode() not in finished.event.report


async def test_missing_program_error_does_not_leak_secret(vault: Vault, tmp_path: Path) -> None:
    async with CommandHarness(tmp_path) as harness:
        await assert_missing_program_hides_secret(vault, harness)


@needs_root
async def test_missing_program_error_does_not_leak_secret_as_task_user(vault: Vault) -> None:
    with traversable_directory() as directory:
        async with CommandHarness(directory, user=USER) as harness:
            await assert_missing_program_hides_secret(vault, harness)


@needs_root
async def test_command_run_as_task_user_gets_its_secret(vault: Vault) -> None:
    vault.add("key")
    with traversable_directory() as directory:
        async with CommandHarness(directory, user=USER) as harness:
            launch = await vault.inject(
                launch_request("command", shell='test "$KEY" = "$WANTED"', env={"WANTED": VALUE})
            )
            harness.runner.start([launch])
            assert (await harness.wait_finished(launch.key)).outcome is Outcome.OK


async def test_secret_of_one_handler_call_is_not_visible_to_next_call(vault: Vault, tmp_path: Path) -> None:
    vault.add("key", access='users = ["alice"]\ntypes = ["tell_secret"]')
    async with HandlerHarness(tmp_path) as harness:
        launch = await vault.inject(launch_request("tell_secret", params=b'{"name": "KEY"}'))
        harness.pool.start([launch])
        assert result_of(await harness.wait_finished(launch.key)) == [VALUE, False, False]
        after = await harness.run("tell_secret", name="KEY")
        assert (after.outcome, after.error.type) == (Outcome.EXCEPTION, "LookupError")
        assert "the task has no secret 'KEY'" in after.error.message


async def test_secrets_are_substituted_into_http_headers(vault: Vault) -> None:
    seen: list[str] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}")
        await writer.drain()
        writer.close()

    vault.add("key", access='users = ["alice"]')
    server = await asyncio.start_server(respond, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    headers = {"Authorization": "Bearer ${KEY}", "X-Other": "${OTHER} $KEY {KEY}"}
    call = HttpCall(f"http://127.0.0.1:{port}/x", headers=headers)
    recorder = AttemptRecorder()
    runner = HttpRunner(recorder.on_progress, DirectCalls())
    await runner.open()
    launch = await vault.inject(launch_request("http", http=call))
    runner.start([launch])
    assert (await recorder.wait_finished(launch.key)).outcome is Outcome.OK
    assert f"Authorization: Bearer {VALUE}\r\n" in seen[0]
    assert "X-Other: ${OTHER} $KEY {KEY}\r\n" in seen[0]
    await runner.close()
    server.close()
    await server.wait_closed()


async def test_secret_containing_crlf_fails_call_without_leaking(vault: Vault) -> None:
    vault.add("key", "one\r\nX-Injected: two", access='users = ["alice"]')
    recorder = AttemptRecorder()
    runner = HttpRunner(recorder.on_progress, DirectCalls())
    await runner.open()
    launch = await vault.inject(launch_request("http", http=HttpCall("http://127.0.0.1:9/", headers={"A": "${KEY}"})))
    runner.start([launch])
    finished = await recorder.wait_finished(launch.key)
    assert finished.outcome is not Outcome.OK
    assert "X-Injected" not in finished.error.message
    await runner.close()
