"""Handlers for the handler pool tests."""

import asyncio
import contextlib
import ctypes
import dataclasses
import datetime
import decimal
import functools
import gc
import io
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from pathlib import Path
from typing import Any, TypedDict

from taskd import TaskHandler, current, task

print("printed while the module was loaded")


@task("noop")
def noop() -> None:
    return None


@task("report")
def report() -> None:
    for done in range(11):
        current().progress(done / 10, f"step {done} \udcff")
    time.sleep(99)


@task("add")
def add(left: int, right: int = 1) -> int:
    return left + right


@task("add_async")
async def add_async(left: int, right: int) -> int:
    await asyncio.sleep(0)
    return left + right


@task("others")
def others(first: int, **more: int) -> dict[str, int]:
    return {"first": first, **more}


@task("keyword_only")
def keyword_only(*, factor: float = 2.0, items: list[float] = []) -> list[float]:  # noqa: B006  # as users write it
    return [factor * item for item in items]


def _doubled(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return 2 * function(*args, **kwargs)

    return wrapper


@task("wrapped")
@_doubled
def wrapped(number: int) -> int:
    return number


class Text(TypedDict):
    text: str


class Shout(TaskHandler):
    """Say it louder."""

    type = "shout"

    def __init__(self) -> None:
        self.calls = 0

    def execute(self, params: Text) -> list[Any]:
        self.calls += 1
        return [params["text"].upper(), self.calls]


class ShoutAsync(TaskHandler):
    type = "shout_async"

    async def execute(self, params: Any) -> Any:
        await asyncio.sleep(0)
        return params


@dataclasses.dataclass
class Even:
    number: int

    def __post_init__(self) -> None:
        if self.number % 2:
            raise ValueError("it is odd")


@task("values")
def values(kind: str) -> Any:
    return {
        "dataclass": Even(2),
        "datetime": datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC),
        "decimal": decimal.Decimal("1.5"),
        "set": {1},
        "bytes": b"ab",
        "object": object(),
        "infinity": {"loss": float("inf")},
        "circle": _circle(),
        "huge": "x" * (2 << 20),
        "large": "x" * 1_000_000,
        "generator": (number for number in range(3)),
    }[kind]


def _circle() -> list[Any]:
    circle: list[Any] = []
    circle.append(circle)
    return circle


@task("even")
def even(number: Even) -> int:
    return number.number


@dataclasses.dataclass
class Choosy:
    number: int

    def __post_init__(self) -> None:
        raise KeyError("choosy")


@task("choosy")
def choosy(choice: Choosy) -> None: ...


class Buffer:
    """Stands in for a large value or an open file."""


_buffers = weakref.WeakSet[Buffer]()


@task("fail_with_buffer")
def fail_with_buffer() -> None:
    buffer = Buffer()
    _buffers.add(buffer)
    raise ValueError(len(_buffers))


@task("large")
def large(size: int) -> str:
    return "x" * size


@task("boom")
def boom(message: str) -> None:
    try:
        raise KeyError("first")
    except KeyError:
        _raise(message)


def _raise(message: str) -> None:
    raise ValueError(message)


class Unspeakable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no")


@task("leave")
def leave(how: str) -> None:
    match how:
        case "system_exit":
            raise SystemExit(3)
        case "keyboard_interrupt":
            raise KeyboardInterrupt
        case "unspeakable":
            raise Unspeakable
        case "recursion":
            leave(how)
        case "long":
            raise ValueError("x" * 100_000)
        case "half_a_character":
            raise OSError("cannot read " + os.fsdecode(b"\xff"))


@task("leave_async")
async def leave_async(how: str) -> None:
    await asyncio.sleep(0)
    leave(how)


@task("vanish")
def vanish(how: str = "", status: int = 0, mark: str = "") -> None:
    if mark:
        append(mark)
    match how:
        case "exit":
            print("last words")
            os._exit(status)
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "crash":
            ctypes.string_at(0)
        case "corrupt":  # The pool can then no longer tell which call was running.
            gc.unfreeze()
            (page,) = (each for each in gc.get_objects() if type(each).__name__ == "SharedPage")
            page.set_current_call(1 << 40, 0.0, 0, 0)
            os._exit(status)


def append(mark: str) -> None:
    """Append one byte to `mark`, to count calls across processes."""
    descriptor = os.open(mark, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, b"x")
    os.close(descriptor)


@task("spin")
def spin(mark: str = "", begun: str = "") -> None:
    try:
        if begun:
            append(begun)
        while True:
            pass
    finally:
        if mark:
            append(mark)


@task("stubborn")
def stubborn(mark: str) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    append(mark)
    while True:
        pass


@task("catch_everything")
def catch_everything(begun: str) -> str:
    try:
        append(begun)
        time.sleep(1000)
    except BaseException:
        return "half done"
    return "done"


