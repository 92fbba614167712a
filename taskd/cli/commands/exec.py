"""taskd exec: start a shell or a command inside a running task."""

from __future__ import annotations

import os
import secrets
import signal
import sys

import click

from taskd.cli.following import Printer
from taskd.cli.output import clean, warn
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints


@click.command(
    "exec",
    epilog="""\b
Examples:
  taskd exec last.17
  taskd exec last -- nvidia-smi
  taskd exec 5b3f2a1c -- tar -c checkpoints > checkpoints.tar

\b
It runs as the task's user, in its directory and with its variables, limits
and GPUs, and ends with the task. It gets a terminal if you type it at one,
but not in the background or under `timeout` in a script.
Exit code: that of the command; 125 if the connection fails.""",
)
@click.argument("task_id", metavar="ID")
@click.argument("command", nargs=-1, metavar="[-- CMD...]")
@pass_session
def exec_in_task(session: Session, task_id: str, command: tuple[str, ...]) -> int:
    """Start a shell or a command inside one of your running commands."""
    check_local(session, "taskd exec")
    from taskd.client.interactive.copying import copy_process
    from taskd.client.interactive.opening import (
        STREAM_FAILED,
        StreamBroken,
        StreamRefused,
        open_stream,
        wait_until_running,
    )
    from taskd.client.interactive.terminal import has_terminal, is_in_background, use_terminal
    from taskd.ipc.stream_frames import FrameKind

    whole_id, *others = session.whole_ids([task_id])
    if others:
        raise click.UsageError(f"{task_id} are several tasks: name one")
    if any(os.fsencode(word).decode(errors="replace") != word for word in command):
        raise click.UsageError("an argument is not UTF-8: let a shell in the task make it, with sh -c")
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):  # An exception lets the terminal be restored.
        signal.signal(number, lambda number, frame: sys.exit(128 + number))
    printer = Printer(is_kept=False)
    if session.ask(endpoints.task(whole_id))["state"] in ("queued", "assigned", "running"):
        wait_until_running(session.transport, whole_id, lambda text: warn(clean(text)))
    try:
        if has_terminal():
            return use_terminal(session.transport, whole_id, secrets.token_hex(8), command, warn)
        stream = open_stream(session.transport, whole_id, kind="process", argv=command)
        exit_code = copy_process(
            stream,
            None if is_in_background() else 0,
            lambda kind, data: printer.write("stdout" if kind == FrameKind.DATA else "stderr", data),
        )
    except (StreamBroken, StreamRefused) as error:
        warn(clean(error.message))
        return error.exit_code if isinstance(error, StreamRefused) else STREAM_FAILED
    printer.end()
    return printer.exit_code(exit_code)


def check_local(session: Session, what: str) -> None:
    """Raises UsageError unless the daemon is on this machine."""
    if sys.platform != "linux" or session.transport.is_remote:
        raise click.UsageError(f"{what} works only on a machine of the cluster: log in to one with ssh")
