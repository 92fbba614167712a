"""After an upgrade, an old supervisor serves a newer worker; if the protocol changed, it only finishes its tasks."""

import zlib
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path

import msgspec
import pytest
from msgspec.inspect import Field, Type, type_info

from taskd.core.tasks.spec import ErrorInfo, Outcome
from taskd.worker.runner import supervisor_client
from taskd.worker.runner.supervisor_client import OUTDATED_SUPERVISOR_REASON
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from tests.support.runner_harness import CommandHarness, until

# The types that a supervisor needs to start a process. After changing them, bump PROTOCOL and update the checksum.
START_TYPES = msg.Configure | msg.StartProcess, msg.CommandLine, msg.ReadRequest
START_TYPES_CHECKSUM = {21: 2272562978}

# Messages about running tasks, with their fields in order. Fields may only be appended.
FIELDS = {
    msg.Connect: "version worker environment user",
    msg.SignalProcess: "name number target",
    msg.EnterProcess: "name stream socket key",
    msg.TerminateProcess: "name",
    msg.KillProcess: "name",
    msg.Forget: "names",
    msg.Welcome: "version pid user no_cgroups_reason held killed submitters protocol code_directory",
    msg.HeldProcess: "name note started_utc",
    msg.ProcessStarted: "name started_utc progress snapshots memory_bytes",
    msg.ProcessExited: "name outcome started_utc ended_utc report",
    msg.News: "started exited",
}


@pytest.mark.parametrize("kind", FIELDS, ids=lambda kind: kind.__name__)
def test_supervisor_protocol_messages_only_gain_trailing_fields_with_defaults(kind: type) -> None:
    known = FIELDS[kind].split()
    fields = msgspec.structs.fields(kind)
    assert [field.name for field in fields[: len(known)]] == known
    assert not any(field.required for field in fields[len(known) :])


async def test_supervisor_ignores_unknown_fields_and_messages(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    encode = msg.encode
    async with CommandHarness(directory) as harness:
        monkeypatch.setattr(msg, "encode", lambda it: encode([*msgspec.msgpack.decode(encode(it)), "a new field"]))
        assert harness.supervisor._channel is not None
        harness.supervisor._channel.send(encode(["anewmessage", 1]))
        assert (await harness.run("echo", "hello")).stdout == "hello\n"


def test_changing_process_start_messages_requires_protocol_version_bump() -> None:
    """Otherwise an old supervisor would silently ignore a new task option."""
    checksum = zlib.crc32(" ".join(name for kind in START_TYPES for name in field_names(type_info(kind))).encode())
    assert {msg.PROTOCOL: checksum} == START_TYPES_CHECKSUM


def field_names(kind: object) -> Iterator[str]:
    """Yield the field names of a type and of all types nested in it."""
    if isinstance(kind, Field):
        yield kind.name
    if isinstance(kind, Field | Type):
        kind = msgspec.structs.astuple(kind)
    if isinstance(kind, tuple):
        for part in kind:
            yield from field_names(part)


async def test_outdated_supervisor_finishes_its_tasks_and_is_replaced(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with CommandHarness(directory, worker="a" * 32) as before:
        key = before.start("sh", "-c", f"until test -e {directory}/go; do sleep 0.05; done; echo done")
        await before.wait_started(key)
        before.keeps_tasks = True
    with monkeypatch.context() as upgraded:
        upgraded.setattr(msg, "PROTOCOL", msg.PROTOCOL + 1)
        harness = await CommandHarness(directory, worker="a" * 32).__aenter__()
        assert (await harness.run("true")).error == ErrorInfo(MACHINE_ERROR, OUTDATED_SUPERVISOR_REASON)
        assert harness.supervisor.problem() is not None
        (directory / "go").touch()
        assert (await harness.wait_finished(key)).stdout == "done\n"
        await until(lambda: harness.supervisor.pid != before.supervisor.pid)
    try:
        assert (harness.supervisor.problem(), (await harness.run("true")).outcome) == (None, Outcome.OK)
    finally:
        await harness.__aexit__()


async def test_outdated_supervisor_is_asked_to_exit_again_if_it_ignores_first_request(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with CommandHarness(directory, worker="a" * 32) as before:
        key = before.start("sh", "-c", f"until test -e {directory}/go; do sleep 0.05; done")
        await before.wait_started(key)
        before.keeps_tasks = True
    # It ignores the first request, as it does while a process is exiting.
    requests = chain([msg.Probe()], repeat(msg.Leave()))
    with monkeypatch.context() as upgraded:
        upgraded.setattr(msg, "PROTOCOL", msg.PROTOCOL + 1)
        upgraded.setattr(msg, "Leave", lambda: next(requests))
        upgraded.setattr(supervisor_client, "EXIT_S_MAX", 0.1)
        upgraded.setattr(supervisor_client, "DISMISS_RETRY_S", 3.0)
        harness = await CommandHarness(directory, worker="a" * 32).__aenter__()
        try:
            (directory / "go").touch()
            await until(lambda: harness.supervisor.pid != before.supervisor.pid)
        finally:
            await harness.__aexit__()
