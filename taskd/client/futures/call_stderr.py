"""Forwards the stderr of remote calls to this process's stderr, as a process pool would."""

from __future__ import annotations

import sys
from base64 import b64decode
from contextlib import suppress

from taskd.client import Client
from taskd.client.arrays import short_id
from taskd.client.errors import TaskdError
from taskd.client.responses import Result


def print_stderr(result: Result, client: Client) -> None:
    """Print what all attempts of a task wrote to stderr.

    A result contains the stderr of its own attempt. After a crash, a timeout or a retry, the rest is requested from the
    daemon.
    """
    if result.result is None or result.attempts > 1:
        _print_recorded(result, client)
    if result.result is not None and "stderr" in result.result:
        data = b64decode(result.result["stderr"])
        _print_tail(result.id, data.decode(errors="replace"), result.result["stderr_bytes"] - len(data))


def _print_recorded(result: Result, client: Client) -> None:
    """Print the stderr that the daemon recorded for the attempts that the task's result does not cover."""
    try:
        attempts = client.handle(result.id).info().attempts
    except TaskdError as error:
        _write(f"[taskd: the stderr of task {short_id(result.id)} cannot be read: {error}]\n")
        return
    for attempt in attempts:
        if result.result is None or attempt.number != result.attempts:
            # The daemon replaced each invalid UTF-8 byte with a three-byte character.
            kept_bytes = len(attempt.stderr_tail.replace("\N{REPLACEMENT CHARACTER}", "?").encode())
            _print_tail(result.id, attempt.stderr_tail, attempt.stderr_bytes - kept_bytes)


def _print_tail(task_id: str, text: str, missing_bytes: int) -> None:
    """Print the end of a remote call's stderr locally, with a note if `missing_bytes` before it were dropped."""
    if missing_bytes > 0:
        _write(
            f"[taskd: the first {missing_bytes} bytes that task {short_id(task_id)} wrote to stderr were not kept]\n"
        )
    if text:
        _write(text)


def _write(text: str) -> None:
    with suppress(Exception):  # The program may have closed or replaced its stderr, which must not fail a call.
        sys.stderr.write(text)
        sys.stderr.flush()
