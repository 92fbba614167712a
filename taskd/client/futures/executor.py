"""A `ProcessPoolExecutor` that spans all machines of the cluster."""

import math
import os
import secrets
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool
from multiprocessing.context import BaseContext
from typing import Any, Unpack

from taskd.client import Client, submission
from taskd.client.directory import current_directory, current_umask
from taskd.client.files import task_inputs
from taskd.client.futures.batch_size import BatchSizer
from taskd.client.futures.batches import CallBatch, Future, PickledCall
from taskd.client.futures.blobs import BlobCache
from taskd.client.futures.executor_files import upload_files
from taskd.client.futures.main_program import MainProgram
from taskd.client.futures.manager_thread import ManagerThread
from taskd.client.futures.map_calls import MapCalls
from taskd.client.futures.module_upload import UserModules
from taskd.client.futures.serialization import (
    ARGUMENTS_BYTES_MAX,
    FUNCTION_BYTES_MAX,
    CallPickler,
    Pickled,
    PickleOutput,
)
from taskd.client.futures.task_codec import Initializer, TaskCodec, WorkingDirectory
from taskd.client.submission import Options
from taskd.errors import InvalidRequest
from taskd.util.system.running_task import parent_field

PickleCall = Callable[..., PickledCall]  # Takes the positional arguments, and optionally the keyword arguments.

RETRY_TIMEOUT_S = 60.0  # How long the daemon or leader may be unavailable. A long computation should survive a reboot.
UNSUPPORTED_OPTIONS = {
    "fetch": "return the contents of the files from the function",
    "input": "pass the data as an argument",
    "notify": "submit a command, or an array",
    "resume": "submit a command, or keep the checkpoint on a shared disk",
    "max_tasks_per_child": "create a new Executor when you need new processes",
}


