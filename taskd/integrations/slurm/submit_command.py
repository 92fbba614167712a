"""Translates a job into the equivalent `taskd submit` command, for clusters where the job cannot see its directory."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any

from taskd.client.request import Json
from taskd.integrations.slurm import environment
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.parser import Option, OptionValues

# These options have an equivalent or only affect sbatch's own output. Any other is reported as untranslated.
_TRANSLATED: set[Option[Any]] = {
    *(opt.NODES, opt.NTASKS, opt.NTASKS_PER_NODE, opt.NTASKS_PER_GPU, opt.CPUS_PER_TASK, opt.CPUS_PER_GPU, opt.MINCPUS),
    *(opt.OVERCOMMIT, opt.EXCLUSIVE, opt.MEM, opt.MEM_PER_CPU, opt.MEM_PER_GPU),
    *(opt.GRES, opt.GPUS, opt.GPUS_PER_NODE, opt.GPUS_PER_TASK),
    *(opt.PARTITION, opt.CONSTRAINT, opt.NODELIST, opt.EXCLUDE, opt.BEGIN, opt.DEADLINE, opt.DEPENDENCY),
    *(opt.PRIORITY, opt.NICE, opt.TIME, opt.JOB_NAME, opt.ACCOUNT, opt.EXPORT, opt.ARRAY, opt.WRAP),
    *(opt.REQUEUE, opt.NO_REQUEUE, opt.WAIT, opt.PARSABLE, opt.QUIET, opt.TEST_ONLY, opt.IGNORE_PBS),
}
_CLOSEST_EQUIVALENTS: dict[Option[Any], str] = {
    opt.OUTPUT: "see `taskd logs`",
    opt.ERROR: "see `taskd logs`",
    opt.MAIL_TYPE: "see --notify",
    opt.SIGNAL: "the task receives TERM at its time limit",
}
# Programs often read these variables, so the task gets them even if the script does not reference them.
_ALWAYS_SET = re.compile(r"SLURM_ARRAY_TASK_.*|SLURM_CPUS_PER_TASK")
_MACHINE_SPECIFIC = re.compile(
    r"HOME|USER|LOGNAME|SHELL|PWD|OLDPWD|TMPDIR|HOSTNAME|PATH|LD_LIBRARY_PATH|VIRTUAL_ENV|CONDA_.*|SLURM.*|_"
)
_SLURM_COMMAND = re.compile(r"\b(?:srun|sbatch|scontrol|scancel|squeue|sacct)\b")


class SubmitCommand:
    """Translates one job into a `taskd submit` command.

    Args:
        task: The job's API submission.
        script: The text of the job script.
        script_argv: The script's path and arguments. Empty for --wrap and for a script read from standard input.
        environ: The submitter's environment.
    """

    def __init__(
        self, task: Json, options: OptionValues, script: str, script_argv: Sequence[str], environ: Mapping[str, str]
    ) -> None:
        self._task = task
        self._options = options
        self._script_argv = script_argv
        self._environ = environ
        first_line, _, self._body = script.partition("\n")
        self._interpreter = first_line.removeprefix("#!").strip().split(maxsplit=1)
        self._code = re.sub(r"(?m)^[ \t]*#.*", "", script)
        self._referenced_variables = {*re.findall(r"\$\{?(\w+)", self._code), *re.findall(r"\bSLURMD?_\w+", self._code)}

    def advice(self) -> str:
        """Return a message with the equivalent `taskd submit` command and the job features that it cannot provide."""
        if not self._script_argv and opt.WRAP not in self._options:
            return "For a command that uploads this directory, pass the script to sbatch as a file"
        argv = ["taskd", "submit", "--project", "--fetch", "*", "--wait", *self._option_arguments()]
        argv += [f"--env={variable}" for variable in self._env_arguments()]
        lines = [
            "This command uploads the directory and fetches new files afterward:",
            f"  {shlex.join([*argv, '--shell', self._shell_line()])}",
        ]
        if untranslated := list(self._untranslated()):
            lines.append(f"It has no equivalent for {', '.join(untranslated)}")
        return "\n".join(lines)

    def _option_arguments(self) -> Iterator[str]:
        """Yield the `taskd submit` options that reproduce the job's task fields."""
        task = self._task
        array = task.get("array", {})
        single = {
            "name": task["name"],
            "array": array.get("numbers"),
            "max-concurrent": array.get("max_concurrent"),
            "cpus": task["cpus"],
            "gpus": task["gpus"],
            "memory": f"{task['memory'] >> 20}MiB" if task["memory"] else None,
            "timeout": f"{task['timeout']:.0f}s" if task["timeout"] else None,
            "grace": f"{task['grace']}s",
            "queue": task["queue"] if opt.PARTITION in self._options else None,
            "priority": task["priority"],
            "at": datetime.fromtimestamp(task["at"]).astimezone().isoformat("T", "seconds") if task["at"] else None,
            "deadline": f"{task['deadline']:.0f}s" if "deadline" in task else None,
            "on-lost": "fail" if task["on_lost"] == "fail" else None,
            "label": f"account={task['labels']['account']}" if "account" in task["labels"] else None,
        }
        repeated = {
            "resource": [f"{name}={amount}" for name, amount in task["resources"].items()],
            "constraint": task["constraints"],
            "after": task.get("after", ()),
            "limit": task.get("limits", ()),
        }
        yield from (f"--{option}={value}" for option, value in single.items() if value)
        yield from (f"--{option}={value}" for option, values in repeated.items() for value in values)
        if task["exclusive"]:
            yield "--exclusive"

    def _env_arguments(self) -> Iterator[str]:
        """Yield the --env values. The submitter's variables are passed by name only: they may hold passwords."""
        for name, value in self._task["env"].items():
            is_used = name in self._referenced_variables or _ALWAYS_SET.fullmatch(name)
            if is_used and name not in self._worker_variables():
                yield f"{name}={value}"
        export = environment.parse_export(self._options.text(opt.EXPORT), self._environ)
        for name, value in export.variables.items():
            yield name if self._environ.get(name) == value else f"{name}={value}"
        inherited = environment.inheritable_variables(self._environ) if export.is_all else {}
        for name in sorted(self._referenced_variables.intersection(inherited).difference(export.variables)):
            if not _MACHINE_SPECIFIC.fullmatch(name):
                yield name

    def _worker_variables(self) -> dict[str, str]:
        """Map the Slurm variables whose values are known only on the worker to shell expressions for them."""
        variables = {"SLURM_ARRAY_TASK_ID": "$TASKD_INDEX"} if "array" in self._task else {}
        if "SLURM_SUBMIT_DIR" in self._referenced_variables:
            variables["SLURM_SUBMIT_DIR"] = "$PWD"
        return variables

    def _shell_line(self) -> str:
        """Return the --shell value, which sets `_worker_variables` and runs the script.

        The shebang interpreter is invoked explicitly, because a job script need not be executable.
        """
        if self._script_argv:
            arguments = [os.path.relpath(self._script_argv[0]), *self._script_argv[1:]]
        else:
            arguments = ["-c", self._body.rstrip("\n")]
        command = shlex.join([*self._interpreter, *arguments])
        if "array" in self._task:
            command = re.sub(r"\{#?\}", r"{\g<0>}", command)  # These braces are not placeholders.
        assignments = [f"{name}={value}" for name, value in self._worker_variables().items()]
        return " ".join([*assignments, "exec", command])

    def _untranslated(self) -> Iterator[str]:
        """Yield the options, Slurm variables, Slurm commands and local paths that cannot be translated."""
        for option in self._options:
            has_effect = bool(option.help)
            if has_effect and option not in _TRANSLATED:
                yield (
                    f"--{option.name} ({_CLOSEST_EQUIVALENTS[option]})"
                    if option in _CLOSEST_EQUIVALENTS
                    else f"--{option.name}"
                )
        unset = self._referenced_variables - self._task["env"].keys() - self._worker_variables().keys()
        yield from (f"${name}" for name in sorted(unset) if name.startswith("SLURM"))
        yield from dict.fromkeys(_SLURM_COMMAND.findall(self._code))
        cwd = os.getcwd()
        if any(cwd in text for text in (self._code, *self._script_argv[1:])):
            yield f"the path {cwd} (use a relative path)"
