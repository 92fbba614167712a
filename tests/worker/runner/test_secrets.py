"""Secrets: access control, validation and injection into tasks."""

from __future__ import annotations

import asyncio
import os
import stat
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import HttpCall, Outcome, TaskSpec
from taskd.worker.runner.http import DirectCalls, HttpRunner
from taskd.worker.runner.secrets import VALUE_BYTES_MAX, SecretRefused, Secrets
from tests.support.handler_stage import HandlerStage, result_of
from tests.support.stage import USER, Audience, Stage, needs_root, new_key, open_directory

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

    async def into(self, begin: LaunchRequest) -> LaunchRequest:
        return LaunchRequest(begin.key, await self.secrets.resolve(begin.spec))

    def refusal(self, name: str, owner: str = "alice", type: str = "command") -> str:
        with pytest.raises(SecretRefused) as caught:
            self.secrets.read_values(TaskSpec(type, owner=owner, secrets={"KEY": name}))
        assert VALUE not in str(caught.value)
        return str(caught.value)

    def value(self, name: str, owner: str = "alice", type: str = "command") -> str:
        return self.secrets.read_values(TaskSpec(type, owner=owner, secrets={"KEY": name}))["KEY"]


@pytest.fixture
def vault(tmp_path: Path) -> Vault:
    return Vault(tmp_path / "secrets")


def test_a_secret_is_only_for_the_listed_users_and_types(vault: Vault) -> None:
    vault.add("key", access='users = ["alice", "bob"]\ntypes = ["command"]')
    vault.add("open", "a\nb\n\n", access='users = ["*"]')
    vault.add("closed", access=None)
    vault.add("nobody", access="users = []")
    assert (vault.value("key"), vault.value("key", "bob")) == (VALUE, VALUE)
    assert vault.value("open", "anyone", "resize") == "a\nb\n", "only one trailing newline is stripped"
    assert "tasks of 'eve' may not use" in vault.refusal("key", "eve")
    assert "tasks of type 'resize' may not use" in vault.refusal("key", type="resize")
    assert """the secret 'closed': write users = ["NAME"] into closed.access""" in vault.refusal("closed")
    assert "may not use" in vault.refusal("nobody")
    assert "no secret 'other' on this worker" in vault.refusal("other")


@pytest.mark.parametrize(
    "name",
    ["", ".", "..", "../secrets/key", "/etc/shadow", "a/b", ".hidden", "key\0", "key\n", "a" * 65, "key.access", "-x",
     "ключ"],
)  # fmt: skip
def test_names_that_lead_elsewhere_are_refused(vault: Vault, name: str) -> None:
    vault.add("key")
    assert "cannot be the name of a secret" in vault.refusal(name)


@pytest.mark.parametrize(
    "text",
    [
        "", "users", 'users = "alice"', "users = [1]", 'user = ["alice"]', "\xff",
        'users = ["alice"]\ntypes = "command"', 'users = ["alice"]\nmore = 1',
    ],
)  # fmt: skip
def test_an_invalid_access_file_allows_nothing(vault: Vault, text: str) -> None:
    vault.add("key")
    (vault.path / "key.access").write_bytes(text.encode("latin-1"))
    assert "cannot be used: key.access must contain" in vault.refusal("key")


def test_files_that_others_can_touch_are_refused(vault: Vault, tmp_path: Path) -> None:
    path = vault.add("key")
    for mode in (0o604, 0o602, 0o660, 0o644, 0o640, 0o610):
        path.chmod(mode)
        assert "key must belong to root or taskd, and be accessible only to its owner" in vault.refusal("key")
        assert "set its mode to 600" in vault.refusal("key")
    path.chmod(0o600)
    for mode in (0o602, 0o640):
        (vault.path / "key.access").chmod(mode)
        assert "key.access must belong to root or taskd, and be accessible only to its owner" in vault.refusal("key")
    (vault.path / "key.access").chmod(0o600)
    for mode in (0o755, 0o750, 0o710):
        vault.path.chmod(mode)
        assert "set its mode to 700" in vault.refusal("key"), "its group contains every user who may submit"
    vault.path.chmod(0o700)
    assert vault.value("key") == VALUE
    if os.geteuid() == 0:
        os.chown(path, 65534, 65534)
        assert "must belong to root or taskd" in vault.refusal("key")


def test_a_secret_can_be_denied_to_holders_of_the_worker_key(vault: Vault) -> None:
    """Holders of the worker key can submit as any user and read the output."""
    vault.add("key", access='users = ["alice"]\norigin = "scheduler"')
    assert vault.value("key") == VALUE
    foreign = TaskSpec("command", owner="alice", secrets={"KEY": "key"}, origin="worker")
    with pytest.raises(SecretRefused, match="only for tasks submitted on a scheduler's machine"):
        vault.secrets.read_values(foreign)
    vault.add("odd", access='users = ["alice"]\norigin = "worker"')
    assert "cannot be used" in vault.refusal("odd")


