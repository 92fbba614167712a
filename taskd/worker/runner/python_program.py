"""The program that runs `python` tasks (see python.py).

It runs in the user's interpreter, so it must be a single file that works on Python 3.9+ with only the standard library.

For each task, the worker sends one frame (a four-byte length followed by JSON) with the task's file descriptors
attached, and receives one frame in reply. Functions, arguments and return values are pickles, read only by this process
and the client. The client side is in taskd/client/futures/task_codec.py.

In this module, a snapshot is a pickle of the globals of the client's main program, which is loaded into `__main__`.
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
import multiprocessing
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

REPLIES_FD = 3  # a pipe
REQUESTS_FD = 4  # a socket
INLINE_BYTES_MAX = 192 << 10  # Limit for outcomes sent inline. In base64 they take 256 KiB.
SOURCE_BYTES_MAX = 1 << 30
CHARS_MAX = 16 << 10
FILES_MAX = 64
WARNINGS_MAX = 20  # Distinct warnings recorded per call.
RETRYABLE_STATUSES = (429, 503, 507)
RETRY_S = 1.0
ROOTS_MEMBER = "roots.json"
MAIN_GLOBALS = vars(sys.modules["__main__"])  # Receives the globals of the client's main program.
# Audit events that modify a directory, mapped to the position of their path argument.
PATH_ARGUMENT_BY_WRITE_EVENT = {
    "os.mkdir": 0,
    "os.remove": 0,
    "os.rename": 1,
    "os.link": 1,
    "os.symlink": 1,
    "sqlite3.connect": 0,
}
LOST_FILES_WARNING = (
    "taskd: a call wrote files to its scratch directory on a worker, where they will be deleted. "
    "Return their contents, or write them to a shared disk"
)


class InitializerFailed(Exception):
    """The initializer raised an error."""


class Process:
    """Runs the calls of one Executor."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._is_started = False
        self._warnings = WarningRecorder()
        self._modules_directory = ""  # holds the extracted copy of the client's modules
        self._initial_variables: dict[str, Any] = {}
        self._loaded_snapshot: object = None  # the most recently loaded snapshot
        self._variable_names: set[str] = set()  # variables defined by that snapshot
        self._imports: dict[tuple[str, str], Any] = {}  # objects imported by the main program, by (module, name)
        self._pinned_imports: set[tuple[str, str]] = set()  # imports that the initializer may have changed
        self._scratch_directory = ""  # The working directory, or "" if that is the user's directory.
        self._expected_files: set[str] = set()  # names expected in the scratch directory

    def run_task(self, task: dict[str, Any], files: ReceivedFiles) -> dict[str, Any]:
        """Run a task's calls. Return a reply with their duration, their outcomes and the first error."""
        params = task["params"]
        os.environ.update(task["variables"])
        reply: dict[str, Any] = {}
        try:
            payload = files.load_text(params["work"])
            if not self._is_started:
                self._initialize(params, payload, files)
            if payload.get("has_joblib_backend"):
                _register_joblib_backend()
            self._update_variables(payload, files)
            started_at = time.perf_counter()
            outcomes = [self._call(payload["function"], arguments, files) for arguments in payload["calls"]]
            reply["took"] = time.perf_counter() - started_at
            outcomes[-1][1].extend(self._lost_files_warnings())  # Attach to the last call's warnings.
            reply["calls"] = _encode_or_upload(pickle.dumps(outcomes, protocol=5), *task["store"])
            failure = next((outcome for outcome, _ in outcomes if not isinstance(outcome, bytes)), None)
        except BaseException as error:
            failure = self._serialize_error(error)
        if failure is not None:
            _, type_name, message, text = failure
            reply["error"] = {"type": type_name, "message": message, "traceback": text}
        return reply

    def _initialize(self, params: dict[str, Any], payload: dict[str, Any], files: ReceivedFiles) -> None:
        """Set up for the first task: check the Python version, make modules importable, and run the initializer.

        Raises ValueError if the client requires another Python version, and InitializerFailed if the initializer
        raises.
        """
        version = f"{sys.version_info[0]}.{sys.version_info[1]}"
        if (required := params.get("version") or version) != version:  # A mismatch could crash or miscompute.
            raise ValueError(
                f"functions from a notebook with Python {required} cannot run with {sys.executable} on "
                f"{socket.gethostname()}, which is Python {version}: move them to a module, or use the same version"
            )
        # With any other start method, a nested pool would have to import the main program, which is not here.
        # Only the default changes: after `set_start_method`, a call could no longer choose its own method.
        context: Any = multiprocessing.context._default_context
        context._default_context = multiprocessing.get_context("fork")
        sys.path[:0] = map(os.path.abspath, params.get("path", ()))
        if params.get("send") or os.path.realpath(params.get("directory", ".")) != os.getcwd():
            self._expected_files = {*os.listdir(), "__pycache__"}
            self._scratch_directory = os.getcwd()
        if params.get("modules"):
            self._modules_directory = _make_importable(files, params["modules"])
        if "initial_variables" in payload:
            self._initial_variables = self._load_variables(payload["initial_variables"], files)
        if "initializer" in payload:
            # Load the variables first; loading them later would undo the initializer's changes to modules.
            self._update_variables(payload, files)
            self._pinned_imports = set(self._imports)
            initializer, arguments = files.load(payload["initializer"])
            try:
                initializer(*arguments)
            except BaseException as error:
                raise InitializerFailed(f"{type(error).__name__}: {error}") from error
        self._is_started = True

    def _update_variables(self, payload: dict[str, Any], files: ReceivedFiles) -> None:
        """Load the client's global variables into `__main__`, unless the same snapshot is already loaded."""
        if "variables" not in payload or payload["variables"] == self._loaded_snapshot:
            return
        self._loaded_snapshot = None  # If loading fails halfway, no snapshot is complete.
        for name in self._variable_names - self._initial_variables.keys():
            MAIN_GLOBALS.pop(name, None)  # The main program may have deleted the variable.
        self._variable_names = set(self._load_variables(payload["variables"], files))
        self._loaded_snapshot = payload["variables"]

    def _load_variables(self, snapshot: tuple[Any, ...], files: ReceivedFiles) -> dict[str, Any]:
        """Unpickle a snapshot of the client's global variables into `__main__`, and return them by name."""
        data, buffers = files.resolve_pickle(snapshot)
        unpickler = SnapshotUnpickler(io.BytesIO(data) if isinstance(data, bytes) else data, buffers=buffers)
        unpickler.find_existing = self._find_existing
        loaded: dict[str, Any] = {}
        while (variables := unpickler.load()) is not None:
            MAIN_GLOBALS.update(variables)
            loaded.update(variables)
        return loaded

    def _find_existing(self, reference: Any) -> Any:
        """Resolve a persistent ID in the client's pickled globals to an existing object, preserving its identity.

        A string names a variable that was loaded for the Executor's initializer. A tuple (module, name, client's copy)
        names a module attribute, which is updated from the client's copy unless the initializer may have changed it.
        """
        if isinstance(reference, str):
            return self._initial_variables[reference]
        module, name, client_copy = reference
        if (module, name) not in self._pinned_imports:
            self._imports[module, name] = _update_imported(module, name, client_copy)
        return self._imports[module, name]

    def _call(self, function: tuple[Any, ...], arguments: tuple[Any, ...], files: ReceivedFiles) -> tuple[Any, Any]:
        """Run one call. Return (pickled value or serialized error, warnings).

        The function is reloaded for each call because it may hold state, as a `partial` does. The value is pickled
        immediately because the next call may mutate it.
        """
        outcome: Any
        try:
            call = files.load(function)
            args, kwargs = files.load(arguments)
            self._warnings.start()
            outcome = _dumps(call(*args, **kwargs))
        except BaseException as error:
            if os.getpid() != self._pid:
                _exit_forked_child(error)
            outcome = self._serialize_error(error)
        if os.getpid() != self._pid:
            _exit_forked_child(SystemExit())
        return outcome, self._warnings.stop()

    def _lost_files_warnings(self) -> list[tuple[Any, ...]]:
        """Return a warning if calls created files in the scratch directory, which will be deleted.

        The list has the same format as the result of `WarningRecorder.stop`, and is empty if there is nothing to
        report.
        """
        with contextlib.suppress(OSError):
            if self._scratch_directory and not self._expected_files.issuperset(os.listdir(self._scratch_directory)):
                self._scratch_directory = ""  # One warning is enough.
                return [(_dumps(RuntimeWarning(LOST_FILES_WARNING)), LOST_FILES_WARNING, "<taskd>", 0, "taskd")]
        return []

    def _serialize_error(self, error: BaseException) -> tuple[Any, ...]:
        """Return (pickle, type name, message, traceback) for an exception. The pickle is empty if pickling fails."""
        _add_advice(error, self._modules_directory)
        frames = error.__traceback__
        summary = traceback.TracebackException(type(error), error, frames and frames.tb_next)  # skip our frame
        message = _escape_surrogates(str(summary)[:CHARS_MAX])  # Works even if the error's `__str__` raises.
        return (
            _dumps_or_empty(error),
            type(error).__name__,
            message,
            _escape_surrogates("".join(summary.format())[-CHARS_MAX:]),
        )


