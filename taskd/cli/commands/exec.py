"""taskd exec: start a shell or command inside a running task, or in the directory of a finished one."""

import os
import secrets
import shlex
import signal
import sys
from itertools import takewhile

import click

from taskd.cli.following import Printer
from taskd.cli.output import note, sanitize, warn
from taskd.cli.selection import parse_references
from taskd.cli.session import Session, pass_session, require_local_daemon
from taskd.client import endpoints
from taskd.client.request import Json
from taskd.util.formats.value_lists import SELECTOR


@click.command(
    "exec",
    epilog="""\b
Examples:
  taskd exec last.17
  taskd exec last -- nvidia-smi
  taskd exec grid.17 -- python -m pdb train.py
  taskd exec grid.17 --port 6006 -- tensorboard --logdir runs

\b
The command runs as the task's user, with the task's directory, variables,
limits and GPUs, and stops when the task does. If the task has finished,
the command runs as a new task among the files kept on that machine.

\b
The command uses your terminal, except in the background or under `timeout`
in a script. Without a command, --port only forwards the port until the task
ends.
Exit code: that of the command; 125 if the connection fails.""",
)
@click.argument("task_id", metavar="ID [NAME=VALUE]...")
@click.argument("command", nargs=-1, metavar="[-- CMD...]")
@click.option(
    "--port", type=click.IntRange(1, 65535), metavar="N", help="Forward a local port to port N of the task's machine."
)
@pass_session
def exec_in_task(session: Session, task_id: str, command: tuple[str, ...], port: int | None) -> int:
    """Open a shell or run a command in the directory of your task, during or after its run."""
    selectors = list(takewhile(SELECTOR.match, command))
    (task_id,) = parse_references([task_id, *selectors])
    command = command[len(selectors) :]
    full_id, *others = session.resolve_ids([task_id])
    if others:
        raise click.UsageError(f"{task_id} selects several tasks: specify one")
    if any(os.fsencode(argument).decode(errors="replace") != argument for argument in command):
        raise click.UsageError("an argument is not valid UTF-8: build it inside the task, with sh -c")
    require_local_daemon(session, "taskd exec")
    from taskd.client.interactive.opening import wait_until_running

    task = session.call(endpoints.task(full_id))
    if task["state"] in ("queued", "assigned", "running"):
        wait_until_running(session.transport, full_id, lambda text: warn(sanitize(text)))
        task = session.call(endpoints.task(full_id))
    if task["finished"]:
        return _exec_in_finished_task(session, task, command, port)
    if port is not None:
        from taskd.cli.ports import forward_port

        if not command:
            return _forward_port_only(session, task, port)
        forward_port(session, full_id, port, has_terminal=_uses_terminal(command))
    return _exec_in_running_task(session, full_id, command)


def _forward_port_only(session: Session, task: Json, port: int) -> int:
    """Forward a local port to the task's machine until the task finishes (--port without a command)."""
    from taskd.cli.ports import forward_port
    from taskd.client.interactive.opening import open_stream
    from taskd.client.result_stream import wait_for_result

    open_stream(session.transport, task["id"], kind="describe").end.close()  # Raises if the task cannot be entered.
    session.retry_for()
    forwarder = forward_port(session, task["id"], port)
    wait_for_result(session.transport, task["id"])
    forwarder.finish()
    note("the task has finished")
    return 0


def _uses_terminal(command: tuple[str, ...]) -> bool:
    """Whether the command gets a terminal instead of pipes. An empty command means a shell.

    A terminal mixes stdout and stderr, so a command whose stderr is redirected gets pipes.
    """
    from taskd.client.interactive.terminal import has_terminal

    return has_terminal() and (os.isatty(2) or not command)


def _exec_in_finished_task(session: Session, finished_task: Json, command: tuple[str, ...], port: int | None) -> int:
    """Run the command as a new task in a finished task's directory, and return the exit code."""
    from taskd.cli.commands.run import ForegroundRun
    from taskd.cli.files import is_redirected
    from taskd.cli.ports import forward_port
    from taskd.cli.submission import encode_task, prepare_submission
    from taskd.client.draft import TaskDraft
    from taskd.client.ids import new_id

    if port is not None and not command:
        raise click.UsageError(
            f"the task has finished. Start a server in its directory: taskd exec ID --port {port} -- CMD"
        )

    def on_accepted(response: Json) -> None:
        if port is not None:
            forward_port(session, response["ids"][0], port, has_terminal=_uses_terminal(command))
        if response["omits_inputs"]:
            warn("the worker's disk is nearly full, so the task's data, packages and input files are not restored")
        elif response["has_new_directory"]:
            warn("the task's directory was not kept, so this is a new one with its input files")
        if not command:
            note(
                sanitize(
                    f"the task ran on {response['worker_name']}: "
                    f"{finished_task['shell'] or shlex.join(finished_task['argv'])}"
                )
            )

    # Add the command afterwards, because its arguments refer to files on the worker, not to local files.
    task = TaskDraft(id=new_id(), terminal=_uses_terminal(command))
    submission = prepare_submission(session, [task], input_path="-" if is_redirected(sys.stdin) else None)
    session.retry_for()
    request = endpoints.exec_in_finished(
        finished_task["id"], encode_task(submission.task._replace(argv=command).to_json())
    )
    return ForegroundRun(session, submission, Printer()).run(request, on_accepted)


def _exec_in_running_task(session: Session, full_id: str, command: tuple[str, ...]) -> int:
    """Run the command inside a running task, connected to this process's terminal or pipes. Returns the exit code."""
    from taskd.client.interactive.opening import STREAM_FAILED, StreamBroken, StreamRefused, open_stream
    from taskd.client.interactive.relay import relay_process
    from taskd.client.interactive.terminal import is_in_background, use_terminal
    from taskd.util.ipc.stream_frames import FrameKind

    # Exit via an exception so that the terminal is restored.
    for signal_number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(signal_number, lambda signal_number, frame: sys.exit(128 + signal_number))
    printer = Printer(is_stored=False)
    try:
        if _uses_terminal(command):
            return use_terminal(session.transport, full_id, name=secrets.token_hex(8), argv=command, warn=warn)
        stream = open_stream(session.transport, full_id, kind="process", argv=command)
        exit_code = relay_process(
            stream,
            input_file=None if is_in_background() else 0,
            write=lambda kind, data: printer.write("stdout" if kind == FrameKind.DATA else "stderr", data),
        )
    except (StreamBroken, StreamRefused) as error:
        warn(sanitize(error.message))
        return error.exit_code if isinstance(error, StreamRefused) else STREAM_FAILED
    printer.finish()
    return printer.exit_code(exit_code)
