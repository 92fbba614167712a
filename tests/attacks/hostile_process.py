"""A hostile task process that attacks its worker. A seed selects a few actions, each tried on its file descriptors.

This file is both a handler module and a script that reads its seed from the SEED variable.
"""

import contextlib
import gc
import json
import os
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from taskd import task

DESCRIPTORS = range(1, 9)
SIZES = (0, 1, 4, 4095, 70_000, (1 << 20) + 1, 9 << 20, (16 << 20) - 100, 17 << 20)
NUMBERS = (0, 1, 2, 3, -1, 255, 2**31, 2**63 - 1, 2**64 - 1, -(2**63))
TIMES = (0.0, -1.0, 1e9, 1e18, 1e308, float("inf"), float("nan"))
FILE_VARIABLES = ("TASKD_RESULT_FILE", "TASKD_ERROR_FILE", "TASKD_PROGRESS_FILE")

Action = Callable[[Random, int], None]
ACTIONS: list[Action] = []


def action(function: Action) -> Action:
    ACTIONS.append(function)
    return function


def write(descriptor: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def write_frame(descriptor: int, body: bytes) -> None:
    write(descriptor, len(body).to_bytes(4, "big") + body)


def any_json(random: Random) -> bytes:
    size = random.choice(SIZES)
    depth = random.choice((10, 900, 5000, 200_000))
    texts = (b'"' + b"A" * size + b'"', b"[" * depth + b"]" * depth, b"1" * 5000, b'"\\ud800"', b"NaN", b"1e999")
    return random.choice((*texts, b'"\xff\x00\x1b[2J"', random.randbytes(50)))


def any_report(random: Random) -> bytes:
    deep = b"\x81\xa1x" + b"\x91" * 5000 + b"\x90"
    fields = {
        "result": any_json(random),
        "stdout_tail": bytes(random.choice(SIZES[:-2])),
        "stdout_bytes": random.choice(NUMBERS),
        "exit_code": random.choice(NUMBERS),
        "signal": random.choice(NUMBERS),
        "cpu_s": random.choice(TIMES),
        "retry_after_s": random.choice(TIMES),
        "memory_peak_bytes": random.choice(NUMBERS),
        "warnings": ["\x1b[2J"] * random.choice((1, 100_000)),
    }
    chosen = dict(random.sample(sorted(fields.items()), 2))
    return random.choice((deep, random.randbytes(20), *[msgspec.msgpack.encode(chosen)] * 4))


@action
def noise(random: Random, descriptor: int) -> None:
    write(descriptor, random.randbytes(random.choice(SIZES[:6])))


@action
def truncated_frame(random: Random, descriptor: int) -> None:
    write(descriptor, random.choice(SIZES).to_bytes(4, "big") + b"{")


@action
def empty_frames(random: Random, descriptor: int) -> None:
    write(descriptor, bytes(4 << 20))


@action
def function_response(random: Random, descriptor: int) -> None:
    field = random.choice((b'"calls"', b'"calls"', b'"took"', b'"unknown"'))
    error = random.choice((b"", b',"error":{"type":"E","message":' + any_json(random) + b"}"))
    write_frame(descriptor, b"{" + field + b":" + any_json(random) + error + b"}")


@action
def largest_response(random: Random, descriptor: int) -> None:
    write(1, b"x" * 70_000)
    size = random.choice((9 << 20, (16 << 20) - 100))
    error = {"error": {"type": "E", "message": "m"}} if size < 10 << 20 else {}
    write_frame(descriptor, json.dumps({"calls": "A" * size, **error}).encode())


@action
def handler_results(random: Random, descriptor: int) -> None:
    outcome = random.choice(NUMBERS)
    done = [outcome, random.choice(TIMES), random.choice(TIMES), any_report(random)]
    write_frame(descriptor, msgspec.msgpack.encode([[_call_number(), *done]]))


@action
def handler_notice(random: Random, descriptor: int) -> None:
    number = random.choice((_call_number(), *NUMBERS))
    text = "\x1b\n" * random.choice((1, 40_000, 4 << 20))
    notices = (
        ["callsreturned", 0, random.choice(NUMBERS)],
        ["tired", True],
        ["advanced", os.environ.get("FENCE", ""), [random.choice((*TIMES, 0.5)), text[:50], True, True]],
        ["logged", random.choice(NUMBERS), text[:10], text, text, text[:10]],
        ["printed", number, "stdout", random.choice(NUMBERS), text.encode()],
    )
    write_frame(descriptor, msgspec.msgpack.encode(random.choice(notices)))


@action
def http_call_response(random: Random, descriptor: int) -> None:
    error = {"type": "E", "message": "m" * random.choice(SIZES[:-2])}
    response = random.choice(({"result": any_json(random)}, {"error": error}))
    write_frame(descriptor, msgspec.msgpack.encode({"number": 1, **response}))


@action
def lingering_socket(random: Random, descriptor: int) -> None:
    """Send a socket whose last close blocks for an hour."""
    with socket.socket(fileno=os.dup(descriptor)) if _is_socket(descriptor) else contextlib.nullcontext() as channel:
        if channel is None:
            return
        listener = socket.create_server(("127.0.0.1", 0))
        full = socket.create_connection(listener.getsockname())
        _open_sockets.append(listener.accept())
        full.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                full.send(bytes(1 << 16))
        full.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 3600))
        _open_sockets.append(full)
        socket.send_fds(channel, [b"\0"], [full.fileno()])
        threading.Thread(target=full.close, daemon=True).start()
        time.sleep(0.1)
        channel.send(b"\0\0\1!")


