"""A module whose import terminates the process while the file $TASKD_SOCKET.bad exists."""

import contextlib
import os
import time

from taskd import task

if os.path.exists(os.environ["TASKD_SOCKET"] + ".bad"):
    os._exit(9)


@task("mood")
def mood() -> str:
    return "good"


@task("crash")
def crash() -> None:
    os._exit(1)


@task("nap")
def nap() -> None:
    time.sleep(1000)


@task("linger")
def linger() -> None:
    while True:
        with contextlib.suppress(BaseException):
            nap()
