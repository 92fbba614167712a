"""The program that runs tasks of the type `python` (see python.py). It runs in the user's interpreter, so it is one
file for Python 3.9 and later that needs only the standard library.

The worker sends a frame of a four-byte length and JSON for each task, and gets one back. The open files of the task
come with the frame. Functions, arguments and values are pickles, which only this process and the client read. The
client's side is taskd/client/futures/task_codec.py.

A *snapshot* is a pickle of global variables of the client's main program. It is loaded into `__main__` here.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import faulthandler
import hashlib
import importlib
import io
import json
import mmap
import os
import pickle
import socket
import sys
import tempfile
import time
import traceback
import warnings
import zipfile
from collections.abc import Callable
from typing import Any

ANSWERS_FD = 3  # a pipe
REQUESTS_FD = 4  # a socket
INLINE_BYTES_MAX = 192 << 10  # Size limit for the outcomes of a task that are sent inline. As base64 they take 256 KiB.
SOURCE_BYTES_MAX = 1 << 30
CHARS_MAX = 16 << 10
FILES_MAX = 64
WARNINGS_MAX = 20  # Distinct warnings that are recorded for one call.
BUSY = (429, 503, 507)  # After these HTTP statuses, the same request can succeed later.
RETRY_S = 1.0
ROOTS_MEMBER = "roots.json"
MAIN = vars(sys.modules["__main__"])  # The global variables of the client's main program.
# The audit events that change a directory, and which of their arguments is the path.
CHANGING_EVENTS = {"os.mkdir": 0, "os.remove": 0, "os.rename": 1, "os.link": 1, "os.symlink": 1, "sqlite3.connect": 0}
LOST_FILES_WARNING = (
    "taskd: a call has written files into its private working directory on a worker, where they will be deleted. "
    "Return their contents, or write them to a shared disk"
)


class InitializerFailed(Exception):
    """The initializer raised an error."""


class Process:
    """Makes the calls of one Executor."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._is_started = False
        self._warnings = WarningRecorder()
        self._copy_of_modules = ""  # the directory with the copy of the client's modules
        self._initial_variables: dict[str, Any] = {}
        self._loaded_snapshot: object = None  # the snapshot that was loaded last
        self._variable_names: set[str] = set()  # the names of the variables in that snapshot
        self._imports: dict[tuple[str, str], Any] = {}  # objects that the main program has imported, by module and name
        self._fixed_imports: set[tuple[str, str]] = set()  # imports that the initializer may have changed
        self._private_directory = ""  # The working directory, unless it is the user's.
        self._expected_files: set[str] = set()  # the files that are expected in the private directory

    def answer(self, task: dict[str, Any], files: ReceivedFiles) -> dict[str, Any]:
        """Make the calls of a task. Returns how long they took, how they ended, and the first error."""
        params = task["params"]
        os.environ.update(task["variables"])
        answer: dict[str, Any] = {}
        try:
            work = files.load_text(params["work"])
            if not self._is_started:
                self._start(params, work, files)
            if work.get("has_joblib_backend"):
                _register_joblib_backend()
            self._update_variables(work, files)
            began_at = time.perf_counter()
            outcomes = [self._call(work["function"], arguments, files) for arguments in work["calls"]]
            answer["took"] = time.perf_counter() - began_at
            outcomes[-1][1].extend(self._lost_files_warnings())  # They join the warnings of the last call.
            answer["calls"] = _as_text_or_file(pickle.dumps(outcomes, protocol=5), *task["store"])
            failure = next((ending for ending, _ in outcomes if not isinstance(ending, bytes)), None)
        except BaseException as error:
            failure = self._describe(error)
        if failure is not None:
            _, type_name, message, text = failure
            answer["error"] = {"type": type_name, "message": message, "traceback": text}
        return answer

    def _start(self, params: dict[str, Any], work: dict[str, Any], files: ReceivedFiles) -> None:
        """Set up the process for its first task: check Python's version, add the modules, and run the initializer."""
        version = f"{sys.version_info[0]}.{sys.version_info[1]}"
        if (wanted := params.get("version") or version) != version:  # Python would crash, or compute something else.
            raise ValueError(
                f"functions from a notebook with Python {wanted} cannot run with {sys.executable} on "
                f"{socket.gethostname()}, which is Python {version}: put them into a module, or use the same version"
            )
        sys.path[:0] = map(os.path.abspath, params.get("path", ()))
        if params.get("send") or os.path.realpath(params.get("directory", ".")) != os.getcwd():
            self._expected_files = {*os.listdir(), "__pycache__"}
            self._private_directory = os.getcwd()
        if params.get("modules"):
            self._copy_of_modules = _make_importable(files, params["modules"])
        if "initial_variables" in work:
            self._initial_variables = self._load_variables(work["initial_variables"], files)
        if "initializer" in work:
            # Load the variables first. Loaded later, they would undo the initializer's changes to modules.
            self._update_variables(work, files)
            self._fixed_imports = set(self._imports)
            initializer, arguments = files.load(work["initializer"])
            try:
                initializer(*arguments)
            except BaseException as error:
                raise InitializerFailed(f"{type(error).__name__}: {error}") from error
        self._is_started = True

    def _update_variables(self, work: dict[str, Any], files: ReceivedFiles) -> None:
        """Load the variables of this task's snapshot, unless that snapshot is already loaded."""
        if "variables" not in work or work["variables"] == self._loaded_snapshot:
            return
        self._loaded_snapshot = None  # If loading fails halfway, no snapshot is complete.
        for name in self._variable_names - self._initial_variables.keys():
            MAIN.pop(name, None)  # The main program may have deleted the variable.
        self._variable_names = set(self._load_variables(work["variables"], files))
        self._loaded_snapshot = work["variables"]

    def _load_variables(self, snapshot: tuple[Any, ...], files: ReceivedFiles) -> dict[str, Any]:
        """Put a snapshot into `__main__`, and return its variables."""
        data, buffers = files.parts(snapshot)
        unpickler = SnapshotUnpickler(io.BytesIO(data) if isinstance(data, bytes) else data, buffers=buffers)
        unpickler.find_existing = self._find_existing
        loaded: dict[str, Any] = {}
        while (variables := unpickler.load()) is not None:
            MAIN.update(variables)
            loaded.update(variables)
        return loaded

    def _find_existing(self, reference: Any) -> Any:
        """Resolve a reference in a snapshot to an object that already exists in this process.

        A string names a variable that was loaded for the initializer. A tuple names an attribute of a module, which is
        updated from the client's copy, unless the initializer may have changed it.
        """
        if isinstance(reference, str):
            return self._initial_variables[reference]
        module, name, copy = reference
        if (module, name) not in self._fixed_imports:
            self._imports[module, name] = _update_imported(module, name, copy)
        return self._imports[module, name]

    def _call(self, function: tuple[Any, ...], arguments: tuple[Any, ...], files: ReceivedFiles) -> tuple[Any, Any]:
        """Make one call. Returns its pickled value or the description of its error, and its warnings.

        Each call loads the function again, because it may hold data, as `partial` does. The value is pickled at once,
        because the next call may change it.
        """
        ending: Any
        try:
            call = files.load(function)
            args, kwargs = files.load(arguments)
            self._warnings.begin()
            ending = _dumps(call(*args, **kwargs))
        except BaseException as error:
            if os.getpid() != self._pid:
                _exit_forked_child(error)
            ending = self._describe(error)
        if os.getpid() != self._pid:
            _exit_forked_child(SystemExit())
        return ending, self._warnings.end()

    def _lost_files_warnings(self) -> list[tuple[Any, ...]]:
        """A warning if calls have created files in the private directory, which will be deleted. Otherwise empty.

        The list has the same form as that of `WarningRecorder.end`.
        """
        with contextlib.suppress(OSError):
            if self._private_directory and not self._expected_files.issuperset(os.listdir(self._private_directory)):
                self._private_directory = ""  # One warning is enough.
                return [(_dumps(RuntimeWarning(LOST_FILES_WARNING)), LOST_FILES_WARNING, "<taskd>", 0, "taskd")]
        return []

    def _describe(self, error: BaseException) -> tuple[Any, ...]:
        """An exception as a pickle (empty if it cannot be pickled), and its type, message and traceback."""
        _add_advice(error, self._copy_of_modules)
        frames = error.__traceback__
        seen = traceback.TracebackException(type(error), error, frames and frames.tb_next)  # without our own frame
        message = _encodable(str(seen)[:CHARS_MAX])  # This also works if `__str__` of the error raises.
        return _dumps_or_empty(error), type(error).__name__, message, _encodable("".join(seen.format())[-CHARS_MAX:])


