"""`ProcessPoolExecutor` for all machines of the cluster."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import Any, TypeVar, Unpack

from taskd.client import Client, submission
from taskd.client.answers import Result
from taskd.client.directory import current_directory, current_umask
from taskd.client.errors import TaskdError
from taskd.client.ids import new_id
from taskd.client.submission import Options
from taskd.errors import InvalidRequest
from taskd.futures import parcels
from taskd.futures.chunks import Chunks
from taskd.futures.courier import Courier
from taskd.futures.parts import Arguments, Future, MapCalls, Part
from taskd.futures.sources import OwnModules

Value = TypeVar("Value")


class Executor(futures.Executor):
    """Runs functions on all machines, as ProcessPoolExecutor does on one:

    with Executor() as executor:
        for score in executor.map(simulate, range(100_000)):
            ...

    `max_workers` calls run at the same time, by default as many as there are slots. `mp_context` is ignored. Workers
    use the same version of Python as here, `python` there (such as sys.executable on a shared disk), or that of
    `software`. The loaded modules that are not installed are sent along; `ship` names others, or is False. All other
    arguments are those of Client.

    If a machine is lost, its calls run again elsewhere; `on_lost="fail"` prevents that. Cancelling ends running calls.
    """

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: object = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        python: str = "",
        ship: Iterable[str] | bool = True,
        socket: str | os.PathLike[str] | None = None,
        access: str | os.PathLike[str] | None = None,
        **options: Unpack[Options],
    ) -> None:
        if max_workers is not None and max_workers < 1:
            raise ValueError("max_workers must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        self._dumps = partial(parcels.dumps, shares_globals=initializer is not None)
        self._client = Client(socket, access=access)
        self._courier = Courier(self._client, self._task, self._settle)
        self._last = Part(None, Chunks(1), self._courier.cancel, [])  # of the calls that were submitted one by one
        self._options = {"submit_dir": current_directory(), "umask": current_umask(), **submission.checked(options)}
        self._version = f"{sys.version_info.major}.{sys.version_info.minor}"
        self._python, self._label = python, ""
        if not (python or "software" in options):
            self._python = self._version
            self._label = f"python.{self._python}"
            self._options["constraints"] = [*options.get("constraints", ()), self._label]
        if max_workers is not None:
            self._options["limits"] = [*options.get("limits", ()), f"own/executor-{new_id()[-8:]}:{max_workers}"]
        self._workers_wanted = max_workers
        try:
            self._max_workers = self._count_workers()  # Dask reads it.
        except BaseException:
            self._client.close()
            raise
        self._sources = OwnModules(ship, self._client.files.store)
        self._start = "" if initializer is None else self._pack((initializer, initargs))
        self._broken: Exception | None = None
        self._is_shut = False
        self._process_id = os.getpid()

    def submit(self, fn: Callable[..., Value], /, *args: Any, **kwargs: Any) -> Future[Value]:
        """Call a function on one of the machines. What cannot be sent is raised by the future."""
        self._check()
        future = Future[Value]()
        function = partial(fn, **kwargs) if kwargs else fn
        last = self._last
        is_same = last.of() is function
        try:
            arguments = self._dumps(args)
        except Exception as error:  # Whatever objects raise that cannot be pickled.
            future.set_exception(error)
            return future
        if not (is_same and last.join(future, arguments)):
            chunks = last.chunks if is_same else Chunks(self._max_workers)
            if pause_s := chunks.pause_s():
                futures.wait([last], pause_s)
            self._last = Part(function, chunks, self._courier.cancel)
            self._last.join(future, arguments)
            self._courier.send(self._last)
        return future

    def map(
        self,
        fn: Callable[..., Value],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
    ) -> Iterator[Value]:
        """Call a function for each item, and yield the results in order.

        Short calls share a task, long ones do not; `chunksize` sets how many do. If a call raises, or the iterator is
        closed, the rest is cancelled. Items are read at once, or with `buffersize` only so many in advance.
        """
        self._check()
        if chunksize is not None and chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        end_s = None if timeout is None else time.monotonic() + timeout
        self._max_workers = self._count_workers()
        head = self._head(fn)
        items: Iterator[tuple[Any, ...]] = zip(*iterables, strict=False)
        if (room := buffersize) is None:
            read = [*items]
            items, room = iter(read), len(read)

        chunks = Chunks(self._max_workers)

        def send(some: list[Arguments]) -> Part:
            self._courier.send(part := Part(head, chunks, self._courier.cancel, some))
            return part

        calls = MapCalls(items, room, buffersize is not None, send, chunks, chunksize)
        calls.fill()
        return calls.values(end_s)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls, and wait for the others. `cancel_futures` cancels those that have not begun."""
        self._is_shut = True
        if cancel_futures:
            self._courier.cancel(None)
        self._courier.close(wait)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._is_shut = True
        self._courier.close(wait=True, is_interrupted=kind is KeyboardInterrupt)

    def _check(self) -> None:
        if self._process_id != os.getpid():  # The thread that reads results is in the other process.
            raise RuntimeError("this Executor belongs to the process that forked this one: make another one here")
        if self._broken is not None:
            raise BrokenProcessPool(str(self._broken))
        if self._is_shut or not threading.main_thread().is_alive():
            raise RuntimeError(f"cannot schedule new futures after {'' if self._is_shut else 'interpreter '}shutdown")

    def _count_workers(self) -> int:
        workers = [node for node in self._client.nodes() if node.slots]
        able = [node for node in workers if not self._label or self._label in node.labels]
        if workers and not able:
            found = {label[7:] for node in workers for label in node.labels if label.startswith("python.")}
            raise InvalidRequest(
                f"no worker has Python {self._python}; they have {', '.join(sorted(found)) or 'none'}. Is your "
                "environment on a shared disk? Executor(python=sys.executable)"
            )
        slots = sum(node.slots for node in able) or 1
        return min(slots, self._workers_wanted or slots)

    # -- To the workers ------------------------------------------------------------------------------------------------

    def _pack(self, value: object, bytes_max: int = parcels.FUNCTION_BYTES_MAX) -> str:
        return parcels.pack(self._dumps(value), bytes_max, self._client.files.store)

    def _head(self, fn: Callable[..., Any]) -> tuple[str, dict[str, str]]:
        """What tasks that call this function have in common: a name and params."""
        params = {"python": self._python, "version": self._version, "start": self._start}
        params |= {"code": self._sources.name(), "run": self._pack(fn)}
        return getattr(getattr(fn, "func", fn), "__name__", type(fn).__name__), params

    def _task(self, part: Part) -> bytes:
        """The JSON of a part; empty if there is nothing to do."""
        calls, function, part.function = part.close(), part.function, None
        try:
            if self._broken is not None:
                raise self._broken
            name, params = function if isinstance(function, tuple) else self._head(function)
            params = {**params, "calls": self._pack(calls, parcels.CALLS_BYTES_MAX)}
            part.files = tuple(filter(parcels.is_name, (params["run"], params["calls"])))
            files = [*dict.fromkeys(filter(parcels.is_name, params.values()))]
            options = {"name": name, **self._options, "send": files}
            part.task_id, task = submission.one(submission.head("python", options, params=params))
        except BaseException as error:  # Whatever objects raise that cannot be pickled, even SystemExit.
            part.fail(error)
            return b""
        return task if calls else b""

    # -- And back ------------------------------------------------------------------------------------------------------

    def _settle(self, part: Part, result: Result) -> None:
        if result.state == "cancelled":
            futures.Future.cancel(part)  # By someone else, or because it had not begun.
        part.settle(partial(parcels.unpack, result, self._fetch))
        self._forget(part.files)
        error = None if part.cancelled() else part.exception()
        if isinstance(error, parcels.InitializerRaised):
            self._broken = error
            with suppress(TaskdError):
                self._client.cancel(self._courier.fail(error))

    def _fetch(self, name: str) -> bytes:
        self._client.files.get(name, 0, file := BytesIO())
        self._forget((name,))
        return file.getvalue()

    def _forget(self, files: tuple[str, ...]) -> None:
        for name in files:
            with suppress(TaskdError):  # It would go later.
                self._client.files.forget(name)
