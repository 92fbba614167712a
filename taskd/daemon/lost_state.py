"""Detects that a scheduler's database lost its contents, so that the loss does not look like a first start.

A marker file in the scheduler's directory records one commit that the database contained. A database permanently
records which commits it has, and passes them on to standbys, backups and a shared database. The state is therefore lost
for as long as that commit is missing.

The scheduler starts anyway, because it can replicate everything from another scheduler. The problem never expires,
since a nightly schedule may be missing for weeks before a user notices. Two cases are not detected: rollback to an
older copy of the same database, and loss of the whole directory.
"""

import asyncio
import os
import shlex
from pathlib import Path

import msgspec

from taskd.daemon.logs import log
from taskd.errors import ConfigError
from taskd.protocol.messages import CommitId
from taskd.scheduler.disk.outbox import Outbox
from taskd.util.formats.problem import Problem
from taskd.util.system.private_files import save_private

LOST_STATE = "lost_state"  # problem kind
MARKER_NAME = "first-commit.json"
FIRST_COMMIT_POLL_S = 0.1  # A loss is detectable only after the marker is written.
POLL_S = 1.0
LOST_MESSAGE = "the database was found empty or was replaced, so this scheduler has lost its tasks and schedules"


class StateLossCheck:
    """Compares the marker file in `directory` with the durable commits of `outbox`, which has loaded the database.

    Raises ConfigError if the file cannot be read.
    """

    def __init__(self, directory: Path, outbox: Outbox) -> None:
        self._path = (directory / MARKER_NAME).absolute()
        self._outbox = outbox
        self._expected_commit = _read_marker(self._path)
        self._advice = (
            "start a scheduler that has them, or restore a backup. "
            f"To continue without them, run on that machine: rm {shlex.quote(str(self._path))}"
        )
        self._was_lost = False
        self._log_change()

    def problems(self) -> list[Problem]:
        return [Problem(LOST_STATE, LOST_MESSAGE, self._advice)] if self._is_lost() else []

    async def run_once(self) -> float | None:
        """Write the marker file if there is a commit, and log a loss or a recovery. Repeats sooner until it is written.

        An administrator accepts a loss by removing the file.
        """
        self._log_change()
        if self._is_lost() and not await asyncio.to_thread(os.path.exists, self._path):
            log("warning", "this scheduler is continuing without its lost tasks")
            self._expected_commit = None
            self._was_lost = False
        self.write_marker()
        return FIRST_COMMIT_POLL_S if self._expected_commit is None else None

    def write_marker(self) -> None:
        """Record one existing commit in the marker file, so that a later start can detect a lost database.

        Does nothing if the file exists or there is no commit yet. Blocks, but only once per directory.
        """
        if self._expected_commit is None and (commit_ids := self._outbox.version_vector.commit_ids()):
            # Any commit that the database has will do, so take the first one of a known term.
            self._expected_commit = CommitId(commit_ids[0].term, 1)
            try:
                save_private(self._path, msgspec.json.encode(self._expected_commit).decode(), force=True)
            except ConfigError as error:
                log("warning", "the next start would not notice a loss of the database", reason=error.message)

    def _log_change(self) -> None:
        """Log when the database is first found to have lost its tasks, and again when it has them back."""
        is_lost = self._is_lost()
        if is_lost and not self._was_lost:
            log("error", LOST_MESSAGE, advice=self._advice)
        elif self._was_lost and not is_lost:
            log("info", "the database has its tasks again")
        self._was_lost = is_lost

    def _is_lost(self) -> bool:
        """Whether the database is missing the commit in the marker file, which means that it was emptied or
        replaced.
        """
        return self._expected_commit is not None and not self._outbox.version_vector.covers(self._expected_commit)


def clear_state_marker(directory: Path) -> None:
    """Remove the marker file, so that a deliberately replaced database is not reported as lost. Raises OSError."""
    (directory / MARKER_NAME).unlink(missing_ok=True)


def _read_marker(path: Path) -> CommitId | None:
    """Return the commit that the database must contain, or None if none was recorded. Raises ConfigError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=CommitId)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{path} cannot be read ({error}): check that the database is intact, then remove this file"
        ) from None
