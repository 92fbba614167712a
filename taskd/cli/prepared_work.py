"""A submission whose commands are checked and whose files are packed."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from taskd.cli.files import MissingFile, hint_at_missing, warn_once
from taskd.cli.output import clean
from taskd.cli.session import Session
from taskd.client.draft import TaskDraft
from taskd.client.request import HttpRequest, Json

if TYPE_CHECKING:
    from taskd.client.files.destination import Destination
    from taskd.client.files.fetched_files import FetchedFiles
    from taskd.client.files.task_files import TaskFiles
    from taskd.client.project.notes import ProjectNotes


class PreparedWork(NamedTuple):
    """One submission, ready to be sent."""

    tasks: Sequence[TaskDraft]
    files: TaskFiles | None = None  # uploads the archives that the tasks name
    destination: Destination | None = None  # for the files of --fetch
    missing: Sequence[MissingFile] = ()
    notes: Sequence[ProjectNotes] = ()
    is_list: bool = False  # The tasks come from a file.
    json_tasks: Iterator[Json] | None = None  # of --from-json. `task` has their defaults.
    names: Sequence[str] = ()  # of the tasks of a TOML file
    run: str = ""  # the label of the tasks of a TOML file

    @property
    def task(self) -> TaskDraft:
        """The only task. Not for a TOML file, which may have several."""
        (task,) = self.tasks
        return task

    def documents(self) -> Iterator[Json]:
        """All tasks as the API takes them. Those of --from-json can be read only once."""
        if self.json_tasks is None:
            return (task.to_json() for task in self.tasks)
        defaults = self.task.to_json()
        return (_with_defaults(task, defaults) for task in self.json_tasks)

    def submit(self, session: Session, call: HttpRequest) -> Any:
        """Like `Session.ask`, for a request with these tasks. Sends the files that the leader lacks."""
        return session.ask(call) if self.files is None else json.loads(self.files.submit(call))

    def explain_failure(self, reason: str) -> None:
        """Print what the tasks lack on their workers, as far as that may be the cause of this failure."""
        hint_at_missing(self.missing, reason)
        for of_project in self.notes:
            for note in of_project.explaining(reason):
                warn_once(clean(note))

    def start_fetching(self, *, is_single: bool) -> FetchedFiles | None:
        """A writer for the files of --fetch; None without that option."""
        if self.files is None or self.destination is None:
            return None
        from taskd.client.files.fetched_files import FetchedFiles, unwind_on_signals

        unwind_on_signals()
        return FetchedFiles(self.files, self.destination, is_single=is_single)


def _with_defaults(task: Json, defaults: Json) -> Json:
    """A task of --from-json with the options of the command line.

    The task's own values win, but its variables, dependencies and the like do not remove those that were typed.
    """
    merged = defaults | task
    for field in ("env", "labels", "secrets", "resources"):
        if field in defaults and isinstance(task.get(field), dict):
            merged[field] = defaults[field] | task[field]
    for field in ("after", "fetch"):
        if field in defaults and isinstance(task.get(field), list):
            merged[field] = [*task[field], *defaults[field]]
    return merged
