"""The files of tasks: uploads those that a command needs, and writes those that it returns.

This module blocks, so AsyncClient calls it in threads.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import json
import os
import re
import shlex
import shutil
import tempfile
import time
import unicodedata
from binascii import b2a_base64
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from tarfile import TarInfo
from typing import Any, BinaryIO, cast

from taskd.client import endpoints
from taskd.client.answers import Result, decode_detail, decode_nodes, decode_result
from taskd.client.arrays import short_id
from taskd.client.errors import ApiError, ConnectionLost, NoDaemon
from taskd.client.files import task_inputs
from taskd.client.files.archives import Archives
from taskd.client.files.fetch_directory import directory_for, valid_names
from taskd.client.files.sent_files import SentFiles
from taskd.client.http1 import quote
from taskd.client.request import HttpRequest
from taskd.client.transport import Transport
from taskd.client.user_cache import Records
from taskd.client.windows import IS_WINDOWS, unpack_by_path, why_invalid, worker_path
from taskd.errors import (
    Conflict,
    DiskFull,
    FilesMissing,
    Forbidden,
    InvalidRequest,
    ProtocolError,
    TooLarge,
    Unavailable,
    short_list,
)
from taskd.files.archive import SIZE_CHECK_NAME, HashingWriter, Sink, decompress, unpack
from taskd.files.patterns import for_any_entry, matches
from taskd.formats.limits import INPUT_BYTES_MAX
from taskd.formats.placeholders import Placeholders
from taskd.schema.tasks import UNFINISHED, FilesView, TaskDetail
from taskd.system.paths import files_socket

NOT_OWN = "only the owner of a task and administrators can fetch its files"
ENTRY_INPUT_BYTES_MAX = 32 << 10  # The limit is lower for arrays, because each entry has a copy.
RETRIES_FOLLOWED_MAX = 20
NAMED_MAX = 4  # The most files that one sentence names.
# The most rounds of uploads for one submission. Several are needed if the leader changes meanwhile.
UPLOAD_ROUNDS_MAX = 6
# The pause before files are uploaded again, multiplied by the number of earlier rounds. After a change of leaders,
# uploads briefly go to the former leader.
RESEND_PAUSE_S = 0.5
# A node that finds its copy of an archive damaged breaks off the download, and uses another copy for the next one. The
# copies of this machine and of the schedulers may each cost one try.
DOWNLOADS_MAX = 3

# Gets how many bytes of an archive were moved, and its size. Gets (0, 0) when the transfer has ended or failed.
OnBytes = Callable[[int, int], object]

# The `fetch` patterns by task. A task's own patterns come from the daemon, and somebody else may have chosen them. Only
# patterns that the user has typed let a later `taskd fetch` write among the user's files.
_TYPED_PATTERNS = Records("fetch-patterns")
_PYTHON_LABEL = re.compile(r"python\.(3\.[0-9]+)")
_NO_ROOM = (TooLarge.code, DiskFull.code)


class TaskFiles:
    """Uploads and downloads archives for one client.

    Args:
        api: The transport to the daemon.
        on_bytes: Called during a transfer with the number of bytes moved so far, and the size of the archive.
    """

    def __init__(self, api: Transport, on_bytes: OnBytes = lambda moved, size: None) -> None:
        self.api = api
        self.is_sending = False  # whether files of a task that is not accepted yet are being uploaded
        # When a command that waits for its results has read the user's files. Later edits are not overwritten. 0: none
        self.submitted_ns = 0
        self._on_bytes = on_bytes
        self._archives = Archives(self._check_size)
        self.has_named_files = False  # False: no submission so far can have files to upload or to return.
        self.sent = SentFiles()

    def named(
        self,
        options: Mapping[str, Any],
        directory: str = "",
        *,
        command: Sequence[object] | str = (),
        is_array: bool = False,
        on_inputs: Callable[[task_inputs.TaskInputs], object] = lambda inputs: None,
    ) -> dict[str, Any]:
        """Replace `send`, `data`, `project` and a large `input` by the names of archives. Nothing is uploaded yet.

        Args:
            options: The options of a task. `input` is bytes, or a file that can seek.
            directory: The directory that relative paths start from. The default is the current directory.
            command: The task's arguments, or its line for the shell. With `project`, it may name a script that lists
                its own packages.
            is_array: The task is an array, which has a lower limit for an input inside the task.
            on_inputs: Called with the files that were found, before this method returns.

        Returns:
            The options as the API takes them.

        Raises:
            OSError: A file cannot be read.
            InvalidRequest: The files cannot be packed, for example because two have the same name. Or workers could not
                install the packages of the project.
            ApiError: The files exceed the file store. Or the daemon did not list the workers, whose versions of Python
                a project needs.
            NoDaemon: No daemon answers.
        """
        named = {name: value for name, value in options.items() if name not in task_inputs.OPTIONS}
        if given := named.pop("input", None):
            named |= self._input(given, ENTRY_INPUT_BYTES_MAX if is_array else INPUT_BYTES_MAX)
        if any(options.get(name) for name in task_inputs.OPTIONS):
            words = words_of(command)
            inputs = self.gather(options, directory, words)
            on_inputs(inputs)
            self.sent.on_named(options, directory, words, inputs)
            named |= inputs.fields
        self.has_named_files |= names_files(named)
        return named

    def gather(self, options: Mapping[str, Any], directory: str, words: Sequence[str]) -> task_inputs.TaskInputs:
        """Find the files of `send`, `data` and `project`, and name their archives.

        Args:
            options: See `named`.
            directory: See `named`.
            words: The words of the task's command.

        Returns:
            The files, and the fields for the API.

        Raises:
            OSError: A file cannot be read. The other errors of `named` are raised too.
        """
        return task_inputs.gather(options, directory, words, self._archives, self._worker_pythons)

    def _worker_pythons(self) -> set[str]:
        nodes = decode_nodes(self.api.request(endpoints.nodes())).nodes
        labels = {label for node in nodes for label in node.labels}
        return {found[1] for label in labels if (found := _PYTHON_LABEL.fullmatch(label))}

    def _input(self, given: bytes | BinaryIO, bytes_max: int) -> dict[str, Any]:
        file = io.BytesIO(given) if isinstance(given, bytes) else given
        start = file.tell()
        head = file.read(bytes_max + 1)
        if len(head) <= bytes_max:
            return {"input": b2a_base64(head, newline=False).decode()} if head else {}

        def write_input(to: Sink) -> None:
            file.seek(start)
            shutil.copyfileobj(file, to)

        size = file.seek(0, os.SEEK_END) - start
        return {"input_file": self._archives.name("the input", write_input, size)}

    def _check_size(self, size: int, codes: Sequence[str] = (TooLarge.code,)) -> None:
        """Raise ApiError if the store refuses so many bytes with one of these codes. Nothing is sent.

        By default a store that is only full is accepted, because it may already have the archives.
        """

        def give_up(_: BinaryIO) -> None:
            raise _Accepted

        try:
            with self._transport() as transport:
                transport.request(HttpRequest("PUT", f"/v1/files/{SIZE_CHECK_NAME}", send=give_up, size=size))
        except (_Accepted, NoDaemon):
            pass  # The submission reports a missing daemon.
        except ApiError as error:
            if error.code in codes:
                raise

    def submit(self, call: HttpRequest) -> bytes:
        """Submit tasks as `request` does, and remember the paths and patterns that the user has typed for them.

        Args:
            call: The request that submits the tasks.

        Returns:
            The body of the response.

        Raises:
            ApiError: The daemon rejected the request. The other errors of `request` are raised too.
        """
        answer = self.request(call)
        if call.method == "POST" and self.has_named_files:
            self._remember(call.body, answer)
        return answer

    def _remember(self, body: bytes, answer: bytes) -> None:
        submitted = json.loads(body)
        ids = json.loads(answer)["ids"]
        tasks = dict(zip(ids, submitted if isinstance(submitted, list) else [submitted], strict=True))
        if patterns_by_id := {task_id: task["fetch"] for task_id, task in tasks.items() if task.get("fetch")}:
            _TYPED_PATTERNS.remember(patterns_by_id)
        for task in tasks.values():  # An input may be large, and is not needed any more.
            self._archives.known.pop(task.get("input_file", ""), None)
        self.sent.on_accepted(
            (task_id, task, words_of(task.get("argv") or task.get("shell") or ())) for task_id, task in tasks.items()
        )

    def request(self, call: HttpRequest, tries_left: int = UPLOAD_ROUNDS_MAX) -> bytes:
        """Send a request that names archives, and upload those that the leader lacks.

        Args:
            call: The request that submits or retries tasks.
            tries_left: How many more times files may be uploaded for this request.

        Returns:
            The body of the response.

        Raises:
            InvalidRequest: A file cannot be read any more, or keeps changing during the upload.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        try:
            return self.api.request(call)
        except ApiError as error:
            names = error.details.get("archives", ())
            if error.code != FilesMissing.code or not tries_left or not self._archives.known.keys() >= set(names):
                raise
        self.is_sending = True
        time.sleep(RESEND_PAUSE_S * (UPLOAD_ROUNDS_MAX - tries_left))
        if len(names) > 1:
            self._check_size(sum(self._archives.known[name].size_bytes for name in names), _NO_ROOM)
        for name in names:
            try:
                self.upload(name)
            except (ApiError, InvalidRequest) as error:
                if error.code in _NO_ROOM:
                    raise  # Reading all files again would only delay the message.
                if tries_left < UPLOAD_ROUNDS_MAX or (new := self._archives.name_again(name)) == name:
                    raise
                # The files have changed meanwhile. The task was not accepted yet, so it can use the new files.
                call = call._replace(body=endpoints.encode(_renamed(json.loads(call.body), name, new)))
        self.is_sending = False
        return self.request(call, tries_left - 1)

    def upload(self, name: str) -> None:
        """Upload an archive.

        Args:
            name: A name that `named` has returned.

        Raises:
            InvalidRequest: A file cannot be read any more, or has changed.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        what, pack, size, _ = self._archives.known[name]

        def send(connection: BinaryIO) -> None:
            try:
                with _Meter(connection, size, self._on_bytes) as meter:
                    pack(meter)
            except OSError as error:
                if error.filename is None:
                    raise  # The daemon has stopped reading the upload. Its response says why.
                raise InvalidRequest(f"{error.filename} cannot be sent: {error.strerror}") from None
            if meter.name != name:
                raise InvalidRequest(f"{what} changed while it was sent: try again")

        with self._transport() as transport:
            transport.request(HttpRequest("PUT", f"/v1/files/{name}", timeout_s=None, send=send, size=size))

    def store(self, data: bytes) -> str:
        """Upload bytes as a file that tasks can name. The daemon does not read a file that it already has.

        Args:
            data: The contents of the file.

        Returns:
            The name of the file, which is its SHA-256 in hexadecimal.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        name = hashlib.sha256(data).hexdigest()
        with self._transport() as transport:
            call = HttpRequest(
                "PUT", f"/v1/files/{name}", timeout_s=None, send=lambda to: to.write(data), size=len(data)
            )
            transport.request(call)
        return name

    def _transport(self) -> AbstractContextManager[Transport]:
        if self.api.is_remote:
            return nullcontext(self.api)
        path = files_socket(self.api.path)
        return Transport(path, retry_timeout_s=self.api.retry_timeout_s, on_trouble=self.api.on_trouble)

    def fetch(
        self, task: str, to: str | os.PathLike[str], patterns: Sequence[str] = (), *, force: bool = False
    ) -> list[str]:
        """Write the returned files as `collect` does, and raise an error if a file was not written.

        Args:
            task: See `collect`.
            to: See `collect`.
            patterns: See `collect`.
            force: See `collect`.

        Returns:
            The paths of the files that were written.

        Raises:
            Conflict: A file was not written. The errors of `collect` are raised too.
        """
        returned = self.collect(task, to, patterns, force=force)
        if returned.problem:
            raise Conflict(returned.problem)
        return list(returned.written)

    def collect(
        self, task: str, to: str | os.PathLike[str], patterns: Sequence[str] = (), *, force: bool = False
    ) -> FetchedFiles:
        """Write the files of a task, or of all ended entries of an array. Of a retried task, the newest retry counts.

        Args:
            task: An id, or entries of an array: ID.17 or ID.1-20.
            to: The directory. "{#}" in it becomes the number of the entry, and "{name}" the value of its parameter.
            patterns: Write only the files that match these patterns. The default is the task's option `fetch`.
            force: Write all files into `to` and replace those that are there, even if this user has not typed the
                patterns on this machine, or the task has not succeeded.

        Returns:
            The paths that were written, and what is missing.

        Raises:
            Forbidden: The task belongs to another user.
            OSError: A file or the directory cannot be written.
            ProtocolError: The files have arrived damaged.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        array, numbers, detail = self._find(task)
        first, _, last = (numbers if array else str(detail.index or 0)).partition("-")
        wanted = range(int(first), int(last or first) + 1) if array or detail.array else None
        typed = [worker_path(pattern, "fetch") for pattern in patterns] or self._typed_for(detail)
        while detail.retried_as:
            detail = decode_detail(self.api.request(endpoints.task(detail.retried_as)))
        if not detail.type:
            raise Forbidden(NOT_OWN)  # The setting [api] read hides whether the task has files.
        returned = FetchedFiles(self, typed or detail.fetch, to, is_typed=bool(typed), force=force)
        for result in map(decode_result, self.api.lines(endpoints.results(detail.array or detail.id))):
            if wanted is None or result.index in wanted:
                returned.warnings.update(result.warnings)
                returned.take(result)
        return returned

    def _find(self, task: str) -> tuple[str, str, TaskDetail]:
        """For a range such as `ID.1-20`: the array, the numbers, and the array's details. Otherwise only details."""
        if entries := re.fullmatch(r"(.+)\.([0-9]+-[0-9]+)", task):
            return entries[1], entries[2], decode_detail(self.api.request(endpoints.task(entries[1])))
        return "", "", decode_detail(self.api.request(endpoints.task(task)))

    def _typed_for(self, detail: TaskDetail) -> list[str] | None:
        """The patterns that this user has typed for a task, or for the task that it retries."""
        for _ in range(RETRIES_FOLLOWED_MAX):
            typed: list[str] | None = _TYPED_PATTERNS.recall(detail.array or detail.id)
            original = detail.retry_of
            if typed is not None or not original:
                return typed
            try:
                detail = decode_detail(self.api.request(endpoints.task(original)))
            except ApiError:  # The original task was purged.
                return cast(list[str] | None, _TYPED_PATTERNS.recall(original))
        return None

    def resumes(self, task_id: str) -> bool:
        """Ask whether a task or an array has the option `resume`.

        Args:
            task_id: Its id.

        Returns:
            The value of the option.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        return decode_detail(self.api.request(endpoints.task(task_id))).resume

    def forget(self, name: str) -> None:
        """Release an archive, so that it is deleted when no unfinished task needs it. Does nothing over HTTPS.

        Args:
            name: The name of the archive.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        if not self.api.is_remote:
            with self._transport() as transport:
                transport.request(HttpRequest("DELETE", f"/v1/files/{name}"))

    def get(self, name: str, size: int, file: BinaryIO) -> None:
        """Download an archive.

        Args:
            name: The name of the archive.
            size: Its size in bytes, for `on_bytes`.
            file: Where to write the archive. Its position is 0 afterwards.

        Raises:
            ProtocolError: The archive has arrived damaged.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon answers.
        """
        for tries_left in reversed(range(DOWNLOADS_MAX)):
            try:
                self._download(name, size, file)
                return
            except (ConnectionLost, ApiError) as error:
                if not tries_left or (isinstance(error, ApiError) and error.code != Unavailable.code):
                    raise
            file.seek(0)
            file.truncate()

    def _download(self, name: str, size: int, file: BinaryIO) -> None:
        meter = _Meter(file, size, self._on_bytes)
        call = HttpRequest("GET", f"/v1/files/{quote(name)}", timeout_s=None)
        with self._transport() as transport, transport.open(call) as stream, meter:
            while part := stream.read():
                meter.write(part)
        if meter.name != name:
            raise ProtocolError("the files of the task have arrived damaged: try again")
        file.seek(0)


