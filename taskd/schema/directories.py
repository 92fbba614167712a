"""The JSON of the API about the private directories of commands, which their workers keep. Sizes are bytes."""

from __future__ import annotations

import builtins
from typing import Annotated

from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.tasks import Accepted, ArchiveName, Name

LOCATED_MAX = 200  # Tasks in one DirectoriesRequest.


class PackRequest(RequestBody, frozen=True):
    """Files of a directory. The patterns are those of `fetch`, and start where the command has started. A file that was
    sent and has not changed matches only its exact name."""

    patterns: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=4096)], ...], Meta(min_length=1, max_length=1000)
    ]


class DirectoriesRequest(RequestBody, frozen=True):
    """Tasks whose directories are looked for."""

    ids: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=LOCATED_MAX)]


class ExecRequest(RequestBody, frozen=True):
    """A command to run where a task has ended. The fields are those of a submission. Without `argv`, it is a shell."""

    argv: tuple[str, ...] = ()
    id: Annotated[str, Meta(max_length=36)] = ""
    terminal: bool = False
    input: bytes = b""
    input_file: ArchiveName = ""


class ListedFile(ResponseBody, frozen=True):
    """A file in a directory. In its name, `?` stands for each byte that is not UTF-8."""

    name: str
    bytes: int


class RecentFile(ListedFile, frozen=True):
    """A file, and when it was last written."""

    modified: float


class DirectoryListing(ResponseBody, frozen=True):
    """The new and changed files that a command has not returned. `files` has the largest 1,000, the largest first."""

    worker_name: str
    count: int
    bytes: int
    files: list[ListedFile]
    newest: list[RecentFile] = []  # the 100 that were written last, the newest first


class PackedFiles(ResponseBody, frozen=True):
    """A tar file with the files that match. A small one is in `data`, as gzip in base64. A large one has a `stream`:
    get it within 10 s, from `/v1/streams/{stream}`. If no file matches, both are null."""

    count: int
    bytes: int
    unmatched: list[str]  # the patterns that match nothing
    warnings: list[str]  # about files that match, but cannot be packed
    data: builtins.bytes | None = None
    stream: str | None = None
    sent: list[str] = []  # Deprecated, and always empty.


class DirectoryView(ResponseBody, frozen=True):
    """The directory of a task's newest attempt. `state` is `kept`, `in_use`, `gone` (also if it was never kept),
    `unreachable` if its worker does not answer, or `forbidden` if the caller may not read it."""

    id: str
    worker_name: str
    state: str


class Directories(ResponseBody, frozen=True):
    """The directories of tasks. Tasks that are not commands, or have not started, are left out."""

    directories: list[DirectoryView]


class ExecAccepted(Accepted, frozen=True):
    """The task that `exec` has made."""

    worker_name: str = ""
    # True: no directory was kept, because the old task had left no files. The new task gets the sent files again.
    has_new_directory: bool = False
    # True: the worker is under disk pressure, so the new task gets no data, no packages and no files sent again.
    omits_inputs: bool = False


class Cleaned(ResponseBody, frozen=True):
    """What was deleted of finished tasks, and what was not."""

    directories: int
    stored_bytes: int  # freed in the file store
    in_use: int  # directories, and archives of returned files, that stay because other tasks need them
    unreachable: list[str]  # the workers that did not answer. They still have their directories.
    shared_inputs: int = 0  # archives of sent files that stay, because other tasks name them too
    inline_files: int = 0  # returned files that stay, because they are small and stored in the rows of their tasks
    cached_on: list[str] = []  # the workers that have got sent files of these tasks, and may still cache them