def _exit_forked_child(error: BaseException) -> None:
    """Exit a child that the user's function has forked, once that function has returned or raised in the child.

    Otherwise the child would answer the worker too. The message and the exit code are Python's usual ones for `error`.
    """
    code = 1
    with contextlib.suppress(BaseException):  # The child may have closed its streams.
        if not isinstance(error, SystemExit):
            sys.excepthook(type(error), error, error.__traceback__)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) % 256
        else:
            sys.stderr.write(f"{error.code}\n")
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)


# -- Pickles -----------------------------------------------------------------------------------------------------------


class ReceivedFiles:
    """The open files of one task, by name. They are in the worker's cache, and can only be read."""

    def __init__(self, descriptors: dict[str, int]) -> None:
        self.descriptors = descriptors

    def map(self, name: str) -> mmap.mmap:
        """A private copy of a file. All processes of the machine share its memory, except for pages that they write."""
        return mmap.mmap(self.descriptors[name], 0, access=mmap.ACCESS_COPY)

    def parts(self, pickled: tuple[Any, ...]) -> tuple[Any, list[memoryview]]:
        """The data and the out-of-band buffers of a pickle from the client. Parts that came as files are mapped."""
        data, buffer_names = pickled
        if isinstance(data, str):
            data = self.map(data)
        return data, [memoryview(self.map(name)) for name in buffer_names]

    def load(self, pickled: tuple[Any, ...]) -> Any:
        """A new copy of what the client has pickled."""
        data, buffers = self.parts(pickled)
        return pickle.loads(data, buffers=buffers)

    def load_text(self, text: str) -> Any:
        """Load a pickle in base64, or the file with this name."""
        return pickle.loads(self.map(text) if text in self.descriptors else base64.b64decode(text))


