"""taskd run: run a command on the cluster as if it were local, with its output, exit code and Ctrl-C."""

import contextlib
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable
from types import FrameType

import click

from taskd.cli.commands.submit import with_command
from taskd.cli.exit_codes import OUTPUT_MISSING, exit_code_for_result, outcome_text, print_warnings
from taskd.cli.files import is_redirected, report_fetched, report_leftover_files
from taskd.cli.following import Printer, follow_task, raw_option
from taskd.cli.grouped_help import GroupedCommand
from taskd.cli.output import sanitize, short, warn
from taskd.cli.prepared_submission import PreparedSubmission
from taskd.cli.session import Session, parse_response, pass_session, require_local_daemon
from taskd.cli.submission import (
    SubmissionOptions,
    encode_task,
    prepare_submission,
    task_options,
    to_option,
    to_usage_error,
    with_resolved_dependencies,
)
from taskd.client import endpoints
from taskd.client.draft import TaskDraft
from taskd.client.errors import ApiError
from taskd.client.ids import new_id
from taskd.client.request import HttpRequest, Json
from taskd.client.result_stream import wait_for_result

INTERACTIVE_PROGRAMS = (
    "sh",
    "bash",
    "zsh",
    "fish",
    "dash",
    "csh",
    "tcsh",
    "python",
    "python3",
    "ipython",
    "R",
    "julia",
    "node",
)


@click.command(
    "run",
    cls=GroupedCommand,
    context_settings={"allow_interspersed_args": False},
    epilog="""\b
Examples:
  taskd run -- uname -a
  taskd run --project -- python train.py
  taskd run --send sim.py --fetch 'out*' -- python3 sim.py 7
  taskd run --cpus 4 --timeout 1h -- make -j4 world
  taskd run -- sort <words.txt
  taskd run -t --gpus 1 -- bash
  taskd run --port -- jupyter lab --port {port}
  taskd run --constraint distro=debian --shell 'apt list --upgradable | wc -l'

\b
The command runs on any worker with capacity, in a new directory with the
files that you send. Without files, it uses your current directory if it can.
Standard input is passed on if it is a file or a pipe.

\b
Exit code: that of the command; 128 + N for signal N; 124 after --timeout;
125 if output or result files are lost; 126 or 127 if it cannot be started.
Ctrl-C cancels the task.""",
)
@click.argument("command", nargs=-1, metavar="[--] [CMD]...")
@click.option("--shell", metavar="LINE", help="Run a shell line, with pipes, variables or &&.")
@raw_option
@click.option("-n", "--no-input", "has_no_input", is_flag=True, help="Do not read standard input. Use this in loops.")
@click.option("-t", "--tty", "has_terminal", is_flag=True, help="Give the command your terminal, like ssh -t.")
@click.option("--port", "has_port", is_flag=True, help="Forward a local port to {port} of the command.")
@to_option
@task_options
@pass_session
def run(
    session: Session,
    *,
    command: tuple[str, ...],
    shell: str | None,
    is_raw: bool,
    has_no_input: bool,
    has_terminal: bool,
    has_port: bool,
    to: str,
    options: TaskDraft,
) -> int:
    """Run a command on the cluster, print its output, and return its exit code."""
    task = with_command(options, SubmissionOptions(command=command, shell=shell), verb="run", alternatives="--shell")
    if has_terminal or has_port:
        _check_interactive(session, task, has_terminal=has_terminal)
        task = task._replace(terminal=has_terminal, port=has_port)
    has_explicit_input = has_no_input or task.input is not None
    if not (has_terminal or has_explicit_input) and _wants_terminal(command):
        warn(f"{command[0]} exits immediately without a terminal. Add -t after `taskd run`")
    task = with_resolved_dependencies(session, task)._replace(id=new_id(), input=None)
    input_path = options.input
    if not has_explicit_input and is_redirected(sys.stdin):
        input_path = "-"
    submission = prepare_submission(session, [task], to=to, input_path=input_path)
    session.retry_for()
    return ForegroundRun(session, submission, Printer(is_raw=is_raw)).run(
        endpoints.submit(encode_task(submission.task.to_json()))
    )


def _check_interactive(session: Session, task: TaskDraft, *, has_terminal: bool) -> None:
    """Raise UsageError if -t or --port cannot work: both need a local daemon, and -t needs a terminal and no
    --input.
    """
    require_local_daemon(session, "-t" if has_terminal else "--port")
    from taskd.client.interactive import terminal

    if has_terminal and not terminal.has_terminal():
        raise click.UsageError(
            "-t needs a terminal for input and output, and must run in the foreground. "
            "Use ssh -t instead of ssh, and timeout --foreground instead of timeout"
        )
    if has_terminal and task.input is not None:
        raise click.UsageError("with -t the input is your terminal: omit --input")


def _wants_terminal(command: tuple[str, ...]) -> bool:
    """Whether the user is at a terminal and starts a shell or interpreter without arguments, expecting a prompt."""
    if len(command) != 1 or os.path.basename(command[0]) not in INTERACTIVE_PROGRAMS:
        return False
    return sys.stdin is not None and sys.stdin.isatty()


