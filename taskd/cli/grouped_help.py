"""Help for commands with many options: --help shows the common ones, --help-all shows all of them in groups."""

import os
import re
from collections.abc import Mapping
from typing import Any, ClassVar

import click

# Options from other systems that users try, and what to use instead.
FOREIGN_OPTION_ADVICE = {
    "--array": "submit, then view the output:  taskd submit --array 1-300 --wait -- ./sim {} && taskd logs last",
    "--dependency": "specify the task to wait for:  --after ID, or --after any:ID even if it fails",
    "--jobs": "limit how many tasks run concurrently:  taskd submit --max-concurrent 8 --each-line FILE -- ./sim {}",
    "--ntasks": "for several CPUs:  --cpus 4; for several tasks:  taskd submit --array 1-4 -- ./sim {}",
    "--on": "choose a machine by its name:  --constraint node=NAME",
    "--exclude": "to send fewer files, list them in .taskdignore; to avoid a machine:  --constraint 'node!=NAME'",
    "--gres": "specify the number of GPUs:  --gpus 1",
    "--time": "use --timeout with a unit:  --timeout 30m",  # A bare number means minutes in Slurm, but seconds here.
    "--cron": "add a schedule:  taskd schedule add nightly --cron '0 3 * * *' -- /srv/nightly.sh",
}
FOREIGN_OPTION_ADVICE |= {
    "--each": FOREIGN_OPTION_ADVICE["--array"],
    "--grid": "for all combinations:  taskd submit --each lr=0.1,0.01 --each seed=1-5 -- ./sim {lr} {seed}",
}
FOREIGN_OPTION_ADVICE |= {
    "--each-line": FOREIGN_OPTION_ADVICE["--array"],
    "--every": FOREIGN_OPTION_ADVICE["--cron"],
    "-n": FOREIGN_OPTION_ADVICE["--ntasks"],
}
FOREIGN_OPTION_ADVICE |= {
    "--host": FOREIGN_OPTION_ADVICE["--on"],
    "--nodelist": FOREIGN_OPTION_ADVICE["--on"],
    "-t": FOREIGN_OPTION_ADVICE["--time"],
}
for _pair in (
    "-a --array",
    "-c --cpus",
    "--cpus-per-task --cpus",
    "-J --name",
    "--job-name --name",
    "--licenses --limit",
    "--mem --memory",
    "--mail --notify",
    "-p --queue",
    "--partition --queue",
    "--countdown --delay",
    "--eta --at",
    "-j --max-concurrent",
    "-d --after",
):
    FOREIGN_OPTION_ADVICE[_pair.split()[0]] = f"use {_pair.split()[1]}"

SHOW_ALL = "taskd.help_all"


class TaskOption(click.Option):
    """An option that sets a field of a task. `group` is its heading in the help."""

    def __init__(self, *args: Any, group: str, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.group = group


class GroupedCommand(click.Command):
    """A command whose --help shows the `COMMON` options, and whose --help-all shows every option by group.

    `GROUPS` lists the headings, each with those of its options that are not TaskOptions.
    """

    COMMON: ClassVar[tuple[str, ...]] = (
        *("each", "name", "project", "send", "data", "fetch", "to", "resume"),
        *("shell", "type", "params"),
        *("cpus", "memory", "gpus", "env", "tty", "port", "wait"),
    )
    GROUPS: ClassVar[Mapping[str, tuple[str, ...]]] = {
        "What to run": ("shell", "type", "params", "http", "http_method", "http_header", "from_json", "from_toml"),
        "Interactive": ("tty", "port"),
        "Sweeps": ("each", "array", "each_line", "null", "max_concurrent", "max_failures"),
        "Files and variables": ("to", "no_input"),
        "Where": (),
        "When": (),
        "When it fails": (),
        "To find it again": ("idempotency_key",),
        "This command": ("wait", "dry_run", "raw", "quiet", "json", "socket", "access"),
    }

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse as Click does, with better errors for other systems' options and for stray arguments before `--`."""
        original_args = list(args)  # The parser empties `args`.
        try:
            rest = super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            advice = next(
                (text for name, text in FOREIGN_OPTION_ADVICE.items() if name.startswith(error.option_name)), None
            )
            if advice is None or not self._supports_advice(advice):
                raise
            raise click.UsageError(f"`{ctx.command_path}` has no {error.option_name}; {advice}", ctx) from None
        command = list(ctx.params.get("command") or ())
        _check_stray_arguments(ctx, original_args[: len(original_args) - len(command)], command)
        return rest

    def _supports_advice(self, text: str) -> bool:
        """Whether the hint for an unknown option applies here, because this command has all options that it suggests.

        Options in a complete example, which starts with `taskd`, do not count, because it may be a different command.
        """
        recommended = re.findall(r"--[a-z-]+", text.partition("  taskd ")[0])
        return all(any(name in param.opts for param in self.params) for name in recommended)

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Return the command's parameters, with --help-all inserted before --help."""
        show_all = click.Option(
            ["--help-all"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=print_full_help,
            help="Show all options.",
        )
        *params, show_help = super().get_params(ctx)
        return [*params, show_all, show_help]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options into the help: the common ones, or for --help-all every option under its heading."""
        options = {
            max(param.opts, key=len).lstrip("-").replace("-", "_"): param
            for param in self.get_params(ctx)
            if isinstance(param, click.Option)
        }
        help_options = ("help_all", "help")
        groups = (
            {**self.GROUPS, "Help": help_options}
            if ctx.meta.get(SHOW_ALL)
            else {"Options": (*self.COMMON, *help_options)}
        )
        for heading, names in groups.items():
            shown: list[click.Option] = [
                option for option in options.values() if isinstance(option, TaskOption) and option.group == heading
            ]
            shown += [options[name] for name in names if name in options]
            if records := [option.get_help_record(ctx) for option in shown]:
                with formatter.section(heading):
                    formatter.write_dl([record for record in records if record is not None], col_max=24)


def print_full_help(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    """Callback for --help-all."""
    if value:
        ctx.meta[SHOW_ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()


def _check_stray_arguments(ctx: click.Context, option_args: list[str], command: list[str]) -> None:
    """Reject an extra option value that would be mistaken for the program, like `b` in `--fetch a b -- sim`.

    `option_args` holds the arguments that were parsed as options, and `command` the rest. A command that starts with a
    real program may contain `--`, as in `git log -- file`.
    """
    options = [argument.partition("=")[0] for argument in option_args if argument.startswith("-")]
    if not options or "--" in option_args or "--" not in command:
        return
    import shutil

    argument = command[0]
    if shutil.which(argument) and ("/" in argument or not os.path.lexists(argument)):
        return
    option = options[-1]
    param = next((param for param in ctx.command.params if option in param.opts), None)
    advice = f"{option} takes {'no' if isinstance(param, click.Option) and param.is_flag else 'one'} value"
    if option == "--each":
        advice = "separate the values of --each with commas"
    elif param is not None and param.multiple:
        advice += ", so repeat it for each" + (", or put a pattern in quotes" if option == "--fetch" else "")
    raise click.UsageError(
        f"unexpected argument {argument!r}: {advice}. If it is the program to run, put -- before it", ctx
    )