@task("wait_for")
def wait_for(path: str = "") -> str:
    """Block until the FIFO at `path` is written, and return the data."""
    if path:
        with open(path) as pipe:
            return pipe.read()
    return ""


@task("sleep_async")
async def sleep_async(mark: str, begun: str = "", stubborn: bool = False) -> str:
    try:
        if begun:
            append(begun)
        await asyncio.sleep(1000)
    except asyncio.CancelledError:
        append(mark)
        if not stubborn:
            raise
    return "woken"


@task("process")
def process() -> dict[str, Any]:
    return {
        "pid": os.getpid(),
        "group": os.getpgrp(),
        "session": os.getsid(0),
        "cwd": os.getcwd(),
        "stdin": os.read(0, 1).decode(),
        "main_thread": threading.current_thread() is threading.main_thread(),
        "env": dict(os.environ),
        "open": {int(name): os.readlink(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")
                 if os.path.lexists(f"/proc/self/fd/{name}")},
        "inheritable": [int(name) for name in os.listdir("/proc/self/fd") if _is_inheritable(int(name))],
    }  # fmt: skip


def _is_inheritable(descriptor: int) -> bool:
    with contextlib.suppress(OSError):
        return os.get_inheritable(descriptor)
    return False


@task("who")
def who() -> list[Any]:
    return [current().task_id, current().attempt, current().fence]


@task("work_key")
def work_key() -> str:
    return current().idempotency_key


@task("surroundings")
def surroundings() -> list[Any]:
    it = current()
    return [it.index, it.item, [[before.name, before.index, before.result] for before in it.inputs()]]


@task("who_async")
async def who_async() -> list[Any]:
    await asyncio.sleep(0)
    return who()


@task("say")
def say(out: str = "", err: str = "", raw: str = "", child: str = "") -> None:
    print(out, end="")
    print(err, end="", file=sys.stderr)
    os.write(1, raw.encode())
    if child:
        subprocess.run(["echo", child], check=True)


@task("chatter")
def chatter() -> None:
    line = "x" * 65536
    while True:
        print(line)


@task("grow")
def grow(size: int) -> int:
    global _held
    _held = b"x" * size
    return os.getpid()


_held = b""


@task("fork")
def fork(how: str) -> int:
    """Fork a child, whose exit must not be mistaken for the result of this call."""
    child = os.fork()
    if child == 0:
        if how == "raise":
            raise ValueError("in the child")
        if how == "exit":
            sys.exit(3)
        return 1
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@task("spoil_stdout")
def spoil_stdout(how: str) -> None:
    print("before")
    match how:
        case "close":
            sys.stdout.close()
        case "replace":
            sys.stdout = io.StringIO()
        case "wrap":
            sys.stdout = io.TextIOWrapper(sys.stdout.buffer, "utf-8")
        case "detach":
            sys.stdout = io.TextIOWrapper(sys.stdout.detach(), "utf-8")
        case "reopen":
            sys.stdout = os.fdopen(1, "w")
        case "close descriptor":
            os.close(1)


@task("redirect_stdout")
def redirect_stdout(path: str, size: int) -> None:
    with open(path, "wb") as file:
        os.dup2(file.fileno(), 1)
    os.write(1, b"x" * size)


@task("start_others")
def start_others(path: str) -> None:
    """Start one process in this process group and one in a new session, then block."""
    inside = subprocess.Popen(["sleep", "1000"])
    outside = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    Path(path).write_text(f"{inside.pid} {outside.pid}")
    time.sleep(1000)


@task("scribble")
def scribble() -> None:
    """Write garbage to every open pipe."""
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("pipe:"):
                os.write(int(name), b"\xff" * 8)
    time.sleep(1000)


@task("tell_secret")
def tell_secret(name: str) -> list[Any]:
    value = current().secret(name)
    return [value, value in os.environ.values(), value in repr(current())]


@task("cut_off_page")
def cut_off_page() -> str:
    """Try to truncate the page shared with the daemon, which would crash the daemon on its next read."""
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            if "taskd-handler-page" in os.readlink(f"/proc/self/fd/{name}"):
                try:
                    os.ftruncate(int(name), 0)
                except PermissionError:
                    return "denied"
                return "cut off"
    return "not found"


@task("make_temporary_file")
def make_temporary_file() -> tuple[str, int]:
    descriptor, path = tempfile.mkstemp()
    os.close(descriptor)
    return path, os.stat(os.path.dirname(path)).st_mode & 0o777


@task("identity")
def identity() -> dict[str, Any]:
    """Return the call's PID, credentials and temporary directory."""
    status = dict(line.split(":\t", 1) for line in Path("/proc/self/status").read_text().splitlines() if ":\t" in line)
    return {
        "pid": os.getpid(), "uid": os.getuid(), "gid": os.getgid(), "capabilities": int(status["CapEff"], 16),
        "temporary": tempfile.gettempdir(), "mode": os.stat(tempfile.gettempdir()).st_mode & 0o777,
    }  # fmt: skip
