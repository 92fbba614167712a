"""Real versions of the handlers that ScriptedService imitates."""

import time
from pathlib import Path

from taskd import task


@task("echo")
def echo(value: object = None) -> object:
    return value


@task("hold")
def hold(controls: str) -> str:
    Path(controls, "ready").touch()
    while not Path(controls, "release").exists():
        time.sleep(0.02)
    return "released"


@task("fail")
def fail() -> None:
    raise ValueError("no luck")
