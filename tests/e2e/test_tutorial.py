"""Runs the commands in the README and the tutorials against real daemons, and checks their output against the pages."""

import os
import re
import shutil
import signal
import sys
import sysconfig
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.e2e.terminal import TIMEOUT_S, Step, Terminal, screen_matches, steps_of, with_replacements
from tests.support.cluster import START_TIMEOUT_S, free_port, stop_supervisor
from tests.support.markdown import fences

ROOT = Path(__file__).parents[2]
PAGES = ("README.md", "docs/tutorials/first-sweep.md", "docs/tutorials/reliable-cluster.md")

# Commands that this test does not run, and why.
NOT_RUN = {
    'uv tool install . && export PATH="$HOME/.local/bin:$PATH"': "it needs a package index; see tests/install/deploy",
    'sudo "$(which taskd)" install --role scheduler,worker --now': "it needs systemd; see tests/install/deploy",
    "make demo": "it starts a separate cluster and checks the results itself",
    "make test": "it would run the tests inside a test",
}
# These commands show an eventually consistent state, so they are retried until the output matches.
RETRIED = ("taskd status", "taskd cluster status")
# All simulated machines, and the clusters of other tests, share one host's ports.
# Memory is measured only for tasks that run for at least 0.25 s.
MEMORY_COLUMN = re.compile(r"\bmemory\b|[0-9.]+[KM]iB")
MOVED_PORT = re.compile(r"^\w+ listens on port \d+, because another program was using .*\n", re.MULTILINE)


class Lab:
    """Simulated machines: each is a directory with a name, key, state, socket and at most one daemon."""

    def __init__(self, directory: Path) -> None:
        self.work = directory / "work"
        self.work.mkdir()
        self._directory = directory
        self._leader_address = f"127.0.0.1:{free_port()}"
        self._daemons: dict[str, Terminal] = {}

    def run_step(self, step: Step) -> None:
        """Run a documented command and compare its output with the page."""
        if step.command in NOT_RUN:
            return
        if step.command.startswith("cd "):
            self.work /= step.command.removeprefix("cd ")
        elif step.command.startswith(
            "taskd install"
        ):  # tests/install/deploy runs this command and the next on machines that run systemd.
            self._start(step.machine, "scheduler,worker", "lab1 is ready for tasks")
        elif step.command.startswith("taskd node add"):
            machines, _, roles = step.command.removeprefix("taskd node add ").partition(" --role ")
            for machine in machines.split():
                self._add(machine, roles or "worker")
        else:
            self._run(step)

    def switch_off(self, machine: str) -> None:
        self._daemons.pop(machine).stop(signal.SIGKILL)
        stop_supervisor(self._directory / machine)

    def close(self) -> None:
        for machine in list(self._daemons):
            self.switch_off(machine)

    def _start(self, machine: str, roles: str, last_line: str) -> None:
        daemon = self._daemons[machine] = self._open(f"exec taskd start --role {roles}", machine)
        daemon.read_until(lambda screen: last_line in screen)
        assert last_line in daemon.screen

    def _add(self, machine: str, roles: str) -> None:
        key = self._directory / f"{machine}.key"
        self._run(Step(f"taskd key show --role {roles.partition(',')[0]} > {key}", "lab1", None))
        self._run(Step(f"taskd key import < {key}", machine, None))
        self._start(machine, roles, "joined lab1")

    def _run(self, step: Step) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            screen, code = self._run_in_terminal(step)
            shown = step.shown
            if shown is not None and step.command.startswith("taskd results"):
                shown = [MEMORY_COLUMN.sub("", line) for line in shown]
                screen = MEMORY_COLUMN.sub("", screen)
            is_match = code == 0 if shown is None else screen_matches(screen, shown)
            if is_match or step.command not in RETRIED or time.monotonic() > deadline:
                break
            time.sleep(0.5)
        assert is_match, f"`{step.command}` exited with {code} and printed:\n{screen}"

    def _run_in_terminal(self, step: Step) -> tuple[str, int]:
        """Run the command in a terminal and return the screen contents and the exit code."""
        terminal = self._open(step.command, step.machine)
        try:
            terminal.read_until()
            return MOVED_PORT.sub("", terminal.screen), terminal.process.wait(TIMEOUT_S)
        finally:
            terminal.stop()

    def _open(self, command: str, machine: str) -> Terminal:
        home = self._directory / machine
        env = {
            **os.environ,
            "PIP_CONFIG_FILE": os.devnull,  # A package index configured on this machine would trigger a warning.
            "PIP_FIND_LINKS": "",
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "TERM": "xterm",
            "COLUMNS": "160",
            "TASKD_SOCKET": str(home / "taskd.sock"),
            "TASKD_NODE_NAME": machine,
            "TASKD_NODE_STATE_DIR": str(home),
            "TASKD_NODE_KEY_FILE": str(self._directory / f"{machine}-settings" / "cluster.key"),
            "TASKD_WORKER_SLOTS": "2",
            # With mDNS, these daemons would report the clusters of other tests. test_discovery.py tests mDNS.
            "TASKD_NETWORK_MDNS": "false",
            "TASKD_NETWORK_INTERFACES": "127.0.0.1",
        }
        if machine == "lab1":
            env["TASKD_NETWORK_LISTEN"] = self._leader_address
        else:
            env["TASKD_NETWORK_LISTEN"] = "127.0.0.1:0"
            env["TASKD_NETWORK_JOIN"] = self._leader_address
        return Terminal(command, self.work, env)