class Executor(futures.Executor):
    """Runs functions on all machines, as ProcessPoolExecutor with the "spawn" start method does on one.

    Example:
        with Executor() as executor:
            for score in executor.map(simulate, range(100_000)):
                ...

    Each process imports your modules again, so module state that the caller has changed is not sent. Each call gets
    its own copy of its arguments. If a machine is lost, its calls run again elsewhere, unless you pass
    `on_lost="fail"`. docs/how-to/notebooks.md lists what differs from the standard pool.

    Args:
        max_workers: How many calls run at the same time. By default, as many as the cluster has slots.
        mp_context: Processes are always new, as with "spawn". The "fork" context is rejected.
        initializer: Called once in each process, before its first call.
        initargs: The arguments of `initializer`.
        python: The path of Python on the workers, such as `sys.executable` on a shared disk. By default, the one in
            their PATH that has the same version as this one.
        ship: The modules to send along. By default, the loaded modules that are not installed. False: none.
        socket: The socket of the daemon, as for `Client`.
        access: An access file for a remote cluster, as for `Client`.
        **options: The options in `taskd.client.Options`, except `fetch`, `resume` and `input`. They apply to each call.
            The files of `send`, `data` and `project` are read now, and are in the working directory of each process.
            With `project=True`, the calls run in the project's environment and import its modules from there.

    Raises:
        TypeError: An option is unknown, or would have no effect.
        ValueError: `max_workers` is below 1, or options contradict each other.
        InvalidRequest: No worker has this version of Python, or workers could not install the project's packages.
        NoDaemon: No daemon is responding.
        OSError: A file to send cannot be read.
    """

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: BaseContext | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        python: str = "",
        ship: Iterable[str] | bool = True,
        socket: str | os.PathLike[str] | None = None,
        access: str | os.PathLike[str] | None = None,
        **options: Unpack[Options],
    ) -> None:
        """Connect to the cluster and upload the files that all calls share.

        Unless `python` or `software` is given, calls run only on workers with this Python version.
        """
        _check_pool_arguments(max_workers, mp_context, initializer, initargs)
        task_options = _task_options(options, python)
        executor_id = secrets.token_hex(16)
        self._version = f"{sys.version_info.major}.{sys.version_info.minor}"
        self._label = ""  # the label of the workers that can run the calls
        if not (python or "software" in task_options):
            python = self._version
            self._label = f"python.{python}"
            task_options["constraints"] = [*task_options.get("constraints", ()), self._label]
        if max_workers is not None:
            task_options["limits"] = [*task_options.get("limits", ()), f"own/executor-{executor_id[:8]}:{max_workers}"]
        # Timeouts and retries apply to a whole task, so with these options each call gets its own task.
        self._batch_size = 1 if task_options.get("timeout") or task_options.get("retries") else None
        self._requested_workers = max_workers
        self._max_workers = 1  # Dask reads this attribute.
        self._client = Client(socket, access=access, retry_timeout=RETRY_TIMEOUT_S)
        try:
            self._update_max_workers()
            files = upload_files(self._client.files, task_options, self._version)
        except BaseException:
            self._client.close()
            raise

        params = {
            "executor": executor_id,
            "python": python,
            "version": self._version,
            "send": files.send,
            "path": files.path,
        }
        self._cwd_option = task_options.get("cwd", "")
        self._files_directory = os.getcwd() if any(map(options.get, task_inputs.OPTIONS)) else ""
        self._blobs = BlobCache()
        self._main_program = MainProgram(self._blobs)
        self._codec = TaskCodec(self._client.files, self._blobs, UserModules(ship, files.root), files, params)
        may_run_twice = task_options.get("on_lost") != "fail"
        self._manager = ManagerThread(self._client, self._codec, executor_id, may_run_twice=may_run_twice)
        self._initializer = None if initializer is None else (initializer, tuple(initargs))
        self._has_started = False
        self._start_lock = threading.Lock()
        self._last_batch: tuple[CallBatch, Pickled] | None = None  # the latest batch from `submit`, and its function
        self._is_shut_down = False
        weakref.finalize(self, self._manager.close, wait=False)

    def submit[Value](self, fn: Callable[..., Value], /, *args: Any, **kwargs: Any) -> Future[Value]:
        """Call `fn(*args, **kwargs)` on one of the machines. Function and arguments are copied before this returns.

        Args:
            fn: The function.
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The future of the call. If the call cannot be pickled, the future has that error.

        Raises:
            RuntimeError: The Executor was shut down.
            BrokenProcessPool: The initializer raised an exception.
        """
        self._check_usable()
        future = Future[Value]()
        try:
            call = self._make_call_pickler(fn, should_check_large_variables=self._manager.is_idle)(args, kwargs)
        except (Exception, SystemExit) as error:  # An object that cannot be pickled may raise anything.
            future.set_exception(error)
        else:
            self._send(call, future)
        return future

    def map[Value](
        self,
        fn: Callable[..., Value],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
    ) -> Iterator[Value]:
        """Call `fn` with one item of each iterable at a time, as the built-in `map` does.

        Args:
            fn: The function.
            *iterables: Its arguments. Each item is copied when it is read. While the copies of unfinished calls take
                more than 256 MiB, this method waits.
            timeout: Seconds from now until the iterator raises TimeoutError. None waits forever.
            chunksize: How many calls share a task. By default, short calls share one and long calls do not. It never
                changes a result.
            buffersize: How many items are read ahead of the results. By default, all are read before this returns.

        Returns:
            An iterator of the results, in order. It raises the exception of the first call that failed. Then,
            or when it is closed, the remaining calls are cancelled.

        Raises:
            ValueError: `chunksize` or `buffersize` is below 1, or `chunksize` is above 1 for an Executor that has
                `timeout` or `retries`.
            RuntimeError: The Executor was shut down.
            BrokenProcessPool: The initializer raised an exception.
            PicklingError: The function, or a global variable that it uses, cannot be pickled. Objects can also raise
                their own errors, such as TypeError.
            InvalidRequest: No worker has this version of Python.
            NoDaemon: No daemon is responding.
        """
        self._check_usable()
        if chunksize is not None and chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and not isinstance(buffersize, int):
            raise TypeError("buffersize must be an integer or None")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        if self._batch_size and chunksize not in (None, self._batch_size):
            raise ValueError("`timeout` and `retries` apply to each call, so calls cannot share a task: drop chunksize")
        self._update_max_workers()
        pickle_call = self._make_call_pickler(fn, should_check_large_variables=True)
        sizer = BatchSizer(self._max_workers, chunksize or self._batch_size)
        calls = MapCalls(zip(*iterables, strict=False), pickle_call, self._manager, sizer, timeout)
        calls.read(buffersize or math.inf)
        return calls.values()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls. The processes on the workers exit once the last call has finished.

        Args:
            wait: Block until all calls have finished.
            cancel_futures: Cancel the calls that have not started.
        """
        self._is_shut_down = True
        if cancel_futures:
            self._manager.cancel_queued()
        self._manager.close(wait)

    def __exit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        self._is_shut_down = True
        self._manager.close(wait=True, is_interrupted=exc_type is KeyboardInterrupt)

    def _check_usable(self) -> None:
        if self._manager.is_forked:
            raise RuntimeError("this Executor belongs to the process that forked this one: create a new one here")
        if self._manager.broken is not None:
            raise BrokenProcessPool(str(self._manager.broken))
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if not threading.main_thread().is_alive():
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    def _update_max_workers(self) -> None:
        """Set `_max_workers` to the number of slots that can run our calls, up to the user's limit.

        Raises InvalidRequest if there are workers, but none has our version of Python.
        """
        workers = [node for node in self._client.nodes() if node.slots]
        eligible = workers
        if self._label:
            eligible = [node for node in workers if self._label in node.labels]
        if workers and not eligible:
            labels = {label for node in workers for label in node.labels if label.startswith("python.")}
            versions = ", ".join(sorted(label.removeprefix("python.") for label in labels))
            raise InvalidRequest(
                f"no worker has Python {self._version}; they have {versions or 'none'}. Is your "
                "environment on a shared disk? Executor(python=sys.executable)"
            )
        if slots := sum(node.slots for node in eligible):  # A new leader briefly knows of no workers.
            self._max_workers = min(slots, self._requested_workers or slots)

    # -- From calls to batches -----------------------------------------------------------------------------------------

    def _make_call_pickler(self, fn: Callable[..., Any], *, should_check_large_variables: bool) -> PickleCall:
        """Pickle a function, and return a function that pickles its calls.

        `should_check_large_variables` also detects in-place changes to large globals, which requires hashing them.
        """
        self._start()
        self._main_program.check_for_changes(in_large_variables=should_check_large_variables)
        # `func` is the function inside a `functools.partial`. A callable object is named after its class.
        name = str(getattr(getattr(fn, "func", fn), "__name__", type(fn).__name__))
        function, function_names, _ = self._pickle(fn, FUNCTION_BYTES_MAX)
        variables = self._main_program.snapshot_with(function_names)

        def pickle_call(args: tuple[Any, ...], kwargs: Mapping[str, Any] | None = None) -> PickledCall:
            """Pickle the arguments of one call. If they need more global variables, take a larger snapshot."""
            nonlocal variables
            arguments, names, new_bytes = self._pickle((args, kwargs or {}), ARGUMENTS_BYTES_MAX)
            if not names <= variables.names:
                variables = self._main_program.snapshot_with(function_names | names)
            return PickledCall(name, function, arguments, variables, new_bytes)

        return pickle_call

    def _start(self) -> None:
        """Capture the directory and the initializer at the first call, which is when the standard pool spawns."""
        with self._start_lock:
            if self._has_started:
                return
            self._codec.directory = self._working_directory()
            if self._initializer is not None:
                pickled, names, _ = self._pickle(self._initializer, FUNCTION_BYTES_MAX)
                variables = self._main_program.snapshot_for_initializer(names)
                self._codec.initializer = Initializer(variables.pickled, pickled)
                self._initializer = None  # Its arguments may be large.
            self._has_started = True

    def _working_directory(self) -> WorkingDirectory:
        if not self._files_directory:
            return WorkingDirectory(self._cwd_option or os.getcwd(), current_directory())
        if self._files_directory != os.getcwd():
            warnings.warn(
                f"taskd: calls see the files that the Executor sent from {self._files_directory}, not those in "
                f"{os.getcwd()}. To use this directory, create the Executor after os.chdir",
                RuntimeWarning,
                stacklevel=5,
            )
        return WorkingDirectory(self._files_directory)

    def _pickle(self, value: object, inline_bytes_max: int) -> tuple[Pickled, set[str], int]:
        """Return the pickle, the main program's globals that it needs, and the bytes of memory that it adds."""
        output = PickleOutput(self._blobs)
        pickler = CallPickler(output.file, output.on_buffer)
        pickler.dump(value)
        pickled = output.finish(inline_bytes_max)
        return pickled, pickler.names, output.new_bytes

    def _send(self, call: PickledCall, future: Future[Any]) -> None:
        """Add a call to the last batch if that batch is unsent and not full. Otherwise send it in a new batch."""
        last_batch, last_function = self._last_batch or (None, None)
        if last_batch is not None and last_function == call.function:
            sizer = last_batch.sizer
            if last_batch.add(call, size_max=sizer.next_size(sizer.unfinished_calls), future=future):
                return
            # Batches grow only after results have shown that the calls are short. So wait for a result a few times
            # early on. Otherwise a fast loop of `submit` would first make thousands of batches with one call each.
            if pause_s := sizer.next_pause_s():
                futures.wait([last_batch], timeout=pause_s)
        else:
            sizer = BatchSizer(self._max_workers, self._batch_size)
        batch = CallBatch(sizer, self._manager.cancel)
        batch.add(call, size_max=1, future=future)  # The first call always fits. Later calls bring their own limit.
        self._last_batch = batch, call.function
        self._manager.send(batch)


