"""Fetches the files of retries as they finish, to the destinations of their original submissions. Blocking."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from taskd.client.arrays import is_array
from taskd.client.files.fetched_files import FetchedFiles
from taskd.client.leftover_files import may_have_results
from taskd.client.responses import Result


class RetriedFiles:
    """Passes each retry's result to the writer for its directory. Methods raise TaskdError and OSError.

    Args:
        writers: The writer for each retry that has `fetch`, by ID. Retries with the same directory share a writer.
        get_results: Returns the results of a task, or of an array's whole sweep.
    """

    def __init__(self, writers: dict[str, FetchedFiles], get_results: Callable[[str], Iterable[Result]]) -> None:
        self.writers = writers
        self._get_results = get_results
        self._seen_ids: set[str] = set()

    def fetch_result(self, result: Result) -> None:
        """Fetch a finished task's files at most once, if it is one of the retries or an array task of one."""
        writer = self.writers.get(result.array or result.id)
        if writer is None or result.id in self._seen_ids or is_array(result.id):
            return
        if may_have_results(result) or result.is_success:
            self._seen_ids.add(result.id)
            writer.fetch_result(result)

    def finish(self) -> list[FetchedFiles]:
        """Fetch the files that `fetch_result` has not seen yet, then close and return the writers.

        Array tasks that were not retried are only checked for conflicts, so that a retry does not overwrite their
        files.
        """
        results = {it.id: (it, writer) for task_id, writer in self.writers.items() for it in self._get_results(task_id)}
        for result, _ in results.values():
            self.fetch_result(result)
        for result, writer in results.values():
            if result.id not in self._seen_ids:
                writer.register_for_conflicts(result)
        writers = list(dict.fromkeys(self.writers.values()))
        for writer in writers:
            writer.close()
        return writers

    @contextmanager
    def aborting_on_error(self) -> Iterator[None]:
        """If the block raises, abort the writers, which log the files that they have backed up so far."""
        try:
            yield
        except BaseException:
            for writer in dict.fromkeys(self.writers.values()):
                writer.abort()
            raise