def names_files(fields: Mapping[str, Any]) -> bool:
    """Whether a task with these fields of the API has files to upload or to return."""
    return any(fields.get(name) for name in ("fetch", "input_file", *task_inputs.FIELDS))


def _renamed(document: Any, old: str, new: str) -> Any:
    """The JSON of a request, with another name for one archive."""
    if isinstance(document, dict):
        return {_renamed(key, old, new): _renamed(value, old, new) for key, value in document.items()}
    if isinstance(document, list):
        return [_renamed(item, old, new) for item in document]
    return new if document == old else document


def words_of(command: Sequence[object] | str) -> list[str]:
    """Split a line for the shell into words, roughly as the shell does.

    Args:
        command: The line, or a program with its arguments.

    Returns:
        The words.
    """
    if not isinstance(command, str):
        return [str(word) for word in command]
    try:
        return shlex.split(command)
    except ValueError:  # A quote is not closed.
        return command.split()


class FetchedFiles:
    """Writes files that match the patterns to one directory, or to one for each entry (`{#}` in `to`).

    Without `force`, two kinds of files go into a new directory there, which is named after the task:

    - all files, unless the user has typed the patterns (`is_typed`). Somebody else may have chosen their names;
    - those that would replace a file, if their task has not succeeded and does not resume. They may be incomplete.
    """

    def __init__(
        self,
        files: TaskFiles,
        patterns: Sequence[str],
        to: str | os.PathLike[str],
        *,
        is_typed: bool = True,
        force: bool = False,
    ) -> None:
        self.written: dict[str, None] = {}  # the paths that were written, in order
        self.problem = ""  # why the last rejected file was not written
        # The tasks and arrays whose files a later task gets. If these return the same name, that is only a `notice`.
        self.passed_on: set[str] = set()
        self.notice = ""
        self.gaps = Counter[str]()  # how many tasks have no files, by reason
        self.warnings = Counter[str]()  # how many tasks have each warning
        self.files = files
        self.patterns = list(patterns)
        self._passed_on_paths: set[str] = set()
        self._to = os.fspath(to)
        self._is_trusted = is_typed or force
        self._force = force
        self._resumes: dict[str, bool] = {}  # by the id of a task or an array
        self._new_directories: dict[tuple[str, str], str] = {}  # by their parent and their task
        self._replaced: list[str] = []  # the paths of local files that were replaced
        self._diverted: dict[str, list[str]] = {}  # by task: the files that were written elsewhere, to keep local ones
        self._unsuccessful_paths: set[str] = set()  # the written paths whose task has not succeeded
        self._spellings: dict[str, str] = {}  # the path of each accepted file, by its `_folded` form

    def sentences(self) -> list[str]:
        """Describe the files that were replaced, written elsewhere or are missing: one sentence for each reason."""
        gaps = (f"{count:,} task{'s have' if count > 1 else ' has'} {why}" for why, count in self.gaps.items())
        return [*self._about_local_files(), *filter(None, [self.problem, self.notice]), *gaps]

    def _about_local_files(self) -> Iterator[str]:
        if self._replaced:
            yield f"replaced {_count(self._replaced)}: {_listed(self._replaced)}"
        to = "" if self._to == "." else f" --to {shlex.quote(self._to)}"
        for task, paths in self._diverted.items():
            yield (
                f"kept {_count(paths)} of yours, because a task did not succeed. It returned {_listed(paths)}. "
                f"To replace yours: taskd fetch {task} --force{to}"
            )
        if not self._is_trusted and self.written:
            yield (
                "the files are in a new directory, because you have not typed the patterns of this task here. "
                "To write them among your files, name them in the command, or add --force"
            )

    def take(self, result: Result) -> list[str]:
        """Write the files of one task, and return their paths. Raises TaskdError, OSError."""
        name = short_id(result.array or result.id)
        if result.files is None:
            why = f"not ended: taskd wait {name}" if result.state in UNFINISHED else "not succeeded"
            if result.is_success:
                why = f"returned no file that matches --fetch {shlex.join(self.patterns)}"
            if not (result.is_success and result.warnings):  # Warnings already name the missing patterns.
                self.gaps[why if self.patterns else "been submitted without --fetch"] += 1
            return []
        if not result.files.name:
            raise Forbidden(NOT_OWN)
        directory = directory_for(self._to, result)
        os.makedirs(directory, exist_ok=True)
        try:
            with self._archive(result.files, directory) as file:
                if not self._is_trusted:
                    return self._write(file, self._new_directory(directory, name), result, lambda member: True)
                return self._write_among_local_files(file, directory, result)
        except OSError as error:
            again = f"{error.strerror or error}. To try again: taskd fetch {name}"
            raise OSError(error.errno, again, error.filename or directory) from None

    def _write_among_local_files(self, file: BinaryIO, directory: str, result: Result) -> list[str]:
        name = short_id(result.array or result.id)
        kept: set[str] = set()  # the names in the archive that must not replace the local file

        def is_for_here(member: TarInfo) -> bool:
            path = _path_in(directory, member.name)
            is_local_file = os.path.lexists(path) and not os.path.isdir(path) and path not in self.written
            is_in_the_way = is_local_file or _has_file_as_parent(directory, member.name)
            if is_in_the_way and not self._may_replace(result):
                kept.add(member.name)
            return member.name not in kept

        paths = self._write(file, directory, result, is_for_here)
        if kept:
            file.seek(0)
            diverted = self._write(file, self._new_directory(directory, name), result, lambda it: it.name in kept)
            if diverted:
                self._diverted.setdefault(name, []).extend(diverted)
            paths += diverted
        return paths

    def _may_replace(self, result: Result) -> bool:
        if result.is_success or self._force:
            return True
        task_id = result.array or result.id
        if task_id not in self._resumes:
            self._resumes[task_id] = self.files.resumes(task_id)
        return self._resumes[task_id]

    def _new_directory(self, parent: str, task: str) -> str:
        """A directory for a task that this object has made. One that was there could hold anything, also links."""
        if (parent, task) not in self._new_directories:
            first = os.path.join(parent, "task-" + re.sub(r"[^0-9a-z]", "", task))  # The id comes from the daemon.
            for path in itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2))):
                with suppress(FileExistsError):
                    os.mkdir(path)
                    break
            self._new_directories[parent, task] = path
        return self._new_directories[parent, task]

    def _write(
        self, file: BinaryIO, directory: str, result: Result, is_for_here: Callable[[TarInfo], bool]
    ) -> list[str]:
        """Write those files of an archive that match the patterns and belong in this directory. Returns their paths."""
        name = short_id(result.array or result.id)
        is_passed_on = (result.array or result.id) in self.passed_on
        general = [_with_items_for_names(pattern, result) for pattern in self.patterns]
        allowed = [*self.patterns, *(wider for pattern in general for wider in for_any_entry(pattern))]

        def is_wanted(member: TarInfo) -> bool:
            if not matches(member.name, allowed):
                if any("{}" in pattern for pattern in general) and "/." in f"/{member.name}":
                    self.problem = (
                        f"{member.name} is hidden, and was not written: taskd fetch {name} {shlex.quote(member.name)}"
                    )
                return False
            # This check is the first, because Windows would connect to another computer to look at some names.
            if IS_WINDOWS and (why := why_invalid(member.name, directory)):
                self.problem = f"{member.name} was not written, because {why}. Let the task use another name"
                return False
            if not is_for_here(member):
                return False
            path = _path_in(directory, member.name)
            problem = self._why_not(member, directory, name)
            if result.is_success and member.isreg() and path in self._unsuccessful_paths:
                self._unsuccessful_paths.remove(path)  # The file of a task that has succeeded goes first.
                self.problem = problem
                return True
            if problem and is_passed_on and path in self._passed_on_paths:
                self.notice = problem
            else:
                self.problem = problem or self.problem
            if not problem and member.isreg():
                self._spellings[_folded(path)] = path
                if os.path.lexists(path):
                    self._replaced.append(path)
            return not problem

        paths = [_path_in(directory, written) for written in _unpack(file, directory, is_wanted)]
        self.written.update(dict.fromkeys(paths))
        if not result.is_success:
            self._unsuccessful_paths.update(paths)
        if is_passed_on:
            self._passed_on_paths.update(paths)
        return paths

    def _why_not(self, member: TarInfo, directory: str, task: str) -> str:
        """Why a file that matches is not written; empty if it is."""
        path = _path_in(directory, member.name)
        shown = os.path.normpath(path)
        if member.issym():  # A worker sends the content instead. A link could redirect the files of the next task.
            return f"{shown} is a link, which is not written"
        if not member.isdir() and (path in self.written or os.path.isdir(path)):
            why = "came from several tasks" if path in self.written else "is a directory here"
            return f"{shown} {why}. To get all: taskd fetch {task} --to 'runs/{{#}}'"
        other = self._spellings.get(_folded(path), path)
        if other != path and _is_same_file(other, path):
            return (
                f"{shown} was not written, because this file system takes it for {os.path.normpath(other)}. "
                f"To get it: taskd fetch {task} {shlex.quote(member.name)} --to other"
            )
        if member.isreg() and _was_changed_since(path, self.files.submitted_ns):
            return (
                f"{shown} was changed here while the task ran, and is kept. "
                f"To replace it: taskd fetch {task} {shlex.quote(member.name)}"
            )
        return ""

    @contextmanager
    def _archive(self, returned: FilesView, directory: str) -> Iterator[BinaryIO]:
        """The archive that a result contains or names. A large one is downloaded to a temporary file in `directory`."""
        if returned.data:
            yield io.BytesIO(decompress(returned.data))
        else:
            with tempfile.TemporaryFile(dir=directory) as file:
                self.files.get(returned.name, returned.bytes, file)
                yield file