class SnapshotUnpickler(pickle.Unpickler):
    """Loads global variables. They may refer to objects that the initializer has worked on, or to those of modules."""

    find_existing: Callable[[Any], Any]

    def persistent_load(self, reference: Any) -> Any:
        return self.find_existing(reference)


def _update_imported(module: str, name: str, copy: Any) -> Any:
    """Overwrite the contents of `module.name` with those of the client's copy, and return that object.

    After `from module import name`, the main program and the module share one object, and this keeps it so. Returns
    `copy` if the module has no object of that name and type here.
    """
    try:
        original = getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError):
        return copy
    if type(original) is not type(copy):
        return copy
    if isinstance(original, list):
        original[:] = copy
    elif isinstance(original, (dict, set)):
        original.clear()
        original.update(copy)
    elif hasattr(original, "__dict__"):
        vars(original).clear()
        vars(original).update(vars(copy))
    return original


def _dumps(value: object) -> bytes:
    """Pickle a value. Falls back to cloudpickle for what pickle rejects, such as a lambda."""
    try:
        return pickle.dumps(value, protocol=5)
    except Exception:
        with contextlib.suppress(ImportError):
            import cloudpickle  # noqa: PLC0415  # cloudpickle is sent with the client's modules.

            data: bytes = cloudpickle.dumps(value, protocol=5)
            return data
        raise


def _dumps_or_empty(value: object) -> bytes:
    try:
        return _dumps(value)
    except BaseException:
        return b""


# -- Errors and warnings -----------------------------------------------------------------------------------------------


def _add_advice(error: BaseException, copy_of_modules: str) -> None:
    """Add advice to an error that the same call would not have raised at the client."""
    if isinstance(error, ModuleNotFoundError) and error.name:
        package = error.name.partition(".")[0]
        error.msg = (
            f"{package} is not installed for {sys.executable} on {socket.gethostname()}: list it in your project's "
            "dependencies and use Executor(project=True), or, if your environment is on a shared disk, use "
            "Executor(python=sys.executable)"
        )
        error.args = (error.msg,)  # Only `args` is pickled.
    elif isinstance(error, OSError) and _is_below(error.filename, copy_of_modules):
        error.strerror = (
            f"{error.strerror}. This worker has only a read-only copy of your modules and packages: return results "
            "instead of writing them there, and give other files to Executor(send=[...])"
        )
        error.args = (error.errno, error.strerror)
    elif isinstance(error, NameError) and str(error).endswith("is not defined"):
        error.args = (f"{error}. A worker has only those global variables that the function's code refers to",)
    elif isinstance(error, AttributeError) and "<module '__main__'" in str(error):
        error.args = (f"{error}. It cannot be copied from the main program: put it into a module",)


