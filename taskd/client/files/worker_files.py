"""Fetches files from the task directories that workers retain. Blocking."""

import io
import os
import shlex
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from taskd.client import endpoints
from taskd.client.arrays import is_array
from taskd.client.errors import ApiError, ConnectionLost
from taskd.client.files.fetch_directory import directory_for, valid_names
from taskd.client.files.fetched_files import FetchedFiles
from taskd.client.files.transfer import TransferCallback, TransferProgress
from taskd.client.leftover_files import locate
from taskd.client.responses import Result
from taskd.client.transport import Transport
from taskd.errors import DirectoryGone, Forbidden, WorkerUnreachable
from taskd.files.archive import decompress, read_headers
from taskd.files.patterns import is_literal, matches
from taskd.schema.directories import DIRECTORY_LOOKUPS_MAX, DirectoryView, PackedFiles
from taskd.schema.tasks import TaskDetail
from taskd.util.formats.placeholders import Placeholders, escape_glob, fill_item

TRIES_MAX = 3  # A transfer is interrupted if the leader fails, or if the command truncates a file meanwhile.
_NO_DIRECTORY_CODES = (DirectoryGone.code, WorkerUnreachable.code, Forbidden.code)

_decode_packed = msgspec.json.Decoder(PackedFiles).decode