def test_a_secret_that_is_not_a_small_text_file_is_refused(vault: Vault, tmp_path: Path) -> None:
    outside = vault.add("real")
    os.symlink(outside, vault.path / "link")
    os.mkfifo(vault.path / "pipe")
    os.mkdir(vault.path / "directory")
    vault.add("binary", b"\xff\xfe")
    vault.add("nul", b"a\0b")
    vault.add("large", b"x" * (VALUE_BYTES_MAX + 1))
    assert "cannot be read" in vault.refusal("link")
    assert "is not a regular file" in vault.refusal("pipe")
    assert "is not a regular file" in vault.refusal("directory")
    assert "is not text" in vault.refusal("binary")
    assert "NUL" in vault.refusal("nul")
    assert "larger than" in vault.refusal("large")
    assert stat.S_ISFIFO(os.stat(vault.path / "pipe").st_mode)


async def test_a_worker_without_secrets_says_so(tmp_path: Path) -> None:
    with pytest.raises(SecretRefused, match="this worker has no secrets: there is no directory"):
        Secrets(tmp_path / "none").read_values(TaskSpec("command", secrets={"A": "b"}))
    assert await Secrets(tmp_path / "none").resolve(plain := TaskSpec("command")) is plain


# -- Injection into tasks ----------------------------------------------------------------------------------------------


def begin(type: str, **spec: Any) -> LaunchRequest:
    return LaunchRequest(new_key(), TaskSpec(type, owner="alice", secrets={"KEY": "key"}, **spec))


async def test_a_command_gets_a_secret_only_in_its_variable(vault: Vault, tmp_path: Path) -> None:
    vault.add("key")
    async with Stage(tmp_path) as stage:
        known = await vault.into(begin("command", shell='test "$KEY" = "$WANTED"; tr "\\0" " " < /proc/$$/cmdline',
                                       env={"WANTED": VALUE}))  # fmt: skip
        stage.kind.start([known])
        end = await stage.end_of(known.key)
    assert end.outcome is Outcome.OK
    assert VALUE not in end.stdout
    assert VALUE.encode() not in end.told.report


async def of_no_program(vault: Vault, stage: Stage) -> None:
    """Start a nonexistent program with a secret as its PATH, and check that the report does not leak it."""
    vault.add("key")
    spec = TaskSpec("command", owner="alice", argv=("no-such-program",), secrets={"PATH": "key"})
    known = await vault.into(LaunchRequest(new_key(), spec))
    stage.kind.start([known])
    end = await stage.end_of(known.key)
    assert end.outcome is Outcome.SPAWN_FAILED
    assert b"there is no program 'no-such-program' on this worker (PATH is a secret)" in end.told.report
    assert VALUE.encode() not in end.told.report


async def test_a_missing_program_reveals_no_secret(vault: Vault, tmp_path: Path) -> None:
    async with Stage(tmp_path) as stage:
        await of_no_program(vault, stage)


@needs_root
async def test_a_missing_program_of_another_user_reveals_no_secret(vault: Vault) -> None:
    with open_directory() as directory:
        async with Stage(directory, user=USER) as stage:
            await of_no_program(vault, stage)


@needs_root
async def test_a_command_of_another_user_gets_its_secret(vault: Vault) -> None:
    vault.add("key")
    with open_directory() as directory:
        async with Stage(directory, user=USER) as stage:
            known = await vault.into(begin("command", shell='test "$KEY" = "$WANTED"', env={"WANTED": VALUE}))
            stage.kind.start([known])
            assert (await stage.end_of(known.key)).outcome is Outcome.OK


async def test_a_handler_reads_its_secret_and_the_next_call_cannot(vault: Vault, tmp_path: Path) -> None:
    vault.add("key", access='users = ["alice"]\ntypes = ["tell_secret"]')
    async with HandlerStage(tmp_path) as stage:
        known = await vault.into(begin("tell_secret", params=b'{"name": "KEY"}'))
        stage.pool.start([known])
        assert result_of(await stage.end_of(known.key)) == [VALUE, False, False]
        after = await stage.run("tell_secret", name="KEY")
        assert (after.outcome, after.error.type) == (Outcome.EXCEPTION, "LookupError")
        assert "the task has no secret 'KEY'" in after.error.message


async def test_secrets_are_filled_into_headers_that_refer_to_them(vault: Vault) -> None:
    seen: list[str] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}")
        await writer.drain()
        writer.close()

    vault.add("key", access='users = ["alice"]')
    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    headers = {"Authorization": "Bearer ${KEY}", "X-Other": "${OTHER} $KEY {KEY}"}
    call = HttpCall(f"http://127.0.0.1:{port}/x", headers=headers)
    audience = Audience()
    kind = HttpRunner(audience.on_progress, DirectCalls())
    await kind.open()
    known = await vault.into(begin("http", http=call))
    kind.start([known])
    assert (await audience.end_of(known.key)).outcome is Outcome.OK
    assert f"Authorization: Bearer {VALUE}\r\n" in seen[0]
    assert "X-Other: ${OTHER} $KEY {KEY}\r\n" in seen[0]
    await kind.close()
    server.close()
    await server.wait_closed()


async def test_a_header_that_a_secret_would_break_is_not_sent(vault: Vault) -> None:
    vault.add("key", "one\r\nX-Injected: two", access='users = ["alice"]')
    audience = Audience()
    kind = HttpRunner(audience.on_progress, DirectCalls())
    await kind.open()
    known = await vault.into(begin("http", http=HttpCall("http://127.0.0.1:9/", headers={"A": "${KEY}"})))
    kind.start([known])
    end = await audience.end_of(known.key)
    assert end.outcome is not Outcome.OK
    assert "X-Injected" not in end.error.message
    await kind.close()
