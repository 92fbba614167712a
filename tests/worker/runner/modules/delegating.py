"""A module that starts its own worker and a shell at import, and handlers that have them run programs."""

import atexit
import multiprocessing
import shlex
import subprocess
import sys
import time
from pathlib import Path

from programs import SAVING

from taskd import task

CONTEXT = multiprocessing.get_context("fork")
DIRECTORIES = CONTEXT.SimpleQueue()


def _work() -> None:
    subprocess.run(SAVING, cwd=DIRECTORIES.get(), check=False)


CONTEXT.Process(target=_work, daemon=True).start()
SHELL = subprocess.Popen(["sh"], stdin=subprocess.PIPE, text=True)


def _start_in_shell(directory: Path, command: list[str]) -> None:
    print(f"cd {shlex.quote(str(directory))}; {shlex.join(command)} &", file=SHELL.stdin, flush=True)


@task("save_in_worker")
def save_in_worker(directory: Path) -> None:
    DIRECTORIES.put(directory)
    time.sleep(1000)


@task("save_in_worker_and_hang_on_exit")
def save_in_worker_and_hang_on_exit(directory: Path) -> None:
    atexit.register(time.sleep, 1000)
    DIRECTORIES.put(directory)
    time.sleep(1000)


@task("save_in_shell")
def save_in_shell(directory: Path) -> None:
    _start_in_shell(directory, SAVING)
    time.sleep(1000)


@task("ignore_sigterm_in_shell")
def ignore_sigterm_in_shell(directory: Path) -> None:
    _start_in_shell(directory, ["sh", "-c", "trap '' TERM; echo $$ > pid; touch started; exec sleep 1000"])
    time.sleep(1000)


# A staged SIGTERM would wait for the server to exit before it signaled the trap.
_TRAP = "trap ': > trapped; exit' TERM; (touch trapping; exec sleep 1000) & wait"
_STUBBORN_SERVER = "import signal, time; signal.signal(15, lambda *_: None); open('serving', 'w'); time.sleep(1000)"


@task("start_trap_and_stubborn_server_in_shell")
def start_trap_and_stubborn_server_in_shell(directory: Path) -> None:
    _start_in_shell(directory, ["bash", "-c", _TRAP])
    _start_in_shell(directory, [sys.executable, "-c", _STUBBORN_SERVER])


@task("do_nothing")
def do_nothing() -> None:
    pass
