"""The entry point: finds the command, imports only the modules that it needs, and prints errors."""

import contextlib
import os
import sys
from collections.abc import Collection
from importlib import import_module
from typing import Any, NamedTuple

import click

from taskd.cli.grouped_help import SHOW_ALL, print_full_help
from taskd.errors import NO_DAEMON_EXIT_CODE, NoDaemon, TaskdError
from taskd.util.system.standard_streams import discard, prepare_standard_streams
from taskd.version import VERSION

USAGE_ERROR = 2
INTERRUPTED = 130  # 128 + SIGINT, as in shells
BROKEN_PIPE = 141  # 128 + SIGPIPE
DEBUG_VARIABLE = "TASKD_DEBUG"


class LazyCommand(NamedTuple):
    """A command's module and its help line, so that printing the help imports no command."""

    module: str
    attribute: str
    help: str


# In help order.
SECTIONS: dict[str, dict[str, LazyCommand]] = {
    "Run tasks": {
        "run": LazyCommand("run", "run", "Run a command on the cluster and print its output."),
        "submit": LazyCommand("submit", "submit", "Submit tasks and print their IDs."),
        "exec": LazyCommand("exec", "exec_in_task", "Start a shell or a command in a task's directory."),
        "wait": LazyCommand("wait", "wait", "Wait for tasks to finish."),
        "cancel": LazyCommand("cancel", "cancel", "Cancel tasks, waiting or running."),
        "retry": LazyCommand("retry", "retry", "Run failed tasks again."),
        "schedule": LazyCommand("schedule", "schedule", "Run tasks every night, or at any other times."),
        "fetch": LazyCommand("fetch", "fetch", "Fetch the files that tasks have written."),
        "clean": LazyCommand("clean", "clean_tasks", "Delete the files of your finished tasks."),
        "slurm": LazyCommand("slurm", "slurm", "Use sbatch, squeue and other Slurm commands with taskd."),
        "forward": LazyCommand("forward", "forward", "Submit tasks from a PostgreSQL database."),
    },
    "Inspect": {
        "status": LazyCommand("status", "status", "Show machines, tasks and new failures on one screen."),
        "dashboard": LazyCommand("dashboard", "dashboard", "Show the cluster in the browser."),
        "list": LazyCommand("list", "list_tasks", "List tasks, newest first."),
        "show": LazyCommand("show", "show", "Show a task in full."),
        "results": LazyCommand("results", "results", "Show the parameters and results of a sweep as a table."),
        "logs": LazyCommand("logs", "logs", "Print a task's output."),
        "explain": LazyCommand("explain", "explain", "Show why a task is still waiting."),
        "events": LazyCommand("events", "events", "Print events of tasks and nodes as they happen."),
        "usage": LazyCommand("usage", "usage", "Show who has used how many CPU hours and GPU hours."),
    },
    "Manage the cluster": {
        "start": LazyCommand("start", "start", "Start a daemon: a scheduler, a worker, or both."),
        "reload": LazyCommand("reload", "reload", "Reload the settings and the Python handlers."),
        "cluster": LazyCommand("cluster", "cluster", "Show the leader and its standbys."),
        "node": LazyCommand("node", "node", "List, add, upgrade, drain and remove machines."),
        "service": LazyCommand("service", "service", "Register, deregister and list HTTP services."),
        "queue": LazyCommand("queue", "queue", "List, limit, pause and resume queues."),
        "pause": LazyCommand("pause", "pause", "Start no new tasks on this machine for a few hours."),
        "resume": LazyCommand("pause", "resume", "End a pause of this machine."),
        "key": LazyCommand("key", "key", "Show or import the cluster key."),
        "token": LazyCommand("token", "token", "Create, list and revoke tokens for HTTPS."),
        "install": LazyCommand("install", "install", "Install taskd as a systemd service on this machine."),
        "uninstall": LazyCommand("install", "uninstall", "Stop and remove the systemd service."),
        "backup": LazyCommand("backup", "backup", "Save the state of a scheduler to a file."),
        "restore": LazyCommand("backup", "restore", "Restore a scheduler from a backup."),
        "store": LazyCommand("store", "store", "Keep tasks in a PostgreSQL database."),
        "doctor": LazyCommand("doctor", "doctor", "Find problems on this machine and in the cluster."),
        "config": LazyCommand("config", "config", "Check or show the configuration."),
        "completion": LazyCommand("completion", "completion", "Print the completion script for a shell."),
    },
}
# `taskd --help` lists only these commands. `taskd --help-all` lists the others too.
COMMON_COMMANDS = (
    *("run", "submit", "exec", "cancel", "retry", "fetch"),
    *("status", "dashboard", "list", "results", "logs", "explain"),
    *("start", "reload", "node", "service", "key", "install", "uninstall", "doctor"),
)
# In these commands, a silently dropped option value would select or submit the wrong tasks.
TASK_COMMANDS = ("run", "submit", "cancel", "retry", "wait", "list")
# Run by programs, not by people.
HIDDEN_COMMANDS = {"supervisor": LazyCommand("supervisor", "supervisor", "Run the processes of a worker's tasks.")}
# These commands need a daemon, its files or systemd on this machine.
LINUX_ONLY = (
    "start",
    "reload",
    "supervisor",
    "install",
    "uninstall",
    "node users",
    "node free-user",
    "config",
    "key",
    "token",
    "restore",
    "store",
    "slurm",
    "forward",
)
ALIASES = {
    "ls": "list",
    "ps": "list",
    "nodes": "node",
    "queues": "queue",
    "services": "service",
    "limits": "queue",
    "schedules": "schedule",
    "kill": "cancel",
}
# Commands from other programs, and their taskd equivalents.
FOREIGN_COMMANDS = {
    "cron": "schedule",
    "crontab": "schedule",
    "why": "explain",
    "rm": "remove",
    "delete": "remove",
    "uninstall": "remove",
    "edit": "add",
    "create": "add",
}
_STOP_ADVICE = (
    "press Ctrl-C where `taskd start` runs; the system service: sudo systemctl stop taskd@worker taskd@scheduler"
)
_RESTART_ADVICE = (
    "press Ctrl-C where `taskd start` runs, and start it again; the system service: sudo systemctl restart 'taskd@*'"
)
# Commands that users guess, and what to do instead.
ADVICE = {
    "taskd stop": _STOP_ADVICE,
    "taskd restart": _RESTART_ADVICE,
    "taskd report": "`taskd results ID` shows the results of a sweep, and `taskd usage` who has used how much",
    "taskd shell": "for a shell on a worker: taskd run -t -- bash. For a shell in a running task: taskd exec ID",
    "taskd add": "to add machines: taskd node add HOST",
    "taskd upgrade": "to upgrade all machines: taskd node upgrade",
    "taskd machines": "to list the machines: taskd node list",
    "taskd join": "in the cluster, run `taskd node add HOST`; or here: taskd key import, then taskd start",
    "taskd config set": "edit the settings file. `taskd config check` prints its path and validates it",
}
# Below this similarity, a command is a different word and not a typo: "usage" and "pause" score 0.6.
SIMILARITY_MIN = 0.75
# The subcommand that runs if one of these groups is called without a subcommand.
DEFAULT_SUBCOMMANDS = {"cluster": "status", "node": "list", "queue": "list", "schedule": "list"}
COMMANDS = {name: lazy for section in SECTIONS.values() for name, lazy in section.items()}


