"""A submission whose commands are checked and whose files are packed."""

import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from taskd.cli.files import MissingFile, warn_about_missing_files, warn_once
from taskd.cli.output import sanitize
from taskd.cli.session import Session
from taskd.client.draft import TaskDraft
from taskd.client.request import HttpRequest, Json

if TYPE_CHECKING:
    from taskd.client.files.destination import Destination
    from taskd.client.files.fetched_files import FetchedFiles
    from taskd.client.files.task_files import TaskFiles
    from taskd.client.project.notes import ProjectNotes


class PreparedSubmission(NamedTuple):
    """One submission, ready to be sent."""

    tasks: Sequence[TaskDraft]
    files: TaskFiles | None = None  # uploads the archives that the tasks reference
    destination: Destination | None = None  # for the --fetch files
    missing: Sequence[MissingFile] = ()
    notes: Sequence[ProjectNotes] = ()
    is_batch: bool = False  # The tasks come from a file.
    json_tasks: Iterator[Json] | None = None  # from --from-json; `task` holds their defaults
    names: Sequence[str] = ()  # the task names in a TOML file
    run: str = ""  # the `run` label shared by a TOML file's tasks

    @property
    def task(self) -> TaskDraft:
        """The only task. Not for a TOML file, which may have several."""
        (task,) = self.tasks
        return task

    def documents(self) -> Iterator[Json]:
        """Iterate over all tasks in API form. Those from --from-json can be read only once."""
        if self.json_tasks is None:
            return (task.to_json() for task in self.tasks)
        defaults = self.task.to_json()
        return (_with_defaults(task, defaults) for task in self.json_tasks)

    def submit(self, session: Session, request: HttpRequest) -> Any:
        """Send a submit request and return its JSON response, uploading any input files that the leader is missing."""
        response = session.call(request) if self.files is None else json.loads(self.files.submit(request))
        for warning in response.get("warnings", ()):
            warn_once(sanitize(warning))
        return response

    def explain_failure(self, reason: str) -> None:
        """Warn about local files and project parts that were not sent, if they could explain a failure `reason`."""
        warn_about_missing_files(self.missing, reason)
        for project_notes in self.notes:
            for note in project_notes.relevant_to_failure(reason):
                warn_once(sanitize(note))

    def start_fetching(self, *, is_single: bool) -> FetchedFiles | None:
        """Return a writer for the --fetch files, or None without that option."""
        if self.files is None or self.destination is None:
            return None
        from taskd.client.files.fetched_files import FetchedFiles, unwind_on_signals

        unwind_on_signals()
        return FetchedFiles(self.files, self.destination, is_single=is_single)


def _with_defaults(task: Json, defaults: Json) -> Json:
    """Merge the command-line options into a task from --from-json.

    The task's own values win, but its variables, dependencies and so on are merged with those from the command line.
    """
    merged = defaults | task
    for field in ("env", "labels", "secrets", "resources"):
        if field in defaults and isinstance(task.get(field), dict):
            merged[field] = defaults[field] | task[field]
    for field in ("after", "fetch"):
        if field in defaults and isinstance(task.get(field), list):
            merged[field] = [*task[field], *defaults[field]]
    return merged
