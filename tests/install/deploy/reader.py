"""Simulates a reader who types the commands of a how-to guide into terminals on booted machines."""

import os
import re
import shlex
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.terminal import Step, Terminal, screen_matches, steps_of, with_replacements
from tests.install.deploy.lab import Lab, as_anna
from tests.support.machine import COMMAND_TIMEOUT_S

GUIDES = Path(__file__).parents[3] / "docs" / "how-to"
_PROMPT = re.compile(r"\[exit code (\d+)\]\n*$")
_KEY = re.compile(r"^taskd-\S{40,}$", re.MULTILINE)


@dataclass(frozen=True)
class GuideScenario:
    """The setup that a guide assumes, and how to run and check it. Commands are matched by prefix.

    Attributes:
        files: The reader's files, by path in the working directory. Those starting with `#!` are executable.
        replacements: Substitutions in the page: fewer tasks, this lab's host names, and `…` for output that varies.
        before: By command: a shell command that anna first runs on lab1, because the guide's prose calls for it.
        prompts: By command: the end of an interactive prompt, and the reply to type.
        running: By long-running command: the output that shows that it works. It runs until the end of the page.
        failing: The commands that are expected to exit with a nonzero code.
        check: A shell command that must succeed at the end, in the terminal of the last command.
        has_failed_tasks: Whether the page shows failing tasks. If not, all tasks must succeed or be cancelled.
        machine: Where the commands are run, unless a comment in the page says otherwise.
        is_root: Whether the page requires a root shell.
    """

    files: Mapping[str, str] = field(default_factory=dict)
    replacements: Mapping[str, str] = field(default_factory=dict)
    before: Mapping[str, str] = field(default_factory=dict)
    prompts: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    running: Mapping[str, str] = field(default_factory=dict)
    failing: tuple[str, ...] = ()
    check: str = "true"
    has_failed_tasks: bool = False
    machine: str = "lab1"
    is_root: bool = False

    def steps(self, page: str) -> list[Step]:
        steps = steps_of(with_replacements((GUIDES / page).read_text(), self.replacements), self.machine)
        for prefix in (*self.before, *self.prompts, *self.running, *self.failing):
            assert any(step.command.startswith(prefix) for step in steps), f"{page} has no command {prefix}"
        return steps


class Reader:
    """Runs a guide's commands in one terminal per machine, and opens another when a command keeps running."""

    def __init__(self, lab: Lab, scenario: GuideScenario, directory: str) -> None:
        self._lab = lab
        self._scenario = scenario
        self._directory = directory
        self._before = dict(scenario.before)
        self._free: dict[str, Terminal] = {}
        self._busy: list[Terminal] = []
        self._daemons: dict[str, Terminal] = {}
        self._key = ""

    def run_steps(self, steps: list[Step]) -> None:
        try:
            for step in steps:
                self._run_step(step)
            self._run_step(Step(self._scenario.check, steps[-1].machine, None))
        finally:
            for terminal in self._busy:
                terminal.type("\x03")
            for terminal in (*self._busy, *self._free.values()):
                terminal.stop(signal.SIGKILL)

    def _run_step(self, step: Step) -> None:
        for prefix in [prefix for prefix in self._before if step.command.startswith(prefix)]:
            self._lab.anna(f"cd {self._directory} && {self._before.pop(prefix)}")
        starts_daemon = "taskd start" in step.command
        if starts_daemon and (earlier := self._daemons.pop(step.machine, None)):
            earlier.type("\x03")
            _wait_for_prompt(earlier)
        terminal = self._free.get(step.machine) or self._open(step.machine)
        terminal.clear()
        terminal.type(step.command)
        reply = (
            (": ", self._key) if step.command == "taskd key import" else _lookup_by_prefix(step, self._scenario.prompts)
        )
        if reply is not None:
            _wait_for(terminal, reply[0], step)
            terminal.type(reply[1])
        if (ready_text := _lookup_by_prefix(step, self._scenario.running)) is not None:
            _wait_for(terminal, ready_text, step)
            self._busy.append(self._free.pop(step.machine))
            if starts_daemon:
                self._daemons[step.machine] = terminal
            return
        screen, code = _wait_for_prompt(terminal)
        print(f"{step.machine}$ {step.command}\n{screen}")
        assert (code != 0) == step.command.startswith(self._scenario.failing), f"`{step.command}` exited with {code}"
        assert not step.shown or screen_matches(screen, step.shown), f"`{step.command}` printed:\n{screen}"
        if key := _KEY.search(screen):
            self._key = key[0]

    def _open(self, machine: str) -> Terminal:
        prompt = """PROMPT_COMMAND='printf "\\n[exit code %s]\\n" $?; PS1='"""
        shell = f"cd {self._directory} && stty -echo && exec env USER=$(whoami) {prompt} bash --norc --noediting +h -i"
        line = f"export HOME=/root; {shell}" if self._scenario.is_root else as_anna(shell)
        inside = self._lab[int(machine.removeprefix("lab"))].inside(line)
        env = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8", "TERM": "xterm", "PAGER": "cat"}
        terminal = self._free[machine] = Terminal(f"exec setsid --ctty --wait {shlex.join(inside)}", Path(os.sep), env)
        _wait_for_prompt(terminal)
        return terminal


def _lookup_by_prefix[Value](step: Step, table: Mapping[str, Value]) -> Value | None:
    return next((value for prefix, value in table.items() if step.command.startswith(prefix)), None)


def _wait_for(terminal: Terminal, text: str, step: Step) -> None:
    terminal.read_until(lambda screen: text in screen or bool(_PROMPT.search(screen)))
    assert not _PROMPT.search(terminal.screen), f"`{step.command}` exited early:\n{terminal.screen}"


def _wait_for_prompt(terminal: Terminal) -> tuple[str, int]:
    """Wait for the shell prompt and return the command's output and exit code."""
    terminal.read_until(lambda screen: bool(_PROMPT.search(screen)), COMMAND_TIMEOUT_S)
    prompt = _PROMPT.search(terminal.screen)
    assert prompt is not None, terminal.screen
    return terminal.screen[: prompt.start()], int(prompt[1])
