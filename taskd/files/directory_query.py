"""The leader's queries about attempt directories on a worker, and the worker's responses."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from taskd.protocol.messages import Timestamp

LISTED_MAX = 1000
NEWEST_MAX = 100
WARNINGS_MAX = 10

DirectoryState = Literal["kept", "in_use", "gone"]
Count = Annotated[int, Meta(ge=0, le=1 << 53)]


class DirectoryId(Struct, array_like=True, frozen=True):
    """Identifies an attempt's directory. The owner and origin must match, as well as the fencing token."""

    owner: str
    origin: str
    fence: str  # the attempt's fencing token


class StateQuery(Struct, array_like=True, frozen=True, tag=True):
    """Requests the DirectoryState of each directory.

    `should_remove` then deletes the "kept" ones. `should_protect` marks the existing ones as unsaved work.
    """

    directories: list[DirectoryId]
    should_remove: bool = False
    should_protect: bool = False


class UseQuery(Struct, array_like=True, frozen=True):
    """Requests the LastUse of each `resume` task directory, or None if it is gone."""

    directories: list[DirectoryId]


class LastUse(Struct, array_like=True, frozen=True):
    """The last attempt that ran in a directory."""

    until_utc: float  # when it was last known to be running
    is_before_boot: bool
    fence: str = ""  # its fencing token; empty if it was run by version 0.11
    is_clean: bool = False  # The directory was synced after its command exited.
    is_unsaved: bool = False  # No snapshot contains its final state.
    free_bytes: int = 0  # on its disk


class FileQuery(Struct, array_like=True, frozen=True, tag=True):
    """Requests the FoundFiles of one directory."""

    directory: DirectoryId
    start: str  # the command's working directory, relative to its scratch directory
    data_links: tuple[str, ...]
    patterns: tuple[str, ...] = ()  # files to pack; if empty, the leftover files are only listed
    stream: str = ""  # the stream for an archive that is too large to inline in the response
    fetch: tuple[str, ...] = ()  # The task's fetch patterns. Only deletions that match them are reported.


DirectoryQuery = StateQuery | FileQuery


class FoundFiles(Struct, frozen=True):
    """The leftover files, or the files matching the patterns. Names are relative to the working directory."""

    count: Count
    size_bytes: Count
    largest: Annotated[list[tuple[str, Count]], Meta(max_length=LISTED_MAX)] = []  # (name, size); listings only
    newest: Annotated[list[tuple[str, Count, Timestamp]], Meta(max_length=NEWEST_MAX)] = []  # (name, size, mtime)
    unmatched: list[str] = []  # the patterns that match nothing
    warnings: Annotated[list[str], Meta(max_length=WARNINGS_MAX)] = []
    data: bytes | None = None  # a small archive, gzipped
    is_streamed: bool = False
