"""A module whose import blocks until the file $TASKD_SOCKET.go exists."""

import os
import time

from taskd import task

while not os.path.exists(os.environ["TASKD_SOCKET"] + ".go"):
    time.sleep(0.01)


@task("patience")
def patience() -> str:
    """Wait, and see."""
    return "rewarded"
