"""API schemas for the scratch directories that workers retain after commands exit. Sizes are in bytes."""

import builtins
from typing import Annotated

from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.tasks import Accepted, ArchiveName, Name

DIRECTORY_LOOKUPS_MAX = 200  # Tasks in one DirectoriesRequest.


class PackRequest(RequestBody, frozen=True):
    """Selects files from a scratch directory. The patterns have the same syntax as `fetch` and are relative to the
    command's working directory. An unmodified input file matches only its exact name.
    """

    patterns: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=4096)], ...], Meta(min_length=1, max_length=1000)
    ]


class DirectoriesRequest(RequestBody, frozen=True):
    """The tasks whose scratch directories to look up."""

    ids: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=DIRECTORY_LOOKUPS_MAX)]


class ExecRequest(RequestBody, frozen=True):
    """A command to run in a finished task's directory. The fields are as in a submission. Without `argv`, runs
    a shell.
    """

    argv: tuple[str, ...] = ()
    id: Annotated[str, Meta(max_length=36)] = ""
    terminal: bool = False
    input: bytes = b""
    input_file: ArchiveName = ""


class ListedFile(ResponseBody, frozen=True):
    """A file in a directory. Bytes in its name that are not valid UTF-8 are replaced with `?`."""

    name: str
    bytes: int


class RecentFile(ListedFile, frozen=True):
    """A file and its modification time."""

    modified: float


class DirectoryListing(ResponseBody, frozen=True):
    """The new and modified files that a command did not return. `files` lists the largest 1,000, largest first."""

    worker_name: str
    count: int
    bytes: int
    files: list[ListedFile]
    newest: list[RecentFile] = []  # the 100 most recently modified, newest first


class PackedFiles(ResponseBody, frozen=True):
    """A tar archive of the matching files. A small archive is inlined in `data`, as base64-encoded gzip. A large one
    has a `stream`, which must be downloaded from `/v1/streams/{stream}` within 10 s. If no file matches, both are null.
    """

    count: int
    bytes: int
    unmatched: list[str]  # the patterns that match nothing
    warnings: list[str]  # about files that match, but cannot be packed
    data: builtins.bytes | None = None
    stream: str | None = None


class DirectoryView(ResponseBody, frozen=True):
    """The directory of a task's newest attempt. `state` is `kept`, `in_use`, `gone` (including if it was never kept),
    `unreachable` if its worker is not responding, or `forbidden` if the caller may not read it.
    """

    id: str
    worker_name: str
    state: str


class Directories(ResponseBody, frozen=True):
    """Task directories. Tasks that are not commands or have not started are omitted."""

    directories: list[DirectoryView]


class ExecAccepted(Accepted, frozen=True):
    """The task created by `exec`."""

    worker_name: str = ""
    # The original task had no leftover files, so no directory was kept. The new task gets the input files again.
    has_new_directory: bool = False
    # The worker is under disk pressure, so the new task gets no data, packages or input files.
    omits_inputs: bool = False


class Cleaned(ResponseBody, frozen=True):
    """What a cleanup of finished tasks deleted and what it retained."""

    directories: int
    stored_bytes: int  # freed in the file store
    in_use: int  # directories and result archives retained because other tasks need them
    unreachable: list[str]  # workers that did not respond, and so still have their directories
    shared_inputs: int = 0  # input archives retained because other tasks also reference them
    inline_files: int = 0  # returned files retained because they are small and stored in their tasks' rows
    cached_on: list[str] = []  # workers that received these tasks' input files and may still cache them
