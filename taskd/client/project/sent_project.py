"""Collects everything that the `project` option adds to a task."""

import os
from collections.abc import Collection, Sequence
from typing import NamedTuple

from taskd.client.project.choice import NO_CHOICE, EnvironmentChoice, WorkerSystems
from taskd.client.project.discovery import find_project
from taskd.client.project.environment import WHEELHOUSE, ProjectEnvironment, describe_environment, with_notes
from taskd.client.project.notes import ProjectNotes
from taskd.client.project.repository import with_repository
from taskd.errors import InvalidRequest


class SentProject(NamedTuple):
    """A project as it is sent to workers. Paths are absolute."""

    root: str  # the directory that is sent
    packages: list[str]  # The directories that the project installs. They are sent even if git ignores them.
    data: list[str]  # the wheelhouse, if there is one
    environment: ProjectEnvironment | None
    notes: ProjectNotes


def prepare_project(
    directory: str,
    command_args: Sequence[str],
    workers: WorkerSystems,
    *,
    paths: Sequence[str],
    fetch: Sequence[str],
    variables: Collection[str],
    environment_choice: EnvironmentChoice = NO_CHOICE,
) -> SentProject:
    """Find the project of a directory, and resolve its packages. Raises InvalidRequest, OSError.

    Args:
        directory: The absolute path at which the task starts.
        command_args: The task's command, split into arguments.
        workers: The workers' Python versions and architectures.
        paths: The values of `send` and `data`.
        fetch: The patterns of `fetch`.
        variables: The names of the task's environment variables, including its secrets.
        environment_choice: The Python version and local environment to use, if already chosen.
    """
    explicit_paths = [os.path.join(directory, path) for path in paths]
    project, root_notes = with_repository(
        find_project(directory, command_args), explicit_paths, [*command_args, *paths, *fetch]
    )
    wheelhouse = os.path.join(project.root, WHEELHOUSE)
    has_wheelhouse = os.path.isdir(wheelhouse)
    sends_git = any(os.path.basename(os.path.normpath(path)) == ".git" for path in paths)
    try:
        environment, notes = describe_environment(
            project,
            wheelhouse if has_wheelhouse else "",
            workers,
            variables,
            sends_git=sends_git,
            environment_choice=environment_choice,
        )
    except InvalidRequest as error:
        raise with_notes(error, root_notes) from None
    packages = []
    if environment is not None:
        package_paths = (package["path"] for package in environment.local_packages)
        packages = [path for path in package_paths if path not in ("", environment.list_directory)]
    return SentProject(
        root=project.sent_root,
        packages=[os.path.join(project.sent_root, path) for path in packages],
        data=[wheelhouse] if has_wheelhouse else [],
        environment=environment,
        notes=ProjectNotes(str(project.manifest or project.root), [*root_notes, *notes]),
    )