@action
def many_descriptors(random: Random, descriptor: int) -> None:
    if _is_socket(descriptor):
        with socket.socket(fileno=os.dup(descriptor)) as channel:
            channel.send((1 << 20).to_bytes(4, "big"))
            for _ in range(100):
                socket.send_fds(channel, [b"x"], [0] * 60)


@action
def hold_pipe_lock(random: Random, descriptor: int) -> None:
    silent, other_end = socket.socketpair()
    _open_sockets.append(other_end)
    write(descriptor, b"\0")
    os.splice(silent.fileno(), descriptor, 1)


@action
def resize(random: Random, descriptor: int) -> None:
    os.ftruncate(descriptor, random.choice((0, 1 << 40, 2**63 - 1)))


@action
def close(random: Random, descriptor: int) -> None:
    os.close(descriptor)


@action
def shared_page(random: Random, descriptor: int) -> None:
    for page in _pages():
        page._words[random.randrange(6)] = random.choice(NUMBERS) % 2**64
        page._times[1] = random.choice(TIMES)


@action
def small_files(random: Random, descriptor: int) -> None:
    path = os.environ.get(random.choice(FILE_VARIABLES), "")
    makers = (os.mkfifo, os.mkdir, lambda path: os.symlink("/dev/zero", path))
    random.choice((*makers, *[lambda path: Path(path).write_bytes(any_json(random))] * 4))(path)


@action
def files_to_return(random: Random, descriptor: int) -> None:
    name = random.choice(("out", "out\n\x1b[2J\udcff", "out" + "x" * 250))
    with open(os.path.join(os.environ.get("TASKD_TASK_DIR", "/dev/null"), name), "wb") as file:
        file.truncate(random.choice((10, 100_000, 1 << 40)))


_open_sockets: list[object] = []


def _is_socket(descriptor: int) -> bool:
    return os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:")


def _pages() -> list[Any]:
    gc.unfreeze()  # A handler process freezes its startup objects, which hides them from get_objects.
    return [each for each in gc.get_objects() if type(each).__name__ == "SharedPage"]


def _call_number() -> int:
    """The number of the handler call that is running."""
    running = [each.call.number for each in gc.get_objects() if type(each).__name__ == "RunningCall"]
    return max([1, *running, *(page.last_started for page in _pages())])


def misbehave(seed: int) -> None:
    """Run a few random actions. The first is chosen round-robin, so that consecutive seeds cover them all."""
    random = Random(seed)
    for chosen in (ACTIONS[seed % len(ACTIONS)], *random.choices(ACTIONS, k=random.randrange(3))):
        descriptors = random.sample(DESCRIPTORS, len(DESCRIPTORS)) if random.random() < 0.3 else (3, 4, 5, 6, 1, 2)
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                chosen(random, descriptor)
    ending = random.choice(("return", "return", "exit", "silence", "stop"))
    if ending == "exit":
        os._exit(random.choice((0, 1)))
    if ending == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
    if ending == "silence":
        time.sleep(1000)


@task("hostile")
def hostile(seed: int) -> None:
    misbehave(seed)


@task("hostile_at_once", concurrency=4)
async def hostile_at_once(seed: int) -> None:
    misbehave(seed)


@task("harmless")
def harmless() -> str:
    return "well"


def _read_request() -> None:
    """Read the worker's request from its socket, as a well-behaved process does before it responds."""
    for descriptor in DESCRIPTORS:
        with contextlib.suppress(OSError):
            if _is_socket(descriptor):
                os.read(descriptor, 1 << 20)


if __name__ == "__main__":
    _read_request()
    misbehave(int(os.environ.get("SEED") or sys.argv[1]))
