"""A module whose import terminates the process while the file $TASKD_SOCKET.bad exists."""

import os

from taskd import task

if os.path.exists(os.environ["TASKD_SOCKET"] + ".bad"):
    os._exit(9)


@task("mood")
def mood() -> str:
    return "good"


@task("crash")
def crash() -> None:
    os._exit(1)