class StdoutClosed(Exception):
    """The program reading our output closed the pipe."""


class LazyCommandGroup(click.Group):
    """The top-level command group. Imports each command on first use."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            raise StdoutClosed() from None  # Otherwise Click exits with its own exit code.

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a command's module on demand and return the command, or None if the name is unknown."""
        lazy = COMMANDS.get(cmd_name) or HIDDEN_COMMANDS.get(cmd_name)
        if lazy is None:
            return None
        command: click.Command = getattr(import_module(f"taskd.cli.commands.{lazy.module}"), lazy.attribute)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command for these arguments, after expanding aliases and default subcommands.

        Rejects unknown commands, Linux-only commands on other systems, and repeated single-value options.
        """
        if args and args[0] in ALIASES:
            args = [ALIASES[args[0]], *args[1:]]
        if len(args) == 1 and args[0] in DEFAULT_SUBCOMMANDS:
            args = [args[0], DEFAULT_SUBCOMMANDS[args[0]]]
        _check_command_name(ctx, "taskd", args, (*COMMANDS, *HIDDEN_COMMANDS))
        if sys.platform != "linux" and not ctx.resilient_parsing:
            _reject_linux_only(args)
        name, command, rest = super().resolve_command(ctx, args)
        if isinstance(command, click.Group):
            _check_command_name(ctx, f"taskd {name}", rest, command.commands)
        elif command is not None and name in TASK_COMMANDS and not ctx.resilient_parsing:
            _check_repeated_options(click.Context(command, ctx, name, **command.context_settings), rest)
        return name, command, rest

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands in `taskd --help` by section without importing them; only common ones by default."""
        shows_all = ctx.meta.get(SHOW_ALL, False)
        for heading, section in SECTIONS.items():
            rows = [(name, lazy.help) for name, lazy in section.items() if shows_all or name in COMMON_COMMANDS]
            with formatter.section(heading):
                formatter.write_dl(rows, col_max=12)
        if not shows_all:
            formatter.write_paragraph()
            formatter.write_text("`taskd --help-all` lists the other commands, such as wait, show and schedule.")