def _exit_forked_child(error: BaseException) -> None:
    """Exit a child forked by the user's function after the function returns or raises in that child.

    Otherwise the child would also reply to the worker. The message and exit code match Python's defaults for `error`.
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
    """A task's open files by name. They live in the worker's cache and are read-only."""

    def __init__(self, descriptors: dict[str, int]) -> None:
        self.descriptors = descriptors

    def map(self, name: str) -> mmap.mmap:
        """Map a file copy-on-write, so that all processes on the machine share its unmodified pages."""
        return mmap.mmap(self.descriptors[name], 0, access=mmap.ACCESS_COPY)

    def resolve_pickle(self, pickled: tuple[Any, ...]) -> tuple[Any, list[memoryview]]:
        """Return the data and out-of-band buffers of a client pickle, mapping any that were sent as files."""
        data, buffer_names = pickled
        if isinstance(data, str):
            data = self.map(data)
        return data, [memoryview(self.map(name)) for name in buffer_names]

    def load(self, pickled: tuple[Any, ...]) -> Any:
        """Unpickle a fresh copy of a value sent by the client."""
        data, buffers = self.resolve_pickle(pickled)
        return pickle.loads(data, buffers=buffers)

    def load_text(self, text: str) -> Any:
        """Unpickle `text`, which is either a file name or a base64-encoded pickle."""
        return pickle.loads(self.map(text) if text in self.descriptors else base64.b64decode(text))


class SnapshotUnpickler(pickle.Unpickler):
    """Unpickles globals, which may reference the initializer's objects or module attributes."""

    find_existing: Callable[[Any], Any]

    def persistent_load(self, reference: Any) -> Any:
        return self.find_existing(reference)


