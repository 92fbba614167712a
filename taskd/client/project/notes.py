"""Decides which project notes to show. A note that appears on every run trains people to ignore all notes."""

import hashlib
import re
from collections.abc import Sequence
from typing import NamedTuple

from taskd.client.user_cache import RecordCache

# How programs and uv report that a package or a file is missing.
_SOMETHING_MISSING = re.compile(
    "ImportError|NotFoundError|No module named|No such file|not found|does not exist|cannot be (installed|built)"
)
_SHOWN = RecordCache("project-notes")  # by project: the digests of its last submission's notes


class ProjectNote(NamedTuple):
    """One line about something that a project has locally but will not have on a worker."""

    text: str
    is_repeated: bool = False  # Set if the task is likely to fail until the user follows the advice.
    cause: bytes = b""  # what the note depends on, if the text does not show it


class ProjectNotes(NamedTuple):
    """The notes of one submission."""

    project: str = ""  # path of the manifest or project; empty without a project
    notes: Sequence[ProjectNote] = ()

    def select_and_mark_shown(self) -> list[str]:
        """Return the notes that are new since the project's last submission or `is_repeated`. Record all as shown."""
        if not self.project:
            return []
        key = _digest(self.project)
        shown = _SHOWN.get(key) or []
        if (current := [_digest(note) for note in self.notes]) != shown:
            _SHOWN.put({key: current})
        return [note.text for note in self.notes if note.is_repeated or _digest(note) not in shown]

    def relevant_to_failure(self, last_output: str) -> list[str]:
        """Return all notes if a failed task's output reports something missing, because they may explain it."""
        return [note.text for note in self.notes] if _SOMETHING_MISSING.search(last_output) else []


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]
