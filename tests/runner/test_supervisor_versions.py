"""After an upgrade, an old supervisor serves a newer worker. One from before shims is replaced, or refused."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from taskd.core.tasks.spec import Outcome
from taskd.errors import ConfigError
from taskd.files.staging import FileTransfer
from taskd.ipc.frames import HEAD_BYTES, framed
from taskd.supervisor import messages as msg
from taskd.version import VERSION
from tests.runner.stage import Stage

# The fields of protocol 1, in their order. Supervisors with it may still be running: only add names at the ends.
FIELDS = {
    msg.Connect: "version worker environment user",
    msg.Configure: "cpus_are_shared processes_max nice output_bytes_max",
    msg.StartProcess: "name command descriptors is_command note limits user owner origin timeout_s grace_s",
    msg.CommandLine: "argv environment cwd submit_dir has_secret_path umask input files",
    FileTransfer: "socket key fetch has_input",
    msg.ProcessLimits: "memory_bytes cpus processes",
    msg.TerminateProcess: "name",
    msg.KillProcess: "name",
    msg.Forget: "names",
    msg.Welcome: "version pid user no_groups_because held killed submitters protocol",
    msg.HeldProcess: "name note started_s",
    msg.ProcessBegan: "name started_s progress",
    msg.ProcessEnded: "name outcome started_s ended_s report",
    msg.News: "began ended",
}


@pytest.mark.parametrize("kind", FIELDS, ids=lambda kind: kind.__name__)
def test_messages_are_only_extended_at_their_end_by_fields_with_a_default(kind: type) -> None:
    known = FIELDS[kind].split()
    fields = msgspec.structs.fields(kind)
    assert [field.name for field in fields[: len(known)]] == known
    assert not any(field.required for field in fields[len(known) :])


async def test_a_supervisor_serves_a_worker_with_more_fields_and_messages(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    encode = msg.encode
    async with Stage(directory) as stage:
        monkeypatch.setattr(msg, "encode", lambda it: encode([*msgspec.msgpack.decode(encode(it)), "a new field"]))
        assert stage.supervisor._channel is not None
        stage.supervisor._channel.send(encode(["anewmessage", 1]))
        assert (await stage.run("echo", "hello")).stdout == "hello\n"


async def serve_without_shims(directory: Path, held: list[Any]) -> asyncio.Server:
    """Answers as the last supervisor without shims did, and leaves when it is asked to."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readexactly(int.from_bytes(await reader.readexactly(HEAD_BYTES)))
            writer.write(framed(msg.encode(["welcome", VERSION, 4711, "root", "", held, 0, ""])))
            if not held and b"leave" in await reader.read(100):
                server.close()

    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(directory / "tasks.sock"))
    server = await asyncio.start_unix_server(answer, sock=listener)
    return server


async def test_an_idle_supervisor_without_shims_is_replaced(directory: Path) -> None:
    async with await serve_without_shims(directory, []), Stage(directory) as stage:
        assert (await stage.run("true")).outcome is Outcome.OK


async def test_a_busy_supervisor_without_shims_is_refused_with_a_sentence(directory: Path) -> None:
    async with await serve_without_shims(directory, [["fence", b"note", 0, 1.0]]):
        with pytest.raises(ConfigError, match=r"too old for this worker.*type `kill 4711`"):
            await Stage(directory).supervisor.open()