def _unpack(file: BinaryIO, directory: str, is_wanted: Callable[[TarInfo], bool]) -> list[str]:
    """Write the wanted files of an archive, and return their names. Raises OSError with the whole path."""
    directory_fd = None if IS_WINDOWS else os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if directory_fd is None:
            return unpack_by_path(file, directory, is_wanted)
        return unpack(file, directory_fd, is_wanted, follows_links=True)
    except OSError as error:
        error.filename = os.path.join(directory, error.filename or "")
        raise
    finally:
        if directory_fd is not None:
            os.close(directory_fd)


def _count(paths: Sequence[str]) -> str:
    return f"{len(paths):,} file{'' if len(paths) == 1 else 's'}"


def _listed(paths: Sequence[str]) -> str:
    return short_list([os.path.normpath(path) for path in paths], NAMED_MAX)


def _with_items_for_names(pattern: str, result: Result) -> str:
    """The pattern with `{}` for each named placeholder.

    The values come from the daemon, so they must not choose which files are overwritten.
    """
    names = valid_names(result.parameters)
    return Placeholders(names).fill(pattern.replace("{#}", "{}"), dict.fromkeys(names, "{}"), 0) if names else pattern


def _path_in(directory: str, name: str) -> str:
    """The path for a name from an archive, with the separators of this system."""
    return os.path.join(directory, *name.split("/"))


