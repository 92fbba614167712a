"""Removes what taskd prints only on a slow machine, so that a test can compare all the rest of stderr."""

import re

# Why the task is waiting, or which startup step the worker has reached.
_WAIT_NOTE = re.compile(r"^taskd: (task \w{8} is \w+:|\w+ (waits for|gets|unpacks|checks|enters)) .*\n", re.MULTILINE)
# A project gets this warning if the tests run with a different Python than the system's, because workers then offer
# both.
SECOND_PYTHON_NOTE = "taskd: a worker without Python"


def without_wait_notes(stderr: str) -> str:
    """Strip the status lines that `taskd run` prints if its task has not started within a second."""
    return _WAIT_NOTE.sub("", stderr)