def _reject_linux_only(args: list[str]) -> None:
    for command in LINUX_ONLY:
        command_args = command.split()
        if args[: len(command_args)] == command_args:
            raise TaskdError(f"`taskd {command}` runs on Linux only: run it on a machine in the cluster")


def _check_command_name(ctx: click.Context, path: str, args: list[str], commands: Collection[str]) -> None:
    """Raise UsageError if the first argument is not one of `commands`."""
    if not args:
        return
    name = args[0]
    if name not in commands and not name.startswith("-"):
        raise click.UsageError(f"unknown command {name!r}; {_unknown_command_hint(path, name, commands)}", ctx)


def _check_repeated_options(ctx: click.Context, args: list[str]) -> None:
    """Raise UsageError if a single-value option is given twice. Click would silently drop the first value."""
    try:
        _, _, parsed_options = ctx.command.make_parser(ctx).parse_args(list(args))
    except click.UsageError:
        return  # The command reports that itself.
    for option in parsed_options:
        if not isinstance(option, click.Option):
            continue
        may_repeat = option.multiple or option.is_flag
        if parsed_options.count(option) > 1 and not may_repeat:
            raise click.UsageError(f"{max(option.opts, key=len)} takes one value: pass it only once", ctx)


def _unknown_command_hint(path: str, name: str, commands: Collection[str]) -> str:
    from difflib import get_close_matches

    if advice := ADVICE.get(f"{path} {name}"):
        return advice
    if name in ("sbatch", "squeue", "scancel", "sacct", "srun", "sinfo"):
        return f"to get {name} itself: taskd slurm install ~/taskd-slurm"
    if FOREIGN_COMMANDS.get(name, "") in commands:
        return f"did you mean `{path} {FOREIGN_COMMANDS[name]}`?"
    if matches := get_close_matches(name, commands, 1, SIMILARITY_MIN):
        return f"did you mean `{path} {matches[0]}`?"
    option = "--help-all" if path == "taskd" else "--help"
    return f"`{path} {option}` lists all commands"


