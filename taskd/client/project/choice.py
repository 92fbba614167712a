"""Inputs that determine a project's environment, besides the project itself. Cheap to import."""

from collections.abc import Collection
from typing import NamedTuple


class WorkerSystems(NamedTuple):
    """The Python versions and CPU architectures that at least one worker has."""

    pythons: Collection[str] = ()  # minor versions, such as "3.11"
    architectures: Collection[str] = ()  # such as "x86_64"


class EnvironmentChoice(NamedTuple):
    """Decisions already made. A retry keeps its task's choice, even in a shell with no environment activated."""

    python: str = ""  # a minor version; empty if undecided
    activated: str | None = None  # the environment to treat as activated; None for this process's


NO_CHOICE = EnvironmentChoice()
