"""Forwards the stdout and stderr of remote calls to this process's own streams, as a process pool would."""

import sys
from base64 import b64decode
from contextlib import suppress
from typing import Literal

from taskd.client import Client
from taskd.client.arrays import short_id
from taskd.client.errors import TaskdError
from taskd.client.responses import Result

_Stream = Literal["stdout", "stderr"]
_STREAMS: tuple[_Stream, ...] = ("stdout", "stderr")


def print_output(result: Result, client: Client) -> None:
    """Print what all attempts of a task wrote to stdout and stderr.

    A result contains the output of its own attempt. After a crash, a timeout or a retry, the rest is requested from the
    daemon.
    """
    if result.result is None or result.attempts > 1:
        _print_recorded(result, client)
    for stream in _STREAMS:
        if result.result is not None and stream in result.result:
            data = b64decode(result.result[stream])
            missing_bytes = result.result[f"{stream}_bytes"] - len(data)
            _print_tail(result.id, stream, data.decode(errors="replace"), missing_bytes)


def _print_recorded(result: Result, client: Client) -> None:
    """Print the output that the daemon recorded for the attempts that the task's result does not cover."""
    try:
        attempts = client.handle(result.id).info().attempts
    except TaskdError as error:
        _write("stderr", f"[taskd: the output of task {short_id(result.id)} cannot be read: {error}]\n")
        return
    for attempt in attempts:
        if result.result is None or attempt.number != result.attempts:
            _print_recorded_tail(result.id, "stdout", attempt.stdout_tail, attempt.stdout_bytes)
            _print_recorded_tail(result.id, "stderr", attempt.stderr_tail, attempt.stderr_bytes)


def _print_recorded_tail(task_id: str, stream: _Stream, text: str, written_bytes: int) -> None:
    # The daemon replaced each invalid UTF-8 byte with a three-byte character.
    kept_bytes = len(text.replace("\N{REPLACEMENT CHARACTER}", "?").encode())
    _print_tail(task_id, stream, text, written_bytes - kept_bytes)


def _print_tail(task_id: str, stream: _Stream, text: str, missing_bytes: int) -> None:
    if missing_bytes > 0:
        note = f"the first {missing_bytes} bytes that task {short_id(task_id)} wrote to {stream} were not kept"
        _write("stderr", f"[taskd: {note}]\n")
    if text:
        _write(stream, text)


def _write(stream: _Stream, text: str) -> None:
    file = sys.stdout if stream == "stdout" else sys.stderr
    with suppress(Exception):  # The program may have closed or replaced the stream, which must not fail a call.
        try:
            file.write(text)
        except UnicodeEncodeError:
            file.write(text.encode(file.encoding, "backslashreplace").decode(file.encoding))
        file.flush()