def _encodable(text: str) -> str:
    """Escape the surrogates in file names that are not UTF-8, because JSON cannot hold them."""
    return text.encode(errors="backslashreplace").decode()


class WarningRecorder:
    """Records the warnings of each call. The client's filters decide what becomes of them."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._recorded: dict[tuple[str, str, int], tuple[Any, ...]] | None = None
        self._modules: dict[str, str] = {}  # module names, by file name
        self._printed: set[tuple[str, str, int]] = set()
        self._print = warnings.showwarning
        warnings.showwarning = self._show
        warnings.simplefilter("always")
        for category in (ResourceWarning, ImportWarning):  # These warnings are about the process, not about a call.
            warnings.simplefilter("ignore", category)

    def begin(self) -> None:
        """Start recording for a new call."""
        self._recorded = {}

    def end(self) -> list[tuple[Any, ...]]:
        """Stop recording. Returns each warning as a pickle and as text, with its file, line and module."""
        recorded = list(self._recorded.values()) if self._recorded else []
        self._recorded = None
        return recorded

    def _show(
        self, message: Any, category: Any, filename: str, lineno: int, file: Any = None, line: Any = None
    ) -> None:
        """Record a warning of the current call, and print any other. This replaces `warnings.showwarning`."""
        recorded = self._recorded
        text = f"{category.__name__}: {message}"
        if recorded is None or os.getpid() != self._pid:
            # An import, the initializer or a child process has warned. Print only what Python prints by default.
            is_deprecation = issubclass(category, (DeprecationWarning, PendingDeprecationWarning))
            if not is_deprecation and (text, filename, lineno) not in self._printed:
                self._printed.add((text, filename, lineno))
                self._print(message, category, filename, lineno, file, line)
            return
        if (text, filename, lineno) not in recorded and len(recorded) < WARNINGS_MAX:
            recorded[text, filename, lineno] = _dumps_or_empty(message), text, filename, lineno, self._module(filename)

    def _module(self, filename: str) -> str:
        """The module name of a file, for warning filters. A file without a module here belongs to the main program."""
        if filename not in self._modules:
            files = {
                getattr(module, "__dict__", {}).get("__file__"): name for name, module in list(sys.modules.items())
            }
            self._modules[filename] = files.get(filename, "__main__")
        return self._modules[filename]


# -- Files -------------------------------------------------------------------------------------------------------------


def _register_joblib_backend() -> None:
    """Register joblib's backend "taskd", so that code which selects it by name also works inside a call.

    Here it stands for threads, as for nested calls in taskd/joblib.py. This Python may not have that module.
    """
    with contextlib.suppress(ImportError):
        parallel = importlib.import_module("joblib.parallel")
        parallel.BACKENDS.setdefault("taskd", parallel.ThreadingBackend)


def _make_importable(files: ReceivedFiles, name: str) -> str:
    """Put the client's modules into `sys.path`. Returns the directory of their copy.

    If this machine has the client's own directory, modules are imported from there, so that paths made from `__file__`
    are right. Otherwise they are imported from a read-only copy, because files written there would be lost.
    """
    directory = tempfile.mkdtemp(prefix="modules-")
    with open(files.descriptors[name], "rb", closefd=False) as file, zipfile.ZipFile(file) as archive:
        members = archive.infolist()
        for member in members:
            if member.filename.startswith("/") or ".." in member.filename.split("/"):
                raise ValueError(f"the archive of modules has a file for another directory: {member.filename!r}")
        if sum(member.file_size for member in members) > SOURCE_BYTES_MAX:
            raise ValueError("the archive of modules has more than 1 GiB")
        archive.extractall(directory)  # The names were checked.
        roots = json.loads(archive.read(ROOTS_MEMBER))
        sys.path[:0] = [root if _is_shared(root, inode, archive) else directory + root for root, inode in roots.items()]
    _make_read_only(directory)
    return directory


def _is_shared(root: str, inode: int, archive: zipfile.ZipFile) -> bool:
    """Whether this machine sees the client's directory, and the same bytes in it."""
    try:
        if os.stat(root).st_ino != inode:
            return False
        for name in archive.namelist():
            if f"/{name}".startswith(f"{root}/"):
                with open(f"/{name}", "rb") as file:
                    if file.read() != archive.read(name):
                        return False
    except OSError:
        return False
    return True