@click.command(
    cls=LazyCommandGroup,
    invoke_without_command=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="""\b
`taskd COMMAND --help` shows options and examples.
Exit codes: 2 for a usage error, 3 if no daemon responds, 1 for other errors.
`run` and `wait` exit with the task's exit code.""",
)
@click.version_option(VERSION, message="taskd %(version)s")
@click.option(
    "--help-all", is_flag=True, is_eager=True, expose_value=False, callback=print_full_help, help="Show all commands."
)
@click.pass_context
def cli(ctx: click.Context) -> None:
    """Run tasks on the machines of a LAN."""
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())


def run(args: list[str]) -> int:
    """Run one command line, print any error, and return the exit code."""
    color = False if os.environ.get("NO_COLOR") else None
    try:
        code = cli.main(args, prog_name="taskd", standalone_mode=False, color=color)
        sys.stdout.flush()
    except click.exceptions.Abort, KeyboardInterrupt:
        return INTERRUPTED
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except StdoutClosed, BrokenPipeError:
        discard(sys.stdout)
        return BROKEN_PIPE
    except Exception as error:
        if os.environ.get(DEBUG_VARIABLE):
            raise
        return _print_error(error)
    return code if isinstance(code, int) else 0


def _print_error(error: Exception) -> int:
    """Print an exception to stderr as a message for the user, and return the exit code for it."""
    if isinstance(error, TaskdError):
        # These messages already mention the setting or the missing file.
        is_field_named = not error.field or error.status in (404, 409, 500)
        field_prefix = "" if is_field_named else f"{error.field}: "
        click.echo(f"taskd: {field_prefix}{error.message}", err=True)
        if isinstance(error, NoDaemon):
            return NO_DAEMON_EXIT_CODE
        return USAGE_ERROR if error.status == 400 else 1
    if isinstance(error, OSError):
        file_prefix = f"{error.filename}: " if error.filename else ""
        click.echo(f"taskd: {file_prefix}{error.strerror or error}", err=True)
        return 1
    if isinstance(error, UnicodeEncodeError):  # Arguments and variables are bytes, and requests are UTF-8.
        context = error.object[max(0, error.start - 40) : error.end]
        # Drop the JSON that precedes the invalid text.
        text = context.rpartition('"')[2].encode("utf-8", "surrogateescape")
        click.echo(f"taskd: this is not UTF-8 text: {text.decode('utf-8', 'backslashreplace')}", err=True)
        return USAGE_ERROR
    click.echo(
        f"taskd: this is a bug in taskd: {type(error).__name__}: {error}\n"
        f"Set {DEBUG_VARIABLE}=1 for a traceback, and please report it.",
        err=True,
    )
    return 1


def _chown_bytecode_caches() -> None:
    """Chown the loaded modules' root-owned __pycache__ directories to the owner of their parent directory.

    Under sudo, Python creates them as root inside a user's installation, which uv then cannot upgrade or remove.
    """
    files = (getattr(module, "__dict__", {}).get("__cached__") for module in list(sys.modules.values()))
    for directory in {os.path.dirname(file) for file in files if isinstance(file, str)}:
        with contextlib.suppress(OSError):
            parent = os.stat(os.path.dirname(directory))
            if parent.st_uid != 0 and os.lstat(directory).st_uid == 0:
                os.lchown(directory, parent.st_uid, parent.st_gid)


def main() -> None:
    """Run the command line and exit the process."""
    args = sys.argv[1:]
    if args[:1] in (["start"], ["supervisor"]):  # Daemons leave their streams alone, and exit cleanly.
        code = run(args)
        try:
            sys.stderr.flush()
        except OSError:  # The terminal is closed, or the log disk is full. Python would exit with 120.
            discard(sys.stderr)
        sys.exit(code)
    prepare_standard_streams()
    code = run(args)
    if "SUDO_UID" in os.environ:
        _chown_bytecode_caches()
    # A clean interpreter shutdown would add a tenth to the run time of `taskd submit`.
    sys.stderr.flush()
    os._exit(code)
