"""What a leader asks a worker about the directories of attempts, and what the worker answers."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from taskd.protocol.messages import Moment

LISTED_MAX = 1000
NEWEST_MAX = 100
WARNINGS_MAX = 10

DirectoryState = Literal["kept", "in_use", "gone"]
Count = Annotated[int, Meta(ge=0, le=1 << 53)]


class DirectoryId(Struct, array_like=True, frozen=True):
    """Names the directory of one attempt. With another owner or origin, the same token names no directory."""

    owner: str
    origin: str
    fence: str  # the fencing token of the attempt


class StateQuery(Struct, array_like=True, frozen=True, tag=True):
    """Asks for the DirectoryState of each directory.

    With `removes`, those that were "kept" are then removed. With `protects`, those that exist count as unsaved work.
    """

    directories: list[DirectoryId]
    removes: bool = False
    protects: bool = False


class UseQuery(Struct, array_like=True, frozen=True):
    """Asks for the LastUse of each directory of a task with `resume`, or None if it is gone."""

    directories: list[DirectoryId]


class LastUse(Struct, array_like=True, frozen=True):
    """The last attempt in a directory."""

    until_utc: float  # when it was last known to run
    is_before_boot: bool
    fence: str = ""  # its fencing token; empty if version 0.11 has run it
    is_clean: bool = False  # The directory was synced after its command had ended.
    is_unsaved: bool = False  # No snapshot has its last state.
    free_bytes: int = 0  # on its disk


class FileQuery(Struct, array_like=True, frozen=True, tag=True):
    """Asks for the FoundFiles of one directory."""

    directory: DirectoryId
    start: str  # where the command has started, relative to its private directory
    data_links: tuple[str, ...]
    patterns: tuple[str, ...] = ()  # of the files to pack. Without patterns, the left files are only listed.
    stream: str = ""  # the name of the stream for an archive that is too large for the answer
    fetch: tuple[str, ...] = ()  # the task's own patterns. Only deletions within them are reported.


DirectoryQuery = StateQuery | FileQuery


class FoundFiles(Struct, frozen=True):
    """The files that were left, or that match the patterns. Names start where the command has started."""

    count: Count
    size_bytes: Count
    largest: Annotated[list[tuple[str, Count]], Meta(max_length=LISTED_MAX)] = []  # names and sizes; only in a list
    newest: Annotated[list[tuple[str, Count, Moment]], Meta(max_length=NEWEST_MAX)] = []  # also with their times
    unmatched: list[str] = []  # the patterns that match nothing
    warnings: Annotated[list[str], Meta(max_length=WARNINGS_MAX)] = []
    data: bytes | None = None  # the gzip data of a small archive
    is_streamed: bool = False