def _update_imported(module: str, name: str, client_copy: Any) -> Any:
    """Update `module.name` in place from the client's copy, and return it.

    After `from module import name`, the main program and the module share one object; updating in place preserves that.
    Returns `client_copy` if the local module has no object of that name and type.
    """
    try:
        original = getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError):
        return client_copy
    if type(original) is not type(client_copy):
        return client_copy
    if isinstance(original, list):
        original[:] = client_copy
    elif isinstance(original, (dict, set)):
        original.clear()
        original.update(client_copy)
    elif hasattr(original, "__dict__"):
        vars(original).clear()
        vars(original).update(vars(client_copy))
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


def _add_advice(error: BaseException, modules_directory: str) -> None:
    """Add a hint to an error that the same call would not have raised on the client."""
    if isinstance(error, ModuleNotFoundError) and error.name:
        package = error.name.partition(".")[0]
        error.msg = (
            f"{package} is not installed for {sys.executable} on {socket.gethostname()}: list it in your project's "
            "dependencies and use Executor(project=True), or, if your environment is on a shared disk, use "
            "Executor(python=sys.executable)"
        )
        error.args = (error.msg,)  # Only `args` is pickled.
    elif isinstance(error, OSError) and _is_inside(error.filename, modules_directory):
        error.strerror = (
            f"{error.strerror}. This worker has only a read-only copy of your modules and packages: return results "
            "instead of writing them there, and pass other files to Executor(send=[...])"
        )
        error.args = (error.errno, error.strerror)
    elif isinstance(error, NameError) and str(error).endswith("is not defined"):
        error.args = (f"{error}. Only global variables that the function's code references are sent to the worker",)
    elif isinstance(error, AttributeError) and "module '__main__'" in str(error):
        error.args = (f"{error}. This object cannot be copied from the main program: move it to a module",)


def _escape_surrogates(text: str) -> str:
    """Escape the surrogates from non-UTF-8 file names, which JSON cannot represent."""
    return text.encode(errors="backslashreplace").decode()


class WarningRecorder:
    """Records each call's warnings so that the client can apply its own warning filters."""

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

    def start(self) -> None:
        self._recorded = {}

    def stop(self) -> list[tuple[Any, ...]]:
        """Stop recording and return each warning as (pickle, text, file, line, module)."""
        recorded = list(self._recorded.values()) if self._recorded else []
        self._recorded = None
        return recorded

    def _show(
        self, message: Any, category: Any, filename: str, lineno: int, file: Any = None, line: Any = None
    ) -> None:
        """Replacement for `warnings.showwarning`: record warnings raised during a call, and print all others."""
        recorded = self._recorded
        text = f"{category.__name__}: {message}"
        if recorded is None or os.getpid() != self._pid:
            # The warning came from an import, the initializer or a child process. Mimic Python's default filters.
            is_deprecation = issubclass(category, (DeprecationWarning, PendingDeprecationWarning))
            if not is_deprecation and (text, filename, lineno) not in self._printed:
                self._printed.add((text, filename, lineno))
                self._print(message, category, filename, lineno, file, line)
            return
        if (text, filename, lineno) not in recorded and len(recorded) < WARNINGS_MAX:
            recorded[text, filename, lineno] = (
                _dumps_or_empty(message),
                text,
                filename,
                lineno,
                self._module_name(filename),
            )

    def _module_name(self, filename: str) -> str:
        """Return a file's module name for warning filters. Unknown files are attributed to `__main__`."""
        if filename not in self._modules:
            files = {
                getattr(module, "__dict__", {}).get("__file__"): name for name, module in list(sys.modules.items())
            }
            self._modules[filename] = files.get(filename, "__main__")
        return self._modules[filename]