def _check_pool_arguments(
    max_workers: int | None, mp_context: BaseContext | None, initializer: object, initargs: tuple[Any, ...]
) -> None:
    """Validate the arguments that Executor shares with ProcessPoolExecutor. Raises ValueError, TypeError."""
    if max_workers is not None and max_workers < 1:
        raise ValueError("max_workers must be greater than 0")
    if mp_context is not None and mp_context.get_start_method() == "fork":
        raise ValueError(
            "the 'fork' start method is not supported, because calls run on other machines: omit mp_context"
        )
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")
    if initializer is None and initargs:
        raise TypeError("initargs requires an initializer: pass one, or omit initargs")


def _task_options(options: Mapping[str, Any], python: str) -> dict[str, Any]:
    """Return the options common to all tasks, in API format. Raises TypeError and ValueError."""
    specified = {name: value for name, value in options.items() if value is not None}
    for name, advice in UNSUPPORTED_OPTIONS.items():
        if name in specified:
            raise TypeError(f"an Executor does not have the option `{name}`: {advice}")
    if "/" in python and "software" in specified:
        raise ValueError("`python` and `software` both choose the interpreter: pass only one of them")
    if python and specified.get("project"):
        raise ValueError("`python` and `project` both choose the interpreter: pass only one of them")
    file_option = next((name for name in task_inputs.OPTIONS if specified.get(name)), "")
    if file_option and specified.get("cwd"):
        raise ValueError(
            f"pass either `{file_option}` or `cwd`, not both: a task with sent files runs in a scratch directory"
        )
    return {"umask": current_umask(), **parent_field(), **submission.validate_options(specified)}