def _make_read_only(directory: str) -> None:
    """Make writes below `directory` fail: by file modes, and for root by an audit hook."""
    for parent, _, names in os.walk(directory):
        for name in names:
            os.chmod(os.path.join(parent, name), 0o500)
        os.chmod(parent, 0o500)

    def refuse_changes(event: str, arguments: tuple[Any, ...]) -> None:
        """An audit hook that raises PermissionError for operations that would write below `directory`."""
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            path = arguments[0]
        elif event in CHANGING_EVENTS:
            path = arguments[CHANGING_EVENTS[event]]
        else:
            return
        if _is_below(path, directory):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), os.fspath(path))

    if os.geteuid() == 0:  # File permissions do not stop root.
        sys.addaudithook(refuse_changes)


def _is_below(path: object, directory: str) -> bool:
    if not (directory and isinstance(path, (str, bytes, os.PathLike))):
        return False
    return os.path.normpath(os.fsdecode(path)).startswith(f"{directory}/")


def _as_text_or_file(data: bytes, socket_path: str, key: str) -> str:
    """The data in base64. Large data is stored as a file instead, and its name is returned."""
    if len(data) <= INLINE_BYTES_MAX:
        return base64.b64encode(data).decode()
    name = hashlib.sha256(data).hexdigest()
    # The request is written by hand, because importing http.client would add 50% to the import time.
    head = f"PUT /v1/files/{name} HTTP/1.0\r\nHost: taskd\r\nContent-Length: {len(data)}\r\n"
    while True:  # Retry until the daemon, a scheduler and disk space are available.
        with contextlib.suppress(ConnectionError, FileNotFoundError), socket.socket(socket.AF_UNIX) as connection:
            connection.connect(socket_path)
            connection.sendall(f"{head}Authorization: Bearer {key}\r\n\r\n".encode())
            connection.sendall(data)
            with connection.makefile("rb") as answer:
                # The status follows "HTTP/1.0 ". A connection that closes without an answer counts as busy.
                status = int(answer.readline()[9:12] or 503)
                if status == 200:
                    return name
                if status not in BUSY:
                    body = answer.read().partition(b"\r\n\r\n")[2].decode(errors="replace")
                    raise OSError(f"the results of this task cannot be stored: {body}")
        time.sleep(RETRY_S)


# -- The worker --------------------------------------------------------------------------------------------------------


def _receive(connection: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes. Raises EOFError."""
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise EOFError
        data += part
    return data


def main() -> None:
    """Answer until the worker closes its socket."""
    process = Process()
    for descriptor in (ANSWERS_FD, REQUESTS_FD):
        os.set_inheritable(descriptor, False)
    faulthandler.enable()  # A crash in C code leaves a traceback in stderr.
    sys.stdout.reconfigure(errors="backslashreplace", line_buffering=True)  # type: ignore[union-attr]
    connection = socket.socket(fileno=REQUESTS_FD)
    while True:
        first_byte, descriptors, _, _ = socket.recv_fds(connection, 1, FILES_MAX)
        if not first_byte:
            return
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        size = int.from_bytes(first_byte + _receive(connection, 3), "big")
        task = json.loads(_receive(connection, size))
        answer = process.answer(task, ReceivedFiles(dict(zip(task["files"], descriptors))))  # noqa: B905  # Python 3.9
        for descriptor in descriptors:
            os.close(descriptor)
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):  # A function may have closed or replaced the stream.
                stream.flush()
        body = json.dumps(answer).encode()
        rest = memoryview(len(body).to_bytes(4, "big") + body)
        while rest:
            rest = rest[os.write(ANSWERS_FD, rest) :]


if __name__ == "taskd":
    main()
