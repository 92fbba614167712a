"""Task output: live and later reads, size limits and retention."""

from __future__ import annotations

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
from taskd.worker.runner.output.retention import POINTS_SUFFIX, OutputAuthor, OutputRetention, Stream
from taskd.worker.supervisor.messages import Configure
from taskd.worker.supervisor.shim.output import OutputCopier, OutputLost
from tests.support.stage import WAIT_S, Stage, new_key

shared = pytest.mark.asyncio(loop_scope="package")


@pytest.fixture
async def output(tmp_path: Path) -> Output:
    output = Output(tmp_path)
    await output.open([])
    return output


def _say(capture: Capture, text: bytes, stream: Stream = "stdout") -> None:
    """Append output, as the task would."""
    with open(capture.paths[stream], "ab") as file:
        file.write(text)


def _begin(output: Output, key: AttemptKey) -> Capture:
    capture, files = output.start_capture(key)
    close_all(files)
    return capture


def _end(output: Output, capture: Capture) -> WrittenOutput:
    written = capture.finish()
    output.release(capture)
    return written


async def _chunks(chunks: AsyncIterator[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
    async with asyncio.timeout(WAIT_S):
        return [chunk async for chunk in chunks]


async def _all(chunks: AsyncIterator[tuple[int, bytes]]) -> bytes:
    return b"".join(data for _, data in await _chunks(chunks))


@shared
async def test_output_is_read_while_it_grows_and_afterwards(stage: Stage) -> None:
    key = stage.start(shell="mkfifo words; echo $$; while read word; do echo got $word; done < words; echo bad >&2")
    follower = stage.follow(key)
    pid = await follower.line()
    start = len(pid) + 1
    with open(f"/proc/{pid}/cwd/words", "w", buffering=1) as words:  # noqa: ASYNC230 - the task is reading, so open() returns
        for word in ("one", "two"):
            words.write(f"{word}\n")
            assert await follower.line() == f"got {word}"
        assert await _all(stage.output.stream(key.task_id, 1, "stdout", start)) == b"got one\ngot two\n"
        assert key not in stage.ended
    assert await follower.rest() == b""
    end = await stage.end_of(key)
    assert (end.stdout, end.report.stderr_tail) == (f"{pid}\ngot one\ngot two\n", b"bad\n")


@shared
async def test_long_output_can_be_read_afterwards(stage: Stage) -> None:
    key = stage.start(shell="seq 1 30000")
    end = await stage.end_of(key)
    whole = "".join(f"{number}\n" for number in range(1, 30001)).encode()
    assert end.report.stdout_bytes == len(whole) > OUTPUT_TAIL_BYTES
    assert await _all(stage.output.stream(key.task_id, 1, "stdout", 100)) == whole[100:]


@shared
async def test_short_output_is_kept_if_the_record_may_forget_it(stage: Stage) -> None:
    forgotten, recorded = stage.start("echo", "one", retries=REPORTS_KEPT), stage.start("echo", "two")
    for key in (forgotten, recorded):
        await stage.end_of(key)
    assert await _all(stage.output.stream(forgotten.task_id, 1, "stdout")) == b"one\n"
    assert await _all(stage.output.stream(recorded.task_id, 1, "stdout")) == b""


@shared
async def test_follower_gets_everything_up_to_the_end(stage: Stage) -> None:
    for _ in range(10):
        key = stage.start(shell="seq 1 30000")
        follower = stage.follow(key)
        whole, end = await asyncio.gather(follower.rest(), stage.end_of(key))
        assert whole == "".join(f"{number}\n" for number in range(1, 30001)).encode()
        assert end.report.stdout_bytes == len(whole)


@shared
async def test_follower_of_a_silent_attempt_ends_with_it(stage: Stage) -> None:
    key = stage.start("sleep", "1000")
    await stage.start_of(key)
    follower = stage.follow(key, "stderr")
    rest = asyncio.ensure_future(follower.rest())
    stage.kind.kill(key)
    assert await rest == b""


@shared
async def test_silence_leaves_no_files_and_reads_as_nothing(stage: Stage) -> None:
    key = stage.start("true")
    await stage.end_of(key)
    assert await _all(stage.output.stream(key.task_id, 1, "stdout", 0, follow=True)) == b""


async def test_a_negative_offset_is_returned_as_an_absolute_offset(output: Output) -> None:
    key = new_key()
    _say(_begin(output, key), b"0123456789")
    assert await _chunks(output.stream(key.task_id, 1, "stdout", -4)) == [(6, b""), (6, b"6789")]
    assert await _chunks(output.stream(key.task_id, 1, "stdout", -40)) == [(0, b""), (0, b"0123456789")]


async def test_text_is_kept_although_the_file_system_reports_a_hole(
    output: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_no_data(*_: int) -> int:
        raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))

    key = new_key()
    capture = _begin(output, key)
    _say(capture, b"not yet on the disk")
    monkeypatch.setattr(os, "lseek", find_no_data)
    assert await _all(output.stream(key.task_id, 1, "stdout")) == b"not yet on the disk"
    assert _end(output, capture).stdout_tail == b"not yet on the disk"


async def test_zeros_that_a_task_has_written_are_kept(output: Output) -> None:
    key = new_key()
    capture = _begin(output, key)
    _say(capture, bytes(3 * OUTPUT_TAIL_BYTES))
    assert await _all(output.stream(key.task_id, 1, "stdout")) == bytes(3 * OUTPUT_TAIL_BYTES)
    assert _end(output, capture).stdout_tail == bytes(OUTPUT_TAIL_BYTES)


async def test_long_output_keeps_its_end_and_the_offsets_show_the_gap(tmp_path: Path) -> None:
    limit, size = 256 << 10, 4 << 20
    async with Stage(tmp_path, configure=Configure(output_bytes_max=limit)) as stage:
        key = stage.start(shell=f"yes | head -c {size}; echo the end")
        end = await stage.end_of(key)
        assert (end.outcome, end.report.error, end.report.stdout_bytes) == (Outcome.OK, None, size + 8)
        first, *chunks = await _chunks(stage.output.stream(key.task_id, 1, "stdout"))
        kept = b"".join(data for _, data in chunks)
        assert (first, chunks[0][0] + len(kept)) == ((0, b""), size + 8)
        assert limit // 2 <= len(kept) <= limit
        assert kept.replace(b"y\n", b"") == b"the end\n"
        [path] = (tmp_path / "output").iterdir()
        assert path.stat().st_blocks * 512 <= limit + 4096


def test_output_waits_for_space_on_a_full_disk_and_then_fails_once() -> None:
    answers = [True, True, False]
    with (
        open("/dev/full", "wb") as full,
        closing(OutputCopier(full.fileno(), 1 << 20, lambda: answers.pop(0))) as copier,
    ):
        os.write(copier.write_end, b"first")
        with pytest.raises(OutputLost, match="No space left"):
            copier.copy()
        os.write(copier.write_end, b"second")
        assert (copier.copy(), copier.copy(), answers) == (len("second"), 0, [])


async def test_a_command_whose_output_cannot_be_kept_fails_with_the_reason(directory: Path) -> None:
    async with Stage(directory) as stage:
        resource.prlimit(stage.supervisor.pid, resource.RLIMIT_FSIZE, (1000, 1000))
        for script in ("seq 1000; exec sleep 1000", "seq 1000"):
            end = await stage.run(shell=script)
            assert end.outcome in (Outcome.SIGNAL, Outcome.EXCEPTION)
            assert end.error.message == "the worker cannot store more than 1000 bytes of its output: File too large"


@pytest.mark.parametrize(("parameters", "outcome"), [({}, Outcome.OK), ({"seed": "1"}, Outcome.LOST)])
async def test_output_that_is_gone_gives_a_warning_and_loses_a_printed_result(
    directory: Path, parameters: dict[str, str], outcome: Outcome
) -> None:
    async with Stage(directory) as stage:
        script = f"echo '{{\"loss\": 1}}'; rm {directory}/running/*.stdout"
        end = await stage.run("sh", "-c", script, array_task=ArrayTask(b"array", 1, parameters=parameters))
    assert end.outcome is outcome
    assert end.report.warnings == ("the worker could not read the stdout of this attempt: No such file or directory",)


async def test_output_of_a_killed_daemon_is_taken_in(tmp_path: Path) -> None:
    dead = Output(tmp_path)
    await dead.open([])
    keys = [new_key(number) for number in (1, 2, 3)]
    for key in keys:
        capture = _begin(dead, key)
        if key.number != 3:
            _say(capture, b"words of %d" % key.number, "stderr")
    output = Output(tmp_path)
    await output.open([])
    assert [await _all(output.stream(key.task_id, key.number, "stderr")) for key in keys] == [
        b"words of 1",
        b"words of 2",
        b"",
    ]
    assert os.listdir(tmp_path / "running") == []


async def test_output_is_kept_until_the_outcome_is_journaled(tmp_path: Path) -> None:
    """The daemon dies after the first attempt finishes, while the second is running."""
    dead = Output(tmp_path)
    await dead.open([])
    ended, running = new_key(), new_key()
    captures = [_begin(dead, key) for key in (ended, running)]
    for capture, text in zip(captures, (b"first", b"second"), strict=True):
        _say(capture, text)
    captures[0].finish()
    output = Output(tmp_path)
    await output.open([ended, running])
    _say(output.resume_capture(running), b" and more")
    written = [_end(output, output.resume_capture(key)) for key in (ended, running)]
    assert [(it.stdout_bytes, it.stdout_tail) for it in written] == [(5, b"first"), (15, b"second and more")]


async def test_output_that_cannot_be_kept_leaves_its_tail(
    output: Output, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    capture = _begin(output, new_key())
    _say(capture, b"x" * OUTPUT_TAIL_BYTES + b"words")
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", full)
        assert _end(output, capture).stdout_tail.endswith(b"xwords")
    again = _begin(output, new_key())
    _say(again, b"next")
    assert _end(output, again).stdout_tail == b"next"


# -- Retained output ---------------------------------------------------------------------------------------------------


async def test_follower_gets_a_short_output_whose_file_is_removed(output: Output) -> None:
    first, second = new_key(), new_key()
    capture = _begin(output, first)
    reading = asyncio.ensure_future(_all(output.stream(first.task_id, 1, "stdout", 2, follow=True)))
    await asyncio.sleep(0)  # The follower now has the file open and is waiting.
    _say(capture, b"first")
    _end(output, capture)
    again = _begin(output, second)
    _say(again, b"second, and longer")
    assert await reading == b"rst"
    _end(output, again)


def test_kept_output_has_its_author_after_a_restart_and_goes_with_its_points(tmp_path: Path) -> None:
    first = OutputRetention(tmp_path / "output")
    task_id = new_key().task_id
    (tmp_path / "new").write_bytes(b"x" * 40_960)
    first.add(str(tmp_path / "new"), task_id, 1, "stdout", OutputAuthor("ann", 7.0))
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
