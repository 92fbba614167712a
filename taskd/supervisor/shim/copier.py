"""Copies the checkpoint of a running command with `resume` to the file store.

This is the only second thread of a shim. The first one has to keep reading the command's output, or the command would
wait for each copy. files/activity.py decides when the files are complete.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import threading
import time
from collections.abc import Mapping
from typing import NoReturn

from msgspec.structs import replace

from taskd.core.tasks.checkpoints import CopyId
from taskd.core.tasks.spec import ReturnedFiles
from taskd.errors import TaskdError, describe
from taskd.files.activity import FileActivity, WatchedFile
from taskd.files.archive import INLINE_BYTES_MAX, Member
from taskd.files.results import ResultSearch
from taskd.files.snapshot import FileSnapshot
from taskd.files.staging import FileTransfer, Staging
from taskd.files.upload import ResultUpload
from taskd.formats.values import format_duration
from taskd.protocol.messages import CheckpointCopy, CopyStatus
from taskd.supervisor import process_tree

LOOK_S = 0.25
LOOK_SHARE = 0.01  # Many files are looked at less often, so that this takes at most this part of a processor.
COPY_S = 60.0  # The shortest time between two copies.
LOG_COPY_S = 600.0  # The same, if only logs have changed.
RETRY_S = 10.0
COPY_SHARE = 0.05  # The greatest part of the time in which a copy is on its way.
OVERDUE_S = 900.0  # The user is told if a copy has been due for this long.
SIGNAL_DELAY_S_MAX = 0.5  # TERM waits for a look only if that is quicker.


class CheckpointCopier:
    """The copies of one attempt. Make it when the files are in place, before the command starts. Raises OSError,
    TaskdError.

    Args:
        fence: The fencing token of the attempt.
    """

    def __init__(self, staging: Staging, transfer: FileTransfer, fence: str) -> None:
        self.status = CopyStatus()  # The thread replaces it after each change.
        self._staging = staging
        self._transfer = transfer
        self._fence = fence
        self._copied: Mapping[str, Member] = staging.search_results(bool).changed  # what the newest copy has
        self._copied_at = time.monotonic()
        self._copy_at = 0.0  # the earliest time for the next copy
        self._due_since = math.inf
        self._uploads = 0
        self._terminated_at = math.inf  # when the first round of TERM was sent
        self._was_writing_at_term = False
        self._open_at_term: list[WatchedFile] = []
        self._has_died_of_term = False
        self._killed_at = math.inf  # when the program has first lost the chance to finish a save
        self._activity = FileActivity(self._copied, time.monotonic())
        self._look_s = 0.0  # the CPU time of the last look
        self._activity_lock = threading.Lock()
        self._upload: ResultUpload | None = None
        self._is_stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    # -- For the first thread ------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Raises OSError if the user has too many processes."""
        try:
            self._thread.start()
        except RuntimeError:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None

    def before_term(self) -> None:
        """Note whether the next signals interrupt the writing of a file. In doubt, those of the first round do."""
        is_first_round = self._terminated_at == math.inf
        is_writing = is_first_round
        if self._look_s < SIGNAL_DELAY_S_MAX:
            with contextlib.suppress(OSError, TaskdError), self._activity_lock:
                self._look()
                began_at = time.monotonic()
                self._look()  # Only this look knows whether a new file is open.
                is_writing = self._has_written_since(began_at)
                self._open_at_term += self._open_files()
        if is_first_round:
            self._terminated_at = time.monotonic()
            self._was_writing_at_term = is_writing
        elif is_writing:
            self.on_killed()

    def on_killed(self) -> None:
        """The program was killed, or has crashed."""
        self._killed_at = min(self._killed_at, time.monotonic())

    def on_killed_by_term(self) -> None:
        """One process has died of TERM while another has caught it, or a handler has ended with the status of TERM."""
        self._has_died_of_term = True

    def stop(self) -> None:
        """Give up a copy that is on its way, and wait for the end of the thread."""
        self._is_stopping.set()
        while self._thread.is_alive():
            if (upload := self._upload) is not None:
                upload.abort()
            self._thread.join(LOOK_S)

    def why_incomplete(self, *, has_failed: bool) -> str:
        """After `stop`: why the program may have been killed in a save; empty if not. Raises OSError, TaskdError."""
        # A wrapper may hide a kill behind any exit code, and a handler may exit in the middle of a save. Both are only
        # suspicions, so they count only if little work is lost by them.
        suspects = self._open_files() if has_failed and self._terminated_at == math.inf else self._open_at_term
        self._look()
        is_suspect = any(self._activity.files.get(file.member.name) is file and not file.is_log for file in suspects)
        if is_suspect and self.status.newest is not None:
            self._killed_at = min(self._killed_at, self._terminated_at, time.monotonic())
        has_handler_saved = not self._was_writing_at_term and self._has_written_since(self._terminated_at)
        if self._has_died_of_term and not has_handler_saved:
            self._killed_at = min(self._killed_at, self._terminated_at)
        return self._activity.why_not_quiet_since(self._killed_at)

    def _open_files(self) -> list[WatchedFile]:
        return [file for file in self._activity.checkpoint_files() if file.is_open]

    def _has_written_since(self, moment: float) -> bool:
        return any(file.busy_at > moment for file in self._activity.checkpoint_files())

    @property
    def last_id(self) -> CopyId:
        """After `stop`: the id for the files that the attempt returns."""
        return CopyId(self._fence, self._uploads + 1)

    def add_last(self, files: ReturnedFiles) -> None:
        """After `why_incomplete`: the files that the attempt returns are its newest copy."""
        self._uploads += 1
        self._add(files, time.time(), is_checkpoint=self._has_new_checkpoint())

    # -- The thread ----------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._is_stopping.wait(max(LOOK_S, self._look_s / LOOK_SHARE)):
            began_at = time.monotonic()
            try:
                why_not = self._copy_if_due(began_at)
            except Exception as error:  # No error here may end the command, or go unnoticed.
                why_not = describe(error)
                self._pause(began_at, RETRY_S)
            if why_not:
                self._on_no_copy(why_not, began_at)

    def _copy_if_due(self, now: float) -> str:
        """Returns why a copy that is due was not taken. Raises OSError, TaskdError."""
        with contextlib.ExitStack() as stack:
            with self._activity_lock:
                search = self._look()
                is_checkpoint = self._has_new_checkpoint()
                if not self._is_due(now, is_checkpoint=is_checkpoint):
                    return ""
                if why_not := self._activity.why_not_quiet():
                    return why_not
                logs = {file.member.path: file.sample for file in self._activity.files.values() if file.is_log}
                snapshot = stack.enter_context(FileSnapshot(self._staging.members_of(search), logs))
                self._look()  # A save may have begun while the snapshot was made.
                if why_not := self._activity.why_not_quiet():
                    return why_not
            self._send(snapshot, is_checkpoint=is_checkpoint)
        self._activity.first_copy_at = min(self._activity.first_copy_at, now)
        self._copied = search.changed
        self._copied_at = now
        self._due_since = math.inf
        self._pause(now, COPY_S)
        return ""

    def _look(self) -> ResultSearch:
        began_s = time.thread_time()
        try:
            names = {os.path.basename(member.path) for member in self._activity.may_be_open()}
            open_files = process_tree.files_open_for_writing(process_tree.descendants(), names) if names else {}
            search = self._staging.search_results(bool)
            self._activity.look(search.changed, open_files, time.monotonic())
        finally:
            self._look_s = time.thread_time() - began_s
        return search

    def _has_new_checkpoint(self) -> bool:
        """A removal alone is none: a program may delete its old checkpoint long before it writes the new one."""
        return any(file.member != self._copied.get(file.member.name) for file in self._activity.checkpoint_files())

    def _is_due(self, now: float, *, is_checkpoint: bool) -> bool:
        is_ending = min(self._terminated_at, self._killed_at) < math.inf  # Half a file is quiet too without its writer.
        if is_ending or now < self._copy_at:
            return False
        logs = (file.member for file in self._activity.files.values() if file.is_log)
        is_time_for_logs = now >= self._copied_at + LOG_COPY_S
        return is_checkpoint or (is_time_for_logs and any(log != self._copied.get(log.name) for log in logs))

    def _send(self, snapshot: FileSnapshot, *, is_checkpoint: bool) -> None:
        taken_s = time.time()
        self._uploads += 1  # An upload that seems to have failed may have arrived, so no number is used twice.
        copy_id = CopyId(self._fence, self._uploads)
        upload = self._upload = ResultUpload(self._transfer, snapshot.members, bool, _never_wait, copy_id)
        if upload.size_bytes > INLINE_BYTES_MAX:
            upload.check_room(2 * upload.size_bytes)  # A copy must not take the room for the result of its task.
        if files := upload.send(snapshot.pack):
            self._add(files, taken_s, is_checkpoint=is_checkpoint)

    def _add(self, files: ReturnedFiles, taken_s: float, *, is_checkpoint: bool) -> None:
        before = self.status.newest
        saved_s = before.saved_s if before is not None else 0.0
        if is_checkpoint:
            saved_s = taken_s
        copy = CheckpointCopy(self._uploads, files.name, files.bytes, files.count, files.data, taken_s, saved_s)
        self.status = CopyStatus(copy)

    def _pause(self, began_at: float, pause_s_min: float) -> None:
        self._copy_at = max(self._copy_at, began_at + max(pause_s_min, (time.monotonic() - began_at) / COPY_SHARE))

    def _on_no_copy(self, reason: str, now: float) -> None:
        self._due_since = min(self._due_since, now)
        if now >= self._due_since + OVERDUE_S:
            self._due_since = now
            text = (
                f"its checkpoint could not be copied for over {format_duration(OVERDUE_S)}. At the last try, {reason}"
            )
            self.status = replace(self.status, problem=text).bounded()


def _never_wait(reason: str) -> NoReturn:
    raise TaskdError(reason)
