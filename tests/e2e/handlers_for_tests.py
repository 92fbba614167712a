"""Handlers that workers run in the end-to-end tests."""

import asyncio
import os
import runpy
import time
from contextlib import suppress

from taskd import Client, TaskHandler, current, task


@task("noop")
def noop() -> None:
    return None


@task("add")
def add(left: int, right: int = 1) -> int:
    return left + right


@task("add_async")
async def add_async(left: int, right: int) -> int:
    await asyncio.sleep(0)
    return left + right


@task("boom")
def boom(message: str) -> None:
    raise ValueError(message)


@task("vanish")
def vanish(status: int) -> None:
    os._exit(status)


@task("report")
def report() -> None:
    current().progress(0.3, "files")
    time.sleep(1000)


@task("spin")
def spin() -> None:
    while True:
        pass


@task("unserialisable")
def unserialisable() -> object:
    return object()


@task("patient", retries=2, timeout="1h")
def patient(mark: str) -> int:
    """Succeed on the third attempt."""
    with open(mark, "a") as file:
        file.write("x")
    if os.path.getsize(mark) < 3:
        raise ValueError("not yet")
    return os.path.getsize(mark)


@task("hasty", timeout=0.2)
def hasty() -> None:
    time.sleep(1000)


@task("note")
def note(runs: str, seconds: float = 0) -> str:
    """Record this run as one line in the shared file `runs`."""
    attempt = current()
    line = f"{attempt.task_id} {attempt.attempt} {attempt.fence} {os.getpid()}\n"
    with open(runs, "ab", buffering=0) as file:
        file.write(line.encode())
    time.sleep(seconds)
    return attempt.fence


@task("wait_for_file")
def wait_for_file(begun: str, go: str) -> int:
    """Wait until the file `go` exists, then return the attempt number."""
    with open(begun, "w"):
        pass
    while not os.path.exists(go):
        time.sleep(0.01)
    return current().attempt


@task("collect")
def collect() -> list[list[object]]:
    """Return the results of this task's dependencies."""
    return [[it.name, it.index, it.state, it.result] for it in current().inputs()]


class Shout(TaskHandler):
    """A class-based handler."""

    type = "shout"

    def execute(self, params: dict[str, str]) -> str:
        return params["text"].upper()


@task("submit_and_wait")
def submit_and_wait() -> None:
    Client().submit_command(["true"]).result()


@task("observe")
def observe(colour: str = "") -> dict[str, object]:
    """Return the task options as a handler observes them."""
    observer = runpy.run_path(os.path.join(os.path.dirname(__file__), "programs", "observer.py"))
    seen = {**observer["observe"](), "params": {"colour": colour}, "index": current().index}
    with suppress(LookupError):  # Handlers do not receive secrets as environment variables.
        seen["env"]["WORD"] = current().secret("WORD")
    return seen
