"""Task output: live and later reads, size limits and retention."""

import asyncio
import errno
import os
import resource
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES, REPORTS_KEPT, ArrayTask, Outcome
from taskd.files.eviction import Rank
from taskd.protocol.messages import AttemptKey
from taskd.util.ipc.frames import close_all
from taskd.worker.runner.output.capture import Capture
from taskd.worker.runner.output.memory_capture import WrittenOutput
from taskd.worker.runner.output.output import Output
from taskd.worker.runner.output.retention import POINTS_SUFFIX, OutputOwnership, OutputRetention, Stream
from taskd.worker.supervisor.messages import Configure
from taskd.worker.supervisor.shim.output import OutputCopier, OutputLost
from tests.support.runner_harness import WAIT_S, CommandHarness, new_key

package_loop = pytest.mark.asyncio(loop_scope="package")


@pytest.fixture
async def output(tmp_path: Path) -> Output:
    output = Output(tmp_path)
    await output.open([])
    return output


def _append(capture: Capture, text: bytes, stream: Stream = "stdout") -> None:
    """Append output, as the task would."""
    with open(capture.paths[stream], "ab") as file:
        file.write(text)


def _begin_capture(output: Output, key: AttemptKey) -> Capture:
    capture, files = output.start_capture(key)
    close_all(files)
    return capture


def _end_capture(output: Output, capture: Capture) -> WrittenOutput:
    written = capture.finish()
    output.release(capture)
    return written


