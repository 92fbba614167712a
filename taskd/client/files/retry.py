"""Retries tasks with the present state of the files that this user has sent with them.

This module blocks, so AsyncClient calls it in a thread.
"""

from __future__ import annotations

import json
import logging
import os
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from taskd.client import endpoints
from taskd.client.answers import decode_detail
from taskd.client.arrays import short_id
from taskd.client.errors import ApiError
from taskd.client.files import sent_files
from taskd.client.files.entry_files import EntryPaths
from taskd.client.files.sent_files import Origin
from taskd.client.files.task_files import RETRIES_FOLLOWED_MAX, TaskFiles
from taskd.client.files.task_inputs import TaskInputs
from taskd.errors import InvalidRequest, short_list

NAMED_MAX = 8

_log = logging.getLogger("taskd")


class Retry:
    """The retry of one selection of tasks.

    Args:
        files: Names and uploads the archives.
        same_files_option: How the user asks for the old files, for messages.
        options: `memory`, `timeout` and `constraints` of the new tasks, as in the API. None keeps the old value.
    """

    def __init__(self, files: TaskFiles, same_files_option: str, **options: object) -> None:
        self.ids: list[str] = []  # the new tasks
        self._files = files
        self._same_files_option = same_files_option
        self._options = {name: value for name, value in options.items() if value is not None}
        self._has_replaced = False
        self._changes: dict[str, None] = {}  # what has changed in the files, in order
        self._with_old_files: list[str] = []  # new tasks that have the old files, although the user has not asked so
        self._gone_paths: list[str] = []  # paths of entries that do not exist any more
        self._inputs: dict[Origin, TaskInputs] = {}  # by origins without a snapshot

    def run(self, selection: Mapping[str, Any], *, same_files: bool) -> None:
        """Retry the tasks, with as many requests as needed.

        Raises:
            InvalidRequest: The files cannot be sent, for example because a path does not exist any more.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        request = dict(selection)
        while True:
            answer = self._retry_with_old_files(request) if same_files else self._retry_with_present_files(request)
            self.ids += answer["ids"]
            if not answer["cursor"]:
                return
            request["cursor"] = answer["cursor"]

    def changes_text(self) -> str:
        """One line about the files that were sent again. Empty if no task got new files."""
        if not self._has_replaced:
            return ""
        if not self._changes:
            return "no file has changed since it was sent"
        return f"sending the files as they are now; changed: {short_list(list(self._changes), NAMED_MAX)}"

    def old_files_text(self) -> str:
        """One line about the new tasks that have old files. Empty if there are none."""
        return ". ".join(filter(None, (self._gone_paths_text(), self._unknown_paths_text())))

    def _gone_paths_text(self) -> str:
        if not self._gone_paths:
            return ""
        paths = short_list(self._gone_paths, NAMED_MAX)
        return f"entries get the copy that was sent before, if their file does not exist any more: {paths}"

    def _unknown_paths_text(self) -> str:
        if not self._with_old_files:
            return ""
        tasks = short_list([short_id(task_id) for task_id in self._with_old_files], NAMED_MAX)
        count = len(self._with_old_files)
        who = f"task {tasks} uses" if count == 1 else f"{count:,} tasks ({tasks}) use"
        return (
            f"{who} the files that were sent before, because you have no record of their paths on this machine. "
            "If the files have changed, submit again"
        )

    def _retry_with_old_files(self, selection: dict[str, Any]) -> Any:
        return json.loads(self._files.api.request(endpoints.retry(selection | self._options)))

    def _retry_with_present_files(self, selection: dict[str, Any]) -> Any:
        plan = json.loads(self._files.api.request(endpoints.retry_plan(selection)))
        tasks_by_origin = defaultdict[Origin, list[str]](list)
        for task_id, origin in self._origins(plan["with_files"]).items():
            tasks_by_origin[origin].append(task_id)

        replacements = []
        present: dict[str, Origin] = {}  # by the id of the old task
        for origin, task_ids in tasks_by_origin.items():
            inputs = self._present_inputs(origin, task_ids[0])
            if not inputs.fields:
                continue  # The task had only a directory for its results, which is gone here.
            replacements.append({"ids": task_ids, **inputs.fields})
            self._changes |= dict.fromkeys(sent_files.changes_since(origin.snapshot, inputs))
            present |= dict.fromkeys(task_ids, origin._replace(snapshot=self._files.sent.save_snapshot(inputs)))

        request = {**selection, "files": replacements} if replacements else selection
        answer = json.loads(self._files.request(endpoints.retry(request | self._options)))
        pairs = zip(answer["ids"], answer["retry_of"], strict=True)
        replaced = {new: present[old] for new, old in pairs if old in present}
        sent_files.remember(replaced)
        self._has_replaced |= bool(replaced)
        self._with_old_files += answer["old_files"]
        return answer

    def _origins(self, tasks: Mapping[str, str | None]) -> dict[str, Origin]:
        """The origins of tasks, which are given with their `retry_of`. A retry that was made with the old files has
        the origin of the task that it retries."""
        found: dict[str, Origin] = {}
        earlier = {task_id: task_id for task_id in tasks}  # the task in whose record to look next
        retry_of = dict(tasks)
        for _ in range(RETRIES_FOLLOWED_MAX):
            known = sent_files.recall(set(earlier.values()))
            found |= {task_id: known[other] for task_id, other in earlier.items() if other in known}
            unknown = {task_id: other for task_id, other in earlier.items() if other not in known}
            retry_of |= {other: self._retry_of(other) for other in unknown.values() if other not in retry_of}
            earlier = {task_id: older for task_id, other in unknown.items() if (older := retry_of[other])}
            if not earlier:
                break
        return found

    def _retry_of(self, task_id: str) -> str | None:
        try:
            return decode_detail(self._files.api.request(endpoints.task(task_id))).retry_of
        except ApiError as error:
            if error.status != 404:
                raise
            return None  # The task was purged.

    def _present_inputs(self, origin: Origin, task_id: str) -> TaskInputs:
        """Find and name the files of an origin again. Raises InvalidRequest."""
        origin = origin._replace(snapshot="")
        if origin in self._inputs:
            return self._inputs[origin]
        try:
            if origin.project:
                os.stat(origin.directory)  # Otherwise a project further up could be found.
            options = {**origin.options, "entry_paths": self._present_entry_paths(origin)}
            self._inputs[origin] = self._files.gather(options, origin.directory, origin.words)
        except (OSError, InvalidRequest) as error:
            problem = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else error.message
            raise InvalidRequest(
                f"the files of task {short_id(task_id)} cannot be sent again: {problem}. "
                f"To retry with the files that were sent before, add {self._same_files_option}"
            ) from None
        return self._inputs[origin]

    def _present_entry_paths(self, origin: Origin) -> EntryPaths:
        """Users delete the inputs of entries that have succeeded, so a missing path is an error only if all are."""
        paths = sent_files.recall_entry_paths(origin)
        gone = {path for path in paths if not os.path.exists(os.path.join(origin.directory, path))}
        if len(gone) == len(paths):
            return EntryPaths(paths=paths)
        self._gone_paths += sorted(gone)
        return EntryPaths(paths=[path for path in paths if path not in gone])


def retry_task(files: TaskFiles, task_id: str, *, same_files: bool, **options: object) -> str:
    """Retry one task for the Python client, and return the new id. Raises ValueError, and what `Retry.run` raises."""
    retry = Retry(files, "same_files=True", **options)
    retry.run({"ids": [task_id]}, same_files=same_files)
    if not retry.ids:
        raise ValueError(f"task {task_id[-8:]} has not ended: wait for it or cancel it before you retry it")
    if text := retry.changes_text():
        _log.info("%s", text)
    if text := retry.old_files_text():
        _log.warning("%s", text)
    return retry.ids[0]