# -- Files -------------------------------------------------------------------------------------------------------------


def _register_joblib_backend() -> None:
    """Register the "taskd" joblib backend so that code that selects it by name also works inside a call.

    It maps to threads, as for nested calls in taskd/joblib.py, which this interpreter may not be able to import.
    """
    with contextlib.suppress(ImportError):
        parallel = importlib.import_module("joblib.parallel")
        parallel.BACKENDS.setdefault("taskd", parallel.ThreadingBackend)


def _make_importable(files: ReceivedFiles, name: str) -> str:
    """Add the client's modules to `sys.path` and return the directory they were extracted to.

    If the client's directory is visible on this machine, import from there so that paths derived from `__file__` are
    correct. Otherwise import from the extracted copy, which is read-only because files written there would be lost.
    """
    directory = tempfile.mkdtemp(prefix="modules-")
    with open(files.descriptors[name], "rb", closefd=False) as file, zipfile.ZipFile(file) as archive:
        members = archive.infolist()
        for member in members:
            if member.filename.startswith("/") or ".." in member.filename.split("/"):
                raise ValueError(f"the module archive contains a path outside its root: {member.filename!r}")
        if sum(member.file_size for member in members) > SOURCE_BYTES_MAX:
            raise ValueError("the module archive is larger than 1 GiB")
        archive.extractall(directory)  # Member names were validated above.
        roots = json.loads(archive.read(ROOTS_MEMBER))
        sys.path[:0] = [root if _is_shared(root, inode, archive) else directory + root for root, inode in roots.items()]
    _make_read_only(directory)
    return directory


def _is_shared(root: str, inode: int, archive: zipfile.ZipFile) -> bool:
    """Whether the client's module directory `root` is also mounted here, with the same contents as `archive`.

    If so, modules are imported from it rather than from the unpacked archive.
    """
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
    """Make writes under the extracted copy of the user's modules fail, since files written there would be lost.

    This uses file modes and, for root, an audit hook.
    """
    for parent, _, names in os.walk(directory):
        for name in names:
            os.chmod(os.path.join(parent, name), 0o500)
        os.chmod(parent, 0o500)

    def reject_writes(event: str, arguments: tuple[Any, ...]) -> None:
        """Audit hook that raises PermissionError for writes under `directory`."""
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            path = arguments[0]
        elif event in PATH_ARGUMENT_BY_WRITE_EVENT:
            path = arguments[PATH_ARGUMENT_BY_WRITE_EVENT[event]]
        else:
            return
        if _is_inside(path, directory):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), os.fspath(path))

    if os.geteuid() == 0:  # File permissions do not stop root.
        sys.addaudithook(reject_writes)


def _is_inside(path: object, directory: str) -> bool:
    if not (directory and isinstance(path, (str, bytes, os.PathLike))):
        return False
    return os.path.normpath(os.fsdecode(path)).startswith(f"{directory}/")


def _encode_or_upload(data: bytes, socket_path: str, key: str) -> str:
    """Return `data` in base64 or, if it is large, upload it to the file store and return its name."""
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
            with connection.makefile("rb") as response:
                # The status follows "HTTP/1.0 ". Treat a connection closed without a response as 503.
                status = int(response.readline()[9:12] or 503)
                if status == 200:
                    return name
                if status not in RETRYABLE_STATUSES:
                    body = response.read().partition(b"\r\n\r\n")[2].decode(errors="replace")
                    raise OSError(f"cannot store the results of this task: {body}")
        time.sleep(RETRY_S)


# -- Worker connection -------------------------------------------------------------------------------------------------


def _receive_exactly(connection: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes. Raises EOFError."""
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise EOFError
        data += part
    return data


def main() -> None:
    """Serve tasks until the worker closes the socket."""
    process = Process()
    for descriptor in (REPLIES_FD, REQUESTS_FD):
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
        size = int.from_bytes(first_byte + _receive_exactly(connection, 3), "big")
        task = json.loads(_receive_exactly(connection, size))
        reply = process.run_task(task, ReceivedFiles(dict(zip(task["files"], descriptors))))
        for descriptor in descriptors:
            os.close(descriptor)
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):  # A function may have closed or replaced the stream.
                stream.flush()
        body = json.dumps(reply).encode()
        unsent = memoryview(len(body).to_bytes(4, "big") + body)
        while unsent:
            unsent = unsent[os.write(REPLIES_FD, unsent) :]


if __name__ == "taskd":
    main()