async def _read_chunks(chunks: AsyncIterator[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
    async with asyncio.timeout(WAIT_S):
        return [chunk async for chunk in chunks]


async def _read_all(chunks: AsyncIterator[tuple[int, bytes]]) -> bytes:
    return b"".join(data for _, data in await _read_chunks(chunks))


@package_loop
async def test_output_is_readable_while_task_runs_and_included_in_final_report(stage: CommandHarness) -> None:
    key = stage.start(shell="mkfifo words; echo $$; while read word; do echo got $word; done < words; echo bad >&2")
    follower = stage.follow(key)
    pid = await follower.line()
    start = len(pid) + 1
    with open(f"/proc/{pid}/cwd/words", "w", buffering=1) as fifo:  # noqa: ASYNC230 - the task is reading, so open() returns
        for word in ("one", "two"):
            fifo.write(f"{word}\n")
            assert await follower.line() == f"got {word}"
        assert await _read_all(stage.output.stream(key.task_id, 1, "stdout", start)) == b"got one\ngot two\n"
        assert key not in stage.finished
    assert await follower.rest() == b""
    finished = await stage.wait_finished(key)
    assert (finished.stdout, finished.report.stderr_tail) == (f"{pid}\ngot one\ngot two\n", b"bad\n")


@package_loop
async def test_long_output_can_be_read_afterwards(stage: CommandHarness) -> None:
    key = stage.start(shell="seq 1 30000")
    finished = await stage.wait_finished(key)
    full_output = "".join(f"{number}\n" for number in range(1, 30001)).encode()
    assert finished.report.stdout_bytes == len(full_output) > OUTPUT_TAIL_BYTES
    assert await _read_all(stage.output.stream(key.task_id, 1, "stdout", 100)) == full_output[100:]


@package_loop
async def test_short_output_stays_on_disk_if_many_retries_could_drop_its_attempt_report(stage: CommandHarness) -> None:
    with_many_retries, without_retries = stage.start("echo", "one", retries=REPORTS_KEPT), stage.start("echo", "two")
    for key in (with_many_retries, without_retries):
        await stage.wait_finished(key)
    assert await _read_all(stage.output.stream(with_many_retries.task_id, 1, "stdout")) == b"one\n"
    assert await _read_all(stage.output.stream(without_retries.task_id, 1, "stdout")) == b""


@package_loop
async def test_following_live_output_yields_all_of_it(stage: CommandHarness) -> None:
    for _ in range(10):
        key = stage.start(shell="seq 1 30000")
        follower = stage.follow(key)
        full_output, finished = await asyncio.gather(follower.rest(), stage.wait_finished(key))
        assert full_output == "".join(f"{number}\n" for number in range(1, 30001)).encode()
        assert finished.report.stdout_bytes == len(full_output)


@package_loop
async def test_following_empty_output_ends_when_attempt_finishes(stage: CommandHarness) -> None:
    key = stage.start("sleep", "1000")
    await stage.wait_started(key)
    follower = stage.follow(key, "stderr")
    rest = asyncio.ensure_future(follower.rest())
    stage.runner.kill(key)
    assert await rest == b""


@package_loop
async def test_attempt_without_output_reads_as_empty(stage: CommandHarness) -> None:
    key = stage.start("true")
    await stage.wait_finished(key)
    assert await _read_all(stage.output.stream(key.task_id, 1, "stdout", 0, follow=True)) == b""


async def test_negative_read_offset_counts_from_end_and_is_returned_as_absolute(output: Output) -> None:
    key = new_key()
    _append(_begin_capture(output, key), b"0123456789")
    assert await _read_chunks(output.stream(key.task_id, 1, "stdout", -4)) == [(6, b""), (6, b"6789")]
    assert await _read_chunks(output.stream(key.task_id, 1, "stdout", -40)) == [(0, b""), (0, b"0123456789")]


async def test_output_is_kept_when_file_system_falsely_reports_sparse_file_hole(
    output: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_no_data(*_: int) -> int:
        raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))

    key = new_key()
    capture = _begin_capture(output, key)
    _append(capture, b"not yet on the disk")
    monkeypatch.setattr(os, "lseek", find_no_data)
    assert await _read_all(output.stream(key.task_id, 1, "stdout")) == b"not yet on the disk"
    assert _end_capture(output, capture).stdout_tail == b"not yet on the disk"


async def test_nul_bytes_written_by_task_are_kept(output: Output) -> None:
    key = new_key()
    capture = _begin_capture(output, key)
    _append(capture, bytes(3 * OUTPUT_TAIL_BYTES))
    assert await _read_all(output.stream(key.task_id, 1, "stdout")) == bytes(3 * OUTPUT_TAIL_BYTES)
    assert _end_capture(output, capture).stdout_tail == bytes(OUTPUT_TAIL_BYTES)


async def test_output_over_size_limit_keeps_tail_at_its_original_byte_offsets(tmp_path: Path) -> None:
    limit, size = 256 << 10, 4 << 20
    async with CommandHarness(tmp_path, configure=Configure(output_bytes_max=limit)) as stage:
        key = stage.start(shell=f"yes | head -c {size}; echo the end")
        finished = await stage.wait_finished(key)
        assert (finished.outcome, finished.report.error, finished.report.stdout_bytes) == (Outcome.OK, None, size + 8)
        first, *chunks = await _read_chunks(stage.output.stream(key.task_id, 1, "stdout"))
        kept = b"".join(data for _, data in chunks)
        assert (first, chunks[0][0] + len(kept)) == ((0, b""), size + 8)
        assert limit // 2 <= len(kept) <= limit
        assert kept.replace(b"y\n", b"") == b"the end\n"
        [path] = (tmp_path / "output").iterdir()
        assert path.stat().st_blocks * 512 <= limit + 4096


def test_output_write_retries_on_full_disk_then_raises_once_and_discards_the_rest() -> None:
    should_retry = [True, True, False]
    with (
        open("/dev/full", "wb") as full,
        closing(OutputCopier(full.fileno(), 1 << 20, lambda: should_retry.pop(0))) as copier,
    ):
        os.write(copier.write_end, b"first")
        with pytest.raises(OutputLost, match="No space left"):
            copier.copy()
        os.write(copier.write_end, b"second")
        assert (copier.copy(), copier.copy(), should_retry) == (len("second"), 0, [])


async def test_output_write_failure_fails_command_with_reason(directory: Path) -> None:
    async with CommandHarness(directory) as stage:
        resource.prlimit(stage.supervisor.pid, resource.RLIMIT_FSIZE, (1000, 1000))
        for script in ("seq 1000; exec sleep 1000", "seq 1000"):
            finished = await stage.run(shell=script)
            assert finished.outcome in (Outcome.SIGNAL, Outcome.EXCEPTION)
            assert (
                finished.error.message == "the worker cannot store more than 1000 bytes of its output: File too large"
            )


@pytest.mark.parametrize(("parameters", "outcome"), [({}, Outcome.OK), ({"seed": "1"}, Outcome.LOST)])
async def test_deleted_stdout_file_warns_and_marks_attempt_lost_if_result_is_read_from_it(
    directory: Path, parameters: dict[str, str], outcome: Outcome
) -> None:
    async with CommandHarness(directory) as stage:
        script = f"echo '{{\"loss\": 1}}'; rm {directory}/running/*.stdout"
        finished = await stage.run("sh", "-c", script, array_task=ArrayTask(b"array", 1, parameters=parameters))
    assert finished.outcome is outcome
    assert finished.report.warnings == (
        "the worker could not read the stdout of this attempt: No such file or directory",
    )


async def test_output_is_recovered_after_daemon_crash(tmp_path: Path) -> None:
    crashed = Output(tmp_path)
    await crashed.open([])
    keys = [new_key(number) for number in (1, 2, 3)]
    for key in keys:
        capture = _begin_capture(crashed, key)
        if key.number != 3:
            _append(capture, b"words of %d" % key.number, "stderr")
    output = Output(tmp_path)
    await output.open([])
    assert [await _read_all(output.stream(key.task_id, key.number, "stderr")) for key in keys] == [
        b"words of 1",
        b"words of 2",
        b"",
    ]
    assert os.listdir(tmp_path / "running") == []


async def test_output_of_unjournaled_attempts_survives_daemon_crash(tmp_path: Path) -> None:
    """The daemon dies after the first attempt finishes, while the second is running."""
    crashed = Output(tmp_path)
    await crashed.open([])
    finished_key, running = new_key(), new_key()
    captures = [_begin_capture(crashed, key) for key in (finished_key, running)]
    for capture, text in zip(captures, (b"first", b"second"), strict=True):
        _append(capture, text)
    captures[0].finish()
    output = Output(tmp_path)
    await output.open([finished_key, running])
    _append(output.resume_capture(running), b" and more")
    written = [_end_capture(output, output.resume_capture(key)) for key in (finished_key, running)]
    assert [(it.stdout_bytes, it.stdout_tail) for it in written] == [(5, b"first"), (15, b"second and more")]


async def test_output_tail_is_still_reported_when_full_disk_prevents_storing_output(
    output: Output, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    capture = _begin_capture(output, new_key())
    _append(capture, b"x" * OUTPUT_TAIL_BYTES + b"words")
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", full)
        assert _end_capture(output, capture).stdout_tail.endswith(b"xwords")
    next_capture = _begin_capture(output, new_key())
    _append(next_capture, b"next")
    assert _end_capture(output, next_capture).stdout_tail == b"next"


# -- Retained output ---------------------------------------------------------------------------------------------------


async def test_live_reader_receives_short_output_even_after_its_file_is_deleted(output: Output) -> None:
    first, second = new_key(), new_key()
    capture = _begin_capture(output, first)
    reading = asyncio.ensure_future(_read_all(output.stream(first.task_id, 1, "stdout", 2, follow=True)))
    await asyncio.sleep(0)  # The follower now has the file open and is waiting.
    _append(capture, b"first")
    _end_capture(output, capture)
    next_capture = _begin_capture(output, second)
    _append(next_capture, b"second, and longer")
    assert await reading == b"rst"
    _end_capture(output, next_capture)


def test_stored_output_keeps_owner_across_restart_and_is_removed_with_metrics_cache(tmp_path: Path) -> None:
    first = OutputRetention(tmp_path / "output")
    task_id = new_key().task_id
    (tmp_path / "new").write_bytes(b"x" * 40_960)
    first.add(str(tmp_path / "new"), task_id, 1, "stdout", OutputOwnership("ann", 7.0))
    assert (first.is_over_limit(40_000), first.is_over_limit(50_000)) == (True, False)
    first.save_index()
    Path(first.path(task_id, 1, "stdout") + POINTS_SUFFIX).touch()
    second = OutputRetention(tmp_path / "output")
    second.open()
    assert second.is_over_limit(40_000)
    points, output = sorted(second.scan_items(), key=lambda item: item.rank)
    assert (points.rank, output.rank, output.owner, output.ran_s) == (Rank.CACHE, Rank.RESULT, "ann", 7.0)
    second.remove([output.name])
    assert second.scan_items() == []
    assert not second.is_over_limit(0)
