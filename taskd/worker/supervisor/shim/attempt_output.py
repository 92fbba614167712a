"""An attempt's user-visible output: streams, metrics and warnings."""

import threading
from collections.abc import Callable, Sequence

import msgspec

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES, error_info, escape_surrogates
from taskd.curves.newest import POINTS_KEPT_FOR_RESUME, OutputTails
from taskd.curves.queries import SnapshotOutput, SnapshotStream
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.descriptors import AttemptDescriptors
from taskd.worker.supervisor.shim.output import OutputCopier, OutputLost
from taskd.worker.supervisor.shim.terminator import AttemptTerminator

WARNINGS_MAX = 10
WARNING_CHARS_MAX = 1000
STANDARD_STREAMS = (0, 1)  # The positions of stdout and stderr among the descriptors of StartProcess.
CALL_OUTPUT_BYTES_MAX = 1 << 20  # Per stream, for a process that is not a command. The worker reads only the tail.


class AttemptOutput:
    """Copies the pipes of an attempt to the worker's files, and extracts metrics from a command's output."""

    def __init__(self, config: AttemptConfig, descriptors: AttemptDescriptors, terminator: AttemptTerminator) -> None:
        self._config = config
        self._descriptors = descriptors
        self._terminator = terminator
        self.streams: list[OutputCopier] = []
        self._tails = OutputTails(POINTS_KEPT_FOR_RESUME) if self._config.start.chain else OutputTails()
        self._lock = threading.RLock()  # guards `streams` and `_tails`, which the snapshot thread reads
        self._piped_positions = STANDARD_STREAMS if self._config.start.is_command else self._config.start.piped

    @property
    def metrics(self) -> dict[str, float]:
        return self._tails.metrics

    def open_pipes(self, wait_for_space: Callable[[], bool]) -> None:
        """Create the output pipes. Raises OSError. For `wait_for_space`, see OutputCopier."""
        for position in self._piped_positions:
            self.streams.append(self._open_pipe(position, wait_for_space))

    def files_for_command(self) -> list[int]:
        """Return the descriptors that the command inherits after stdin: stdout, stderr, and any others.

        They are those that the worker passed, except that each stream that we capture is replaced by its pipe.
        """
        pipes = {
            position: output.write_end for position, output in zip(self._piped_positions, self.streams, strict=True)
        }
        return [pipes.get(position, file) for position, file in enumerate(self._descriptors.passed)]

    def copy(self, readable: Sequence[OutputCopier]) -> None:
        """Copy the available data from these pipes to the worker's files. A write error fails the attempt."""
        for output in readable:
            # The other pipes carry a handler's replies. A call's output must reach the worker before its reply does.
            if output in self.streams[len(STANDARD_STREAMS) :]:
                for standard_stream in self.streams[: len(STANDARD_STREAMS)]:
                    self._write_or_fail(standard_stream.drain)
            self._write_or_fail(output.copy_batch if self._config.start.is_command else output.copy)

    def drain_all(self) -> None:
        for output in self.streams:
            self._write_or_fail(output.drain)

    def write_notice(self, text: str) -> None:
        """Append a taskd message to the command's stderr."""
        self._write_or_fail(lambda: self.streams[1].write(f"taskd: {text}\n".encode()))

    def read_metrics(self, *, is_final: bool) -> bool:
        """Update `metrics` from the new output, and return whether they have changed."""
        with self._lock:
            return self._tails.read(is_at_eof=is_final)

    def encode_for_snapshot(self) -> bytes:
        """Encode the metrics and the tails of stdout and stderr, which are stored with each snapshot.

        Also called from the snapshot thread.
        """
        with self._lock:
            streams = []
            for tail, output in zip(self._tails.streams, self.streams, strict=True):
                tail.read(is_at_eof=False)
                streams.append(SnapshotStream(tail.series(), *output.tail()))
            return msgspec.msgpack.encode(SnapshotOutput(self._config.start.name, *streams))

    def close(self) -> None:
        for output in self.streams:
            output.close()

    def _open_pipe(self, position: int, wait_for_space: Callable[[], bool]) -> OutputCopier:
        """Create the pipe whose content is copied to the worker's descriptor at `position`.

        A command's output is also scanned for metrics. With `resume`, its tail is buffered for snapshots.
        """
        if self._config.start.is_command:
            retained_bytes = self._config.environment.settings.output_bytes_max
            tail = self._tails.streams[position]
            snapshot_tail_bytes = OUTPUT_TAIL_BYTES if self._config.start.chain else 0
            return OutputCopier(
                self._descriptors.passed[position], retained_bytes, wait_for_space, tail.add, snapshot_tail_bytes
            )
        bytes_max = CALL_OUTPUT_BYTES_MAX if position in STANDARD_STREAMS else None  # None: a reply pipe
        return OutputCopier(self._descriptors.passed[position], bytes_max, wait_for_space)

    def _write_or_fail(self, write: Callable[[], object]) -> None:
        """Call `write` under the output lock, and fail the attempt if its output cannot be stored."""
        try:
            with self._lock:
                write()
        except OutputLost as error:
            self._terminator.fail(error_info("OutputLost", str(error)))


class AttemptWarnings:
    """The warnings in an attempt's report, limited in number and length."""

    def __init__(self) -> None:
        self.texts: list[str] = []

    def add(self, text: str) -> None:
        # When full, replace the last warning with the latest, because the final warnings are summaries.
        self.texts[WARNINGS_MAX - 1 :] = []
        self.texts.append(escape_surrogates(text[:WARNING_CHARS_MAX]))