def _has_file_as_parent(directory: str, name: str) -> bool:
    """Whether a name from an archive needs a directory where there is a file."""
    parts = name.split("/")
    parents = (os.path.join(directory, *parts[:depth]) for depth in range(1, len(parts)))
    return any(os.path.lexists(parent) and not os.path.isdir(parent) for parent in parents)


def _folded(path: str) -> str:
    """A form that is equal for paths that macOS or Windows may take for the same, such as a.txt and A.txt."""
    return unicodedata.normalize("NFD", path).casefold()


def _is_same_file(first: str, second: str) -> bool:
    try:
        return os.path.samestat(os.lstat(first), os.lstat(second))
    except OSError:
        return False


def _was_changed_since(path: str, time_ns: int) -> bool:
    try:
        return 0 < time_ns < os.stat(path).st_mtime_ns <= time.time_ns()
    except OSError:
        return False


class _Accepted(Exception):
    """The daemon has asked for the body of an upload."""


class _Meter(HashingWriter):
    """Reports how many bytes it has written."""

    def __init__(self, file: Sink, size: int, on_bytes: OnBytes) -> None:
        super().__init__(file)
        self._size = size
        self._on_bytes = on_bytes

    def write(self, data: bytes, /) -> None:
        super().write(data)
        self._on_bytes(self.bytes, self._size)

    def __enter__(self) -> _Meter:
        return self

    def __exit__(self, *error: object) -> None:
        self._on_bytes(0, 0)
