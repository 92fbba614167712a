"""Runs joblib, and with it scikit-learn, on all machines.

Example:
    import taskd.joblib
    with joblib.parallel_config(backend="taskd"):
        GridSearchCV(model, grid).fit(X, y)
"""

import math
import os
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from joblib._parallel_backends import (
    AutoBatchingMixin,
    FallbackToBackend,
    ParallelBackendBase,
    SequentialBackend,
    ThreadingBackend,
)
from joblib.parallel import register_parallel_backend

from taskd.client.futures.batches import Future
from taskd.client.futures.executor import Executor

# Options that joblib passes to every backend. They matter only on a single machine.
LOCAL_ONLY_OPTIONS = ("prefer", "require", "max_nbytes", "temp_folder", "mmap_mode", "verbose", "context")
# An Executor with one of these options is not reused, because their effect depends on when it is created.
SINGLE_USE_OPTIONS = ("initializer", "send", "after")

_reusable: dict[str, Executor] = {}  # the last Executor, by its arguments


class TaskdBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]  # joblib has no types
    """The joblib backend "taskd". It runs batches of calls with an Executor.

    `parallel_config` takes the keyword arguments of `taskd.Executor`. Nested calls use threads, because they would
    otherwise wait for slots that their callers hold. Only joblib calls the methods of this class.
    """

    default_n_jobs = -1
    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    _executor: Executor | None = None

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Compute how many calls run at the same time.

        Args:
            n_jobs: A positive number is used as it is. -1 means all slots of the cluster, -2 one less. None means 1.

        Returns:
            The number of calls, at least 1.

        Raises:
            ValueError: `n_jobs` is 0.
            TaskdError: `n_jobs` is negative, and no Executor can be created. See `taskd.Executor`.
        """
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is None or n_jobs > 0:
            return n_jobs or 1
        with Executor(**self.backend_kwargs) as executor:
            return max(1, executor._max_workers + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Prepare an Executor for one call of Parallel.

        Args:
            n_jobs: See `effective_n_jobs`.
            parallel: The Parallel object.
            **options: Arguments for the Executor. joblib's own options for one machine, such as `mmap_mode`, are left
                out.

        Returns:
            The number of calls that run at the same time.

        Raises:
            FallbackToBackend: joblib should use threads because this code runs in a task, or run sequentially because
                only one call runs at a time.
            TaskdError: No Executor can be created. See `taskd.Executor`, also for TypeError and ValueError.
        """
        if "TASKD_TASK_ID" in os.environ:
            raise FallbackToBackend(ThreadingBackend(nesting_level=self.nesting_level))
        n_jobs = self.effective_n_jobs(n_jobs)
        if n_jobs == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        options = {name: value for name, value in options.items() if name not in LOCAL_ONLY_OPTIONS}
        options = {"name": "joblib", **self.backend_kwargs, **options}
        threads = self.inner_max_num_threads or math.ceil(options.get("cpus", 1))
        options["env"] = dict.fromkeys(self.MAX_NUM_THREADS_VARS, str(threads)) | options.get("env", {})
        self.parallel = parallel
        self._executor = _executor_for(n_jobs, options)
        self._futures = WeakSet[Future[Any]]()
        return n_jobs

    def submit(self, func: Callable[[], Any], callback: Callable[[Any], object] | None = None) -> Future[Any]:
        """Submit a batch of calls.

        Args:
            func: joblib's batch.
            callback: Called with the future when the batch has finished.

        Returns:
            The future of the batch.

        Raises:
            BrokenProcessPool: The initializer raised an exception.
        """
        assert self._executor is not None
        future = self._executor.submit(type(func).__call__, func)  # Calls of one function can share a task.
        self._futures.add(future)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, future: Future[Any]) -> Any:
        """Get the results of a finished batch. joblib calls this from its completion callback.

        Args:
            future: The future that `submit` returned.

        Returns:
            The results of its calls.

        Raises:
            Exception: Whatever a call raised.
        """
        return future.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel all calls, including those that are running.

        Args:
            ensure_ready: Not used, because the backend is always ready for more calls.
        """
        for future in [*self._futures]:
            future.cancel()

    def terminate(self) -> None:
        """Finish one call of Parallel. An Executor shuts down when the last reference to it is gone."""
        self._executor = None
        self.reset_batch_stats()


def _executor_for(n_jobs: int, options: dict[str, Any]) -> Executor:
    """Reuse the last Executor if possible, so that the next Parallel finds processes with their libraries loaded."""
    if any(options.get(name) for name in SINGLE_USE_OPTIONS):
        return Executor(n_jobs, **options)
    key = repr((n_jobs, options, os.getpid(), os.getcwd()))
    executor = _reusable.get(key) or Executor(n_jobs, **options)
    _reusable.clear()
    _reusable[key] = executor
    return executor


register_parallel_backend("taskd", TaskdBackend)
