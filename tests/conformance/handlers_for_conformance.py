"""Real versions of the handlers that ScriptedService imitates."""

from taskd import task


@task("echo")
def echo(value: object = None) -> object:
    return value


@task("fail")
def fail() -> None:
    raise ValueError("no luck")
