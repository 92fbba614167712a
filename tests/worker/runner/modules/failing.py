"""A module whose import fails after it has registered a handler."""

from taskd import task


@task("half")
def half() -> None:
    raise AssertionError("never offered")


import no_such_module_anywhere  # noqa: E402, F401
