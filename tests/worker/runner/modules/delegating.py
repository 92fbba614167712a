"""A module that starts its own workers at import, and a handler that has one of them run a saving program."""

from __future__ import annotations

import multiprocessing
import subprocess
import time
from pathlib import Path

from programs import SAVING

from taskd import task

CONTEXT = multiprocessing.get_context("fork")
QUEUES = {"daemon": CONTEXT.SimpleQueue(), "non_daemon": CONTEXT.SimpleQueue()}


def _work(kind: str) -> None:
    subprocess.run(SAVING, cwd=QUEUES[kind].get(), check=False)


# At exit, multiprocessing terminates the first, which orphans its program, and waits forever for the second.
CONTEXT.Process(target=_work, args=("daemon",), daemon=True).start()
CONTEXT.Process(target=_work, args=("non_daemon",), daemon=False).start()
SHELL = subprocess.Popen(
    ["sh", "-c", 'read directory && cd "$directory" && "$@"', "sh", *SAVING], stdin=subprocess.PIPE
)


@task("save_in_worker")
def save_in_worker(directory: Path, kind: str) -> None:
    if kind == "shell":
        SHELL.communicate(f"{directory}\n".encode())
    else:
        QUEUES[kind].put(directory)
    time.sleep(1000)