class WorkerFileFetcher:
    """Writes the files that match the patterns of `fetched`, whether or not their tasks returned them.

    A task's directory also contains its result files, so the file store is used only if the directory cannot be read.
    The store has the result files and, with `resume`, a snapshot of all others. Methods raise TaskdError and OSError.

    Args:
        task: The task, or the tasks' array.
        attempt: Read only this attempt's directory.
    """

    def __init__(
        self,
        api: Transport,
        fetched: FetchedFiles,
        on_progress: TransferCallback,
        task: TaskDetail,
        attempt: int | None = None,
    ) -> None:
        self._api = api
        self._fetched = fetched
        self._on_progress = on_progress
        self._attempt = attempt
        self._is_sweep = is_array(task.id)
        self._patterns = fetched.destination.patterns
        self._wants_only_results = all(_is_covered_by(pattern, task.fetch) for pattern in self._patterns)

    def fetch_results(self, results: Iterable[Result]) -> None:
        """Write these tasks' files, and record in `fetched` why any are unavailable."""
        remaining = iter(results)
        while group := list(islice(remaining, DIRECTORY_LOOKUPS_MAX)):
            ids_on_workers = [result.id for result in group if self._needs_directory(result)]
            # Locate them in one batch, so that an offline worker times out only once.
            locations = {}
            if len(ids_on_workers) > 1 and self._attempt is None:
                locations = locate(self._api, ids_on_workers)
            for result in group:
                if result.id in ids_on_workers:
                    self._fetch_from_worker(result, locations.get(result.id))
                elif result.is_success and result.files is None:
                    self._record_no_match(result)
                # A retry that has not started may have inherited a snapshot.
                elif not self._fetch_from_snapshot(result):
                    self._fetched.fetch_result(replace(result, snapshot=None))

    def _needs_directory(self, result: Result) -> bool:
        """Whether to request a task's directory from its worker, instead of using only the file store."""
        if result.is_success and result.leftover is None and self._attempt is None:
            # No directory is retained. For a single task without files, ask anyway: the error says where its files are.
            return result.files is None and not self._is_sweep
        return result.attempts > 0

    def _record_no_match(self, result: Result) -> None:
        self._fetched.register_for_conflicts(replace(result, files=None))
        self._fetched.record_no_match()

    def _fetch_from_worker(self, result: Result, location: DirectoryView | None) -> None:
        """Have the worker pack the matching files of a task, and write them. If that fails, use the file store."""
        if location is not None and location.state == "unreachable":
            self._fall_back_to_store(
                result, f"the task's directory is on {location.worker_name}, which is not responding"
            )
            return
        patterns = [_fill_pattern(pattern, result) for pattern in self._patterns]
        for tries_left in reversed(range(TRIES_MAX)):
            try:
                request = endpoints.pack_directory(result.id, patterns, self._attempt)
                packed = _decode_packed(self._api.request(request))
            except ApiError as error:
                is_stored = result.files is not None or result.snapshot is not None
                if error.code not in _NO_DIRECTORY_CODES or (error.code == Forbidden.code and not is_stored):
                    raise
                self._fall_back_to_store(result, error.message)
                return
            try:
                self._write(result, packed)
                return
            except (ApiError, ConnectionLost) as error:
                if not tries_left:
                    self._fall_back_to_store(
                        result, f"the files did not arrive after {TRIES_MAX} tries: {error.message}"
                    )

    def _fall_back_to_store(self, result: Result, reason: str) -> None:
        """Fetch a task's result files and snapshot from the file store, because its directory cannot be read.

        If requested files may still be missing, `reason` is reported to the user.
        """
        has_result_files = result.files is not None and self._attempt is None
        has_no_leftovers = result.leftover is not None and not result.leftover.count
        are_results_enough = has_result_files and (self._wants_only_results or has_no_leftovers)
        if not are_results_enough and not self._fetch_from_snapshot(result):
            self._fetched.unavailable[reason] += 1
        if has_result_files:
            self._fetched.fetch_result(result)
        else:
            self._fetched.register_for_conflicts(replace(result, files=None))

    def _fetch_from_snapshot(self, result: Result) -> bool:
        """Write the matching files from a task's snapshot, and return whether there were any."""
        if result.snapshot is None or self._attempt is not None:
            return False
        return self._fetched.fetch_from_snapshot(result, [_fill_pattern(pattern, result) for pattern in self._patterns])

    def _write(self, result: Result, packed: PackedFiles) -> None:
        """Download and write the archive that a worker packed, and record what is missing from it."""
        if self._attempt not in (None, result.attempts):  # The files of an earlier attempt may be incomplete.
            result = replace(result, state="failed")
        if packed.data is None and packed.stream is None:
            self._record_no_match(result)
        else:
            with self._open(packed, directory_for(self._fetched.destination.to, result)) as file:
                if sum(header.is_file for header in read_headers(file)) < packed.count:
                    self._fetched.unavailable[
                        "some files were removed on the worker before they could be downloaded"
                    ] += 1
                self._fetched.write(result, file)
            if packed.unmatched:
                self._fetched.warnings[f"no file matches {shlex.join(packed.unmatched)}"] += 1
        self._fetched.warnings.update(packed.warnings)

    @contextmanager
    def _open(self, packed: PackedFiles, directory: str) -> Iterator[BinaryIO]:
        """Open a packed archive. A small one is inline in the response; a large one is downloaded to `directory`."""
        if packed.stream is None:
            yield io.BytesIO(decompress(packed.data or b""))
            return
        os.makedirs(directory, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            request = endpoints.packed_stream(packed.stream)
            with self._api.open(request) as stream, TransferProgress(packed.bytes, self._on_progress) as progress:
                while block := stream.read():
                    file.write(block)
                    progress.update(packed.stream, file.tell())
            file.seek(0)
            yield file


def _fill_pattern(pattern: str, result: Result) -> str:
    """Fill a pattern's placeholders with an array task's values, as the leader does for `fetch` patterns."""
    if result.index is None:
        return pattern
    if result.parameters.keys() <= {"item"} and "{item" not in pattern:
        return fill_item(pattern, result.index, escape_glob(result.parameters.get("item", str(result.index))))
    return Placeholders(valid_names(result.parameters)).fill(pattern, result.parameters, result.index, escape_glob)


def _is_covered_by(pattern: str, fetch: Sequence[str]) -> bool:
    """Whether the patterns of a task's `fetch` are certain to match every file that `pattern` matches."""
    return pattern in fetch or (is_literal(pattern) and matches(pattern, fetch))
