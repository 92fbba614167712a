"""Retries tasks with the current contents of the files that this user sent with them.

This module blocks, so AsyncClient calls it in a thread.

A retry takes two requests. The first asks which tasks would be rerun, because only the daemon knows about earlier
retries and dependencies. The second supplies new archives for the tasks that have a local record (records.py).
"""

import json
import logging
import os
import time
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from taskd.client import endpoints
from taskd.client.arrays import array_task_id, is_array_task, short_id
from taskd.client.draft import TaskDraft
from taskd.client.files import records
from taskd.client.files.per_task_files import PerTaskPaths
from taskd.client.files.records import SubmissionRecord, archives_key
from taskd.client.files.task_files import TaskFiles
from taskd.client.files.task_inputs import RetryInputs
from taskd.errors import InvalidRequest, short_list

LISTED_MAX = 8
NOT_RETRIED_LISTED_MAX = 50

_log = logging.getLogger("taskd")


class _CurrentFiles(NamedTuple):
    fields: dict[str, Any]  # the API fields that reference the archives
    key: str  # the `archives_key` of the user's files, without the list of fetched files


class Retry:
    """A retry of one selection of tasks.

    Args:
        files: Hashes and uploads the archives.
        same_files_option: The option that reuses the old files, for messages.
        options: Additional API request fields, such as `memory`. None values are omitted.
    """

    def __init__(self, files: TaskFiles, same_files_option: str, **options: object) -> None:
        self.ids: list[str] = []  # the new tasks, and those in `_ongoing_ids`
        self.added_ids: set[str] = set()  # those that retry a prerequisite or a dependent of the selection
        self.not_retried: dict[str, dict[str, str]] = {}  # skipped dependents by ID, as in SkippedDependent
        self.skipped: list[dict[str, str]] = []  # selected tasks that were not retried, as in SkippedTask
        self._ongoing_ids: list[str] = []  # earlier retries of the selected tasks that have not finished
        self._files = files
        self._same_files_option = same_files_option
        self._options: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
        self._has_replaced_files = False
        self._has_changed_files = False
        self._directories: set[str] = set()  # where the tasks were submitted
        self._ids_with_old_files: list[
            str
        ] = []  # new tasks that reuse the old files although the user did not ask for that
        self._without_state_count = 0  # new tasks with `resume` that start from the beginning
        self._is_upstream_missing = False
        self._missing_paths: list[str] = []  # per-task paths that no longer exist
        self._files_by_record: dict[SubmissionRecord, _CurrentFiles] = {}

    def run(self, selection: Mapping[str, Any], *, same_files: bool) -> None:
        """Retry the tasks, with as many requests as needed.

        Raises:
            InvalidRequest: The files cannot be sent, for example because a path no longer exists.
            Forbidden: The submission's directory has changed owner.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        request = dict(selection)
        while True:
            response = self._retry_page(request, same_files=same_files)
            self.ids += response["ids"] + response["ongoing"]
            self._ongoing_ids += response["ongoing"]
            self.skipped += response["skipped"]
            self.added_ids.update(response["added"])
            self.not_retried |= {dependent["id"]: dependent for dependent in response["not_retried"]}
            for old_id in response["retry_of"]:  # A later page may retry a dependent that an earlier page skipped.
                self.not_retried.pop(old_id, None)
            if not response["cursor"]:
                return
            request["cursor"] = response["cursor"]

    @property
    def selected_ids(self) -> list[str]:
        """The retries of the selected tasks, excluding those of prerequisites and dependents."""
        return [task_id for task_id in self.ids if task_id not in self.added_ids]

    def added_text(self) -> str:
        """Return a line about the prerequisites and dependents that were also retried, or ""."""
        if not self.added_ids:
            return ""
        ids = [short_id(task_id) for task_id in self.ids if task_id in self.added_ids]
        return f"also retrying failed prerequisites and cancelled dependents: {short_list(ids, LISTED_MAX)}"

    def not_retried_lines(self) -> list[str]:
        """Describe the selected tasks and the dependents that were not retried, with one line per reason."""
        skipped_ids = {task["id"] for task in self.skipped}
        dependents = [task for task_id, task in self.not_retried.items() if task_id not in skipped_ids]
        return _not_retried_lines(self.skipped, "task") + _not_retried_lines(dependents, "dependent")

    def changes_text(self) -> str:
        """Return a notice on whether the retry's input files have changed since they were sent. May be empty.

        It includes their directory, unless that is the current one.
        """
        parts = []
        if others := sorted(self._directories and self._directories - {os.getcwd()}):
            parts.append(f"submitted in {short_list(others, LISTED_MAX)}")
        if self._has_changed_files:
            parts.append("files have changed, and are sent as they are now")
        elif self._has_replaced_files:
            parts.append("no file has changed since it was sent")
        return "; ".join(parts)

    def warning_text(self) -> str:
        """Return a warning about new tasks that have old files or are missing something, or ""."""
        parts = [self._ongoing_text(), self._missing_paths_text(), self._unknown_paths_text(), self._lost_state_text()]
        if self._is_upstream_missing:
            parts.append("a task in --after is no longer listed, so the retry does not get its result in TASKD_INPUTS")
        return ". ".join(filter(None, parts))

    def _ongoing_text(self) -> str:
        """Return a warning about selected tasks that already have an unfinished retry, or "" if there are none."""
        if not self._ongoing_ids:
            return ""
        tasks = short_list([short_id(task_id) for task_id in self._ongoing_ids], LISTED_MAX)
        return (
            f"already being retried as {tasks}, which is left unchanged. To send changed files, cancel that retry first"
        )

    def _lost_state_text(self) -> str:
        if not self._without_state_count:
            return ""
        subject = "1 task starts" if self._without_state_count == 1 else f"{self._without_state_count:,} tasks start"
        return f"{subject} from the beginning, because the state was deleted by `taskd clean` or to free disk space"

    def _missing_paths_text(self) -> str:
        if not self._missing_paths:
            return ""
        paths = short_list(self._missing_paths, LISTED_MAX)
        return f"these files no longer exist, so their tasks receive the copies that were sent before: {paths}"

    def _unknown_paths_text(self) -> str:
        """Return a warning about retries that reuse old input files because their local paths are unknown, or ""."""
        if not self._ids_with_old_files:
            return ""
        tasks = short_list([short_id(task_id) for task_id in self._ids_with_old_files], LISTED_MAX)
        count = len(self._ids_with_old_files)
        subject = f"task {tasks} uses" if count == 1 else f"{count:,} tasks ({tasks}) use"
        return (
            f"{subject} the files that were sent before, because you have no record of their paths on this machine. "
            "If the files have changed, submit again"
        )

    def _retry_page(self, selection: dict[str, Any], *, same_files: bool) -> Any:
        """Retry one page of the selected tasks, and return the daemon's response.

        Unless `same_files`, input files are resent with their current contents. Each new task inherits the submission
        record of the task that it retries.
        """
        now_ns = time.time_ns()
        plan = {} if same_files else json.loads(self._files.api.request(endpoints.retry_plan(selection)))["with_files"]
        current_records = records.load(plan)
        replacements: dict[str, dict[str, Any]] = {}  # by `archives_key`
        for task_id, record in current_records.items():
            if not record.archives:
                continue
            fields, archives = self._current_files(record, task_id)
            if fields:  # Empty if the task only had a directory for its results, which no longer exists locally.
                replacements.setdefault(archives_key(fields), {"ids": [], **fields})["ids"].append(task_id)
                current_records[task_id] = replace(record, archives=archives)
                self._has_replaced_files = True
                self._has_changed_files |= archives != record.archives

        request = {**selection, "files": list(replacements.values())} if replacements else selection
        response = json.loads(self._files.request(endpoints.retry(request | self._options)))
        all_records = records.load(dict.fromkeys(response["retry_of"])) | current_records
        pairs = zip(response["ids"], response["retry_of"], strict=True)
        records.save(
            {
                new_id: replace(all_records[old_id], retried_ns=now_ns)
                for new_id, old_id in pairs
                if old_id in all_records
            }
        )
        self._directories.update(record.directory for record in all_records.values())
        self._without_state_count += response["without_state"]
        self._is_upstream_missing |= response["without_upstream"] > 0
        if not same_files:
            self._ids_with_old_files += response["old_files"]
        return response

    def _current_files(self, record: SubmissionRecord, task_id: str) -> _CurrentFiles:
        """Rehash the files at a submission's recorded paths, so that its retry gets their current contents. Raises
        InvalidRequest and Forbidden.
        """
        # Clear what differs between submissions of the same paths, so that they share their archive fields. With
        # `resume`, keep the time, because each submission fetched different files.
        record = replace(record, submitted_ns=record.submitted_ns if record.resume else 0, archives="", retried_ns=0)
        if record in self._files_by_record:
            return self._files_by_record[record]
        advice = f"To retry with the files that were sent before, add {self._same_files_option}"
        record.check_owners(record.directory, advice)
        try:
            if record.project:
                os.stat(record.directory)  # Raises if it is gone. Otherwise a project further up could be found.
            task = TaskDraft(send=record.send, data=record.data, project=record.project, fetch=record.fetch)
            find_fetched = partial(records.find_fetched, record.submitted_ns) if record.resume else None
            retry = RetryInputs(self._existing_per_task_paths(record), find_fetched)
            inputs = self._files.packer.collect_inputs(
                task, record.directory, record.command_args, record.choice, retry
            )
            self._files_by_record[record] = _CurrentFiles(inputs.retry_fields, archives_key(inputs.fields))
        except (OSError, InvalidRequest) as error:
            problem = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else error.message
            raise InvalidRequest(
                f"the files of task {short_id(task_id)} cannot be sent again: {problem}. {advice}"
            ) from None
        return self._files_by_record[record]

    def _existing_per_task_paths(self, record: SubmissionRecord) -> PerTaskPaths:
        """Return the recorded per-task paths that still exist, and record the missing ones for a warning.

        Users delete the inputs of array tasks that succeeded, so a missing path is not an error. But if all paths are
        missing, all are returned, so that reading them fails.
        """
        paths = record.per_task_paths
        missing = {path for path in paths if not os.path.exists(os.path.join(record.directory, path))}
        if len(missing) == len(paths):
            return PerTaskPaths(paths=paths)
        self._missing_paths += sorted(missing)
        return PerTaskPaths(paths=[path for path in paths if path not in missing])


def _not_retried_lines(tasks: list[dict[str, str]], noun: str) -> list[str]:
    names_by_text: dict[str, list[str]] = {}
    for task in tasks:
        name = short_id(task["id"]) + (f" ({task['name']})" if task["name"] else "")
        if task.get("retried_as") not in (None, task["id"]):
            name += f" retried as {short_id(task['retried_as'])}"
        names_by_text.setdefault(task["text"], []).append(name)
    lines = []
    for text, names in names_by_text.items():
        count = f"1 {noun} was" if len(names) == 1 else f"{len(names):,} {noun}s were"
        lines.append(f"{count} not retried ({text}): {short_list(names, NOT_RETRIED_LISTED_MAX)}")
    return lines


def retry_task(files: TaskFiles, task_id: str, *, same_files: bool, **options: object) -> str:
    """Retry one task for the Python client and return the new ID. Raises ValueError, and `Retry.run`'s errors."""
    retry = Retry(files, "same_files=True", **options)
    retry.run({"ids": [task_id]}, same_files=same_files)
    if not retry.selected_ids:
        raise ValueError(f"task {short_id(task_id)} has not finished: wait for it or cancel it before you retry it")
    for text in filter(None, (retry.changes_text(), retry.added_text())):
        _log.info("%s", text)
    for text in filter(None, (retry.warning_text(), *retry.not_retried_lines())):
        _log.warning("%s", text)
    # An array task is retried in a new array under the same index: the last six hex digits of its ID.
    return (
        array_task_id(retry.selected_ids[0], int(task_id[-6:], 16))
        if is_array_task(task_id)
        else retry.selected_ids[-1]
    )