@pytest.fixture
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    new_lab = Lab(tmp_path_factory.mktemp("lab"))
    try:
        yield new_lab
    finally:
        new_lab.close()


def read(page: str, replacements: Mapping[str, str]) -> str:
    return with_replacements((ROOT / page).read_text(), replacements)


def test_readme_commands_work(lab: Lab) -> None:
    shutil.copytree(ROOT / "examples/sweep", lab.work / "examples/sweep", ignore=shutil.ignore_patterns("model-*"))
    text = read("README.md", {})
    for step in steps_of(text):
        if not step.command.startswith(("curl ", "ssh ")):  # tests/install/deploy/test_installations.py runs these.
            lab.run_step(step)

    (program,) = (fence.text for fence in fences(text) if fence.language == "python")
    (lab.work / "squares.py").write_text(program)
    result_in_comment = program.rpartition("# ")[2].strip()
    lab.run_step(Step("python squares.py", "lab1", [result_in_comment]))


# Runs 6 small simulations instead of 300. There is no package index, so it uses the test environment's NumPy.
SMALLER_SWEEP = {
    "seed=1-100": "seed=1-2",
    "1e7": "1e4",
    "echo numpy >": "echo >",
    "taskd: lab3 installs 1 package": "…",  # With no packages, the installation may finish before the client polls.
    "sending 3 files": "sending 4 files",  # with .python-version
    "sending 2 files": "sending 3 files",
    " 1 package": " 0 packages",
    " --project ": f" --project -e PYTHONPATH={sysconfig.get_path('platlib')} ",
    "94 of 300  94 succeeded  9 running  5.7/s\n": "",  # The final count overwrites this line.
    "300 of 300  200 succeeded  100 failed": "6 of 6  4 succeeded  2 failed",
    "all 100 with": "all 2 with",
    ".201\n": ".5\n",
    "300 of 300  300 succeeded": "6 of 6  6 succeeded",
    "262  1e4      62    succeeded  512ms  337MiB   3.14159  1.85359e-06": "… succeeded 1s …",
    "217  1e4      17    succeeded  498ms  337MiB   3.1416   7.74641e-06": "… succeeded 1s …",
    "249  1e4      49    succeeded  531ms  337MiB   3.14158  1.30536e-05": "… succeeded 1s …",
}


def test_first_sweep_tutorial_commands_print_documented_output(lab: Lab) -> None:
    text = read("docs/tutorials/first-sweep.md", SMALLER_SWEEP)
    (program,) = re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    (lab.work / "sim.py").write_text(program)
    (lab.work / ".python-version").write_text(sysconfig.get_python_version())  # Our NumPy is built for this version.
    for step in steps_of(text):
        if "lab4 worker 0 lost" in [" ".join(line.split()) for line in step.shown or ()]:
            lab.switch_off("lab4")
        lab.run_step(step)
    assert len(list(lab.work.glob("points-*"))) == 7
    assert len((lab.work / "results.csv").read_text().splitlines()) == 7


def test_reliable_cluster_tutorial_commands_print_documented_output(lab: Lab) -> None:
    for step in steps_of(read("docs/tutorials/reliable-cluster.md", {"sleep 60": "sleep 5"})):
        if step.command.startswith("taskd logs"):
            lab.switch_off("lab1")
        lab.run_step(step)


def test_all_tutorials_are_tested_and_skip_list_is_not_stale() -> None:
    assert {*ROOT.glob("docs/tutorials/*.md")} <= {ROOT / page for page in PAGES}
    assert NOT_RUN.keys() <= {step.command for page in PAGES for step in steps_of(read(page, {}))}


def test_comparison_with_documented_output_ignores_only_ids_times_and_ellipses() -> None:
    shown = ["lab1 took 512ms for 7b5b89b0", "…", "3 failed: …"]
    assert screen_matches("lab4  took 1.5s for 0a992578\n\nmore\n3 failed: ValueError", shown)
    assert not screen_matches("lab4 took 1.5s for 0a992578\n4 failed: ValueError", shown)
    assert not screen_matches("a warning\nlab4 took 1.5s for 0a992578\n3 failed: ValueError", shown)
