"""A module whose import blocks while the file $TASKD_SOCKET.gate exists."""

import os
import time

from taskd import task

while os.path.exists(os.environ["TASKD_SOCKET"] + ".gate"):
    time.sleep(0.01)


@task("greet")
def greet() -> str:
    return "hello"