class ForegroundRun:
    """Runs one task in the foreground, from submission to completion."""

    def __init__(self, session: Session, submission: PreparedSubmission, printer: Printer) -> None:
        self._session = session
        self._printer = printer
        self._submission = submission
        self._task = submission.task
        assert submission.task.id is not None
        self._id = submission.task.id
        self._is_submitted = False
        self._received_signal = 0  # the first signal that this command received

    def run(self, request: HttpRequest, on_accepted: Callable[[Json], object] = lambda response: None) -> int:
        """Submit the task with this request, print its output, and return its exit code. Raises ApiError, NoDaemon.

        `on_accepted` is called with the response.
        """
        previous_handlers = {
            signal_number: signal.signal(signal_number, self._on_signal) for signal_number in _cancelling_signals()
        }
        try:
            return self._submit_and_follow(request, on_accepted)
        except BrokenPipeError:
            self._cancel()  # The reader of the task's output is gone.
            raise
        finally:
            for signal_number, handler in previous_handlers.items():
                signal.signal(signal_number, handler)

    def _submit_and_follow(self, request: HttpRequest, on_accepted: Callable[[Json], object]) -> int:
        """Submit the task, relay its output or terminal until it finishes, fetch its files, and return the exit
        code.
        """
        try:
            on_accepted(self._submission.submit(self._session, request))
        except ApiError as error:
            raise to_usage_error(error) from None
        self._is_submitted = True
        if self._received_signal:  # It arrived during the submission, when there was nothing to cancel yet.
            self._cancel()
        if self._submission.destination is not None:
            from taskd.client.files.cut_through import prefetch_in_background

            prefetch_in_background(self._session.transport, self._id)
        result = self._relay_until_finished()

        is_missing_files = not self._fetch_files(result)
        print_warnings(Counter(result.get("warnings", ())))
        if result.get("leftover") and result["leftover"]["significant"]:
            from taskd.client.responses import Result

            report_leftover_files(self._session, [parse_response(result, Result)])
        if self._received_signal:
            return 128 + self._received_signal
        self._report_failure(result)
        return self._printer.exit_code(exit_code_for_result(result)) or (OUTPUT_MISSING if is_missing_files else 0)

    def _relay_until_finished(self) -> Json:
        """Relay the task's output or terminal, and its port, until the task finishes, and return its result."""
        forwarder = None
        if self._task.port:
            from taskd.cli.ports import forward_port

            forwarder = forward_port(self._session, self._id, has_terminal=bool(self._task.terminal))
        if self._task.terminal:
            from taskd.client.interactive.task_terminal import use_task_terminal

            use_task_terminal(self._session.transport, self._id, lambda text: warn(sanitize(text)))
        else:
            follow_task(self._session, self._id, self._printer, returns_files=self._submission.destination is not None)
        result = wait_for_result(self._session.transport, self._id)
        sys.stdout.flush()
        if forwarder is not None and not self._received_signal:
            forwarder.finish()
        return result

    def _report_failure(self, result: Json) -> None:
        """Print why the task did not succeed, unless its command simply exited with an error code."""
        if result["state"] == "failed":
            self._submission.explain_failure(result["reason"])
        # A command that exited with an error has printed its own message, as in a shell.
        has_exited_nonzero = result["state"] == "failed" and result["exit_code"] and not result["error"]
        if result["state"] != "succeeded" and not has_exited_nonzero:
            verb = "failed: " if result["state"] == "failed" else ""
            warn(f"task {short(self._id)} {verb}{outcome_text(result)}")

    def _fetch_files(self, result: Json) -> bool:
        """Write the --fetch files. Returns False if a file is not where the user expects it.

        If a --resume task returned no files, its snapshot is used instead, if it has one.
        """
        fetched = self._submission.start_fetching(is_single=True)
        is_returned = result.get("files") or result["state"] == "succeeded"
        if fetched is None or not (is_returned or result.get("snapshot")):
            return True
        from taskd.client.responses import Result

        with fetched:
            if is_returned:
                fetched.fetch_result(parse_response(result, Result))
            else:
                fetched.fetch_from_snapshot(parse_response(result, Result))
        report_fetched(fetched)
        return not fetched.problem

    def _on_signal(self, signal_number: int, frame: FrameType | None) -> None:
        """Cancel the task on the first signal, and keep waiting for it to finish.

        A second signal, or a signal during a file upload, exits this command immediately.
        """
        if sys.platform != "win32" and self._received_signal and signal_number == signal.SIGHUP:
            return  # The shell and the terminal each send a SIGHUP.
        if self._received_signal or (self._submission.files and self._submission.files.is_sending):
            raise KeyboardInterrupt
        self._received_signal = signal_number
        if self._is_submitted:
            # Do not use sys.stderr here, because the signal may have interrupted a write to that stream.
            text = f"taskd: cancelling task {short(self._id)}; press Ctrl-C again to leave it running\n"
            with contextlib.suppress(OSError):  # After SIGHUP, the terminal is gone.
                os.write(2, text.encode())
            self._cancel()

    def _cancel(self) -> None:
        self._session.call(endpoints.cancel_once(self._id))


def _cancelling_signals() -> list[signal.Signals]:
    """Return the signals that cancel a foreground task."""
    if sys.platform == "win32":
        return [signal.SIGINT, signal.SIGBREAK]
    signals = [signal.SIGINT, signal.SIGTERM, signal.SIGQUIT]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores SIGHUP, and it stays ignored.
        signals.append(signal.SIGHUP)
    return signals
