"""What decides a project's environment, apart from the project itself. This module is cheap to import."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class WorkerSystems(NamedTuple):
    """The versions of Python and the processors that at least one worker has."""

    pythons: Collection[str] = ()  # minor versions, such as "3.11"
    processors: Collection[str] = ()  # such as "x86_64"


class EnvironmentChoice(NamedTuple):
    """What is already decided. A retry keeps the choice of its task, even in a shell where nothing is activated."""

    python: str = ""  # a minor version; empty: not decided
    activated: str | None = None  # the path of the environment to take as activated. None: that of this process


NO_CHOICE = EnvironmentChoice()
