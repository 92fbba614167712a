"""Handlers in real processes: a call's environment and its reported outcome."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
import uvloop

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import (
    ERROR_TEXT_CHARS_MAX,
    OUTPUT_TAIL_BYTES,
    RESULT_BYTES_MAX,
    ArrayTask,
    Outcome,
    TaskSpec,
)
from taskd.protocol.messages import AttemptProgress
from taskd.util.system import linux
from taskd.worker.runner.handlers.messages import ProgressReported
from tests.support.handler_stage import MODULES, HandlerStage, result_of
from tests.support.stage import descendants, new_key, until

pytestmark = pytest.mark.asyncio(loop_scope="module")
# Concurrent calls have no separate output, crash together, and must not block the event loop.
only_one_at_a_time = pytest.mark.parametrize("stage", ["one at a time"], indirect=True)


@pytest_asyncio.fixture(loop_scope="module")
async def plain_stage(shared_handlers: HandlerStage) -> HandlerStage:
    return await shared_handlers.as_new()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def concurrent_stage(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HandlerStage]:
    async with HandlerStage(tmp_path_factory.mktemp("concurrent"), modules=("staged_concurrently",)) as made:
        yield made


@pytest.fixture(params=["one at a time", "concurrency"])
def stage(request: pytest.FixtureRequest, plain_stage: HandlerStage, concurrent_stage: HandlerStage) -> HandlerStage:
    """Run each test with serial and with concurrent handlers, whose separate code paths must behave alike."""
    return concurrent_stage if request.param == "concurrency" else plain_stage


async def test_the_variables_of_a_failed_call_are_freed(stage: HandlerStage) -> None:
    assert [(await stage.run("fail_with_buffer")).error.message for _ in range(3)] == ["1"] * 3


async def test_a_process_stays_in_its_release_when_a_link_is_switched(tmp_path: Path) -> None:
    for release in ("1", "2"):
        (tmp_path / release).mkdir()
        (tmp_path / release / "late.py").write_text(f"RELEASE = {release}")
    jobs = "from taskd import task\n@task\ndef release():\n    import late\n    return late.RELEASE"
    (tmp_path / "1/jobs.py").write_text(jobs)
    (current := tmp_path / "current").symlink_to("1")
    async with HandlerStage(tmp_path, modules=()) as stage:
        await stage.pool.reload(["jobs"], [str(current)])
        current.unlink()
        current.symlink_to("2")
        assert await stage.result("jobs.release") == 1


async def test_functions_and_classes_sync_and_async(stage: HandlerStage) -> None:
    assert await stage.result("noop") is None
    assert await stage.result("add", left=2) == 3
    assert await stage.result("add_async", left=2, right=5) == 7
    assert await stage.result("others", first=1, second=2) == {"first": 1, "second": 2}
    assert await stage.result("keyword_only", items=[1, 2.5]) == [2.0, 5.0]
    assert await stage.result("wrapped", number=4) == 8
    assert await stage.result("even", number={"number": 4}) == 4
    assert await stage.result("shout_async", any=[1]) == {"any": [1]}


async def test_a_class_has_one_instance_in_its_process(stage: HandlerStage) -> None:
    (text, first), *others = [await stage.result("shout", text="hey") for _ in range(3)]
    assert text == "HEY"
    assert others == [["HEY", first + 1], ["HEY", first + 2]]


async def test_a_task_without_params_has_none(stage: HandlerStage) -> None:
    key = new_key()
    stage.pool.start([LaunchRequest(key, TaskSpec(type="noop"))])
    assert result_of(await stage.end_of(key)) is None


async def test_start_and_end_times_are_reported(stage: HandlerStage) -> None:
    told = (await stage.run("noop")).told
    assert 0 < told.started_utc <= told.ended_utc


@pytest.mark.parametrize(
    ("type", "params", "message"),
    [
        ("add", {"left": "two"}, "params.left: expected `int`, got `str`"),
        ("add", {}, "params.left: is missing"),
        ("add", {"left": 1, "rigth": 2}, "params.rigth: unknown parameter; this task takes: left, right"),
        ("noop", {"left": 1}, "params.left: unknown parameter; this task takes none"),
        ("even", {"number": {"number": 3}}, "params.number: it is odd"),
        ("shout", {"text": 1}, "params.text: expected `str`, got `int`"),
    ],
)
async def test_params_are_checked(stage: HandlerStage, type: str, params: dict[str, Any], message: str) -> None:
    end = await stage.run(type, **params)
    assert (end.outcome, end.error.type, end.error.message) == (Outcome.EXCEPTION, "InvalidParams", message)


@pytest.mark.parametrize("params", [b"[1]", b"{", b"\xff", b'{"text": "\xff"}', b'{"text": ' + b"[" * 100_000])
async def test_params_that_are_no_object_cost_an_attempt(stage: HandlerStage, params: bytes) -> None:
    pids = stage.pids
    for type in ("add", "others", "shout", "shout_async"):
        key = new_key()
        stage.pool.start([LaunchRequest(key, TaskSpec(type=type, params=params))])
        takes_anything = (type, params) == ("shout_async", b"[1]")
        assert (await stage.end_of(key)).outcome is (Outcome.OK if takes_anything else Outcome.EXCEPTION)
    assert stage.pids == pids


async def test_params_whose_class_raises_anything_cost_an_attempt(stage: HandlerStage) -> None:
    end = await stage.run("choosy", choice={"number": 1})
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, "KeyError")


async def test_an_unknown_type_is_not_started(stage: HandlerStage) -> None:
    end = await stage.run("no_such_handler")
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, "NoHandler")


@pytest.mark.parametrize(
    ("kind", "result"),
    [
        ("dataclass", b'{"number":2}'),
        ("datetime", b'"2026-01-02T00:00:00Z"'),
        ("decimal", b'"1.5"'),
        ("set", b"[1]"),
        ("bytes", b'"YWI="'),
        ("large", b'"' + b"x" * 1_000_000 + b'"'),
    ],
)
async def test_results_are_json(stage: HandlerStage, kind: str, result: bytes) -> None:
    end = await stage.run("values", kind=kind)
    assert (end.outcome, end.report.result) == (Outcome.OK, result)


@pytest.mark.parametrize(
    ("kind", "type", "message"),
    [
        ("object", "TypeError", "the handler returned object, which cannot be sent: object has no JSON form"),
        ("generator", "TypeError", "the handler returned generator"),
        ("infinity", "ValueError", "result.loss is inf, and JSON has no such number"),
        ("circle", "RecursionError", "the handler returned list"),
        ("huge", "ResultTooLarge", "2097154 bytes of JSON; 1048576 are allowed"),
    ],
)
async def test_other_results_cost_an_attempt(stage: HandlerStage, kind: str, type: str, message: str) -> None:
    pids = stage.pids
    end = await stage.run("values", kind=kind)
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, type)
    assert message in end.error.message
    assert await stage.result("add", left=1) == 2
    assert stage.pids == pids


async def test_a_result_may_just_reach_the_limit(stage: HandlerStage) -> None:
    assert len(await stage.result("large", size=RESULT_BYTES_MAX - 2)) == RESULT_BYTES_MAX - 2
    assert (await stage.run("large", size=RESULT_BYTES_MAX - 1)).error.type == "ResultTooLarge"


async def test_an_exception_is_reported_with_the_frames_of_the_handler(stage: HandlerStage) -> None:
    end = await stage.run("boom", message="no luck")
    assert (end.outcome, end.error.type, end.error.message) == (Outcome.EXCEPTION, "ValueError", "no luck")
    frames = [line for line in end.error.traceback.splitlines() if line.startswith("  File ")]
    frames = [frame for frame in frames if "staged_concurrently.py" not in frame]
    assert len(frames) == 3, end.error.traceback
    assert all("staged.py" in frame for frame in frames)
    assert "During handling of the above exception" in end.error.traceback
    assert end.error.traceback.endswith("ValueError: no luck\n")


@pytest.mark.parametrize("type", ["leave", "leave_async"])
@pytest.mark.parametrize(
    ("how", "name"),
    [
        ("keyboard_interrupt", "KeyboardInterrupt"),
        ("unspeakable", "Unspeakable"),
        ("recursion", "RecursionError"),
        ("long", "ValueError"),
        ("half_a_character", "OSError"),
    ],
)
async def test_any_exception_costs_one_attempt(stage: HandlerStage, type: str, how: str, name: str) -> None:
    pids = stage.pids
    end = await stage.run(type, how=how)
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, name)
    assert len(end.error.message) <= ERROR_TEXT_CHARS_MAX
    assert len(end.error.traceback) <= ERROR_TEXT_CHARS_MAX
    assert "taskd/worker/runner" not in end.error.traceback
    assert await stage.result("add_async", left=1, right=1) == 2
    assert stage.pids == pids


# -- Call environment --------------------------------------------------------------------------------------------------


async def test_a_process_has_its_own_group_and_inherits_only_the_variables_of_the_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_PASSWORD", "secret")
    of_the_daemon = linux.memfd_create("of_the_daemon")
    os.set_inheritable(of_the_daemon, True)
    try:
        async with HandlerStage(tmp_path) as stage:
            (child,) = stage.children
            found = await stage.result("process")
    finally:
        os.close(of_the_daemon)
    assert found["pid"] == found["group"] == child.pid
    assert found["session"] != os.getsid(0)
    assert found["main_thread"]
    assert found["stdin"] == ""
    assert Path(found["cwd"]) == MODULES
    assert found["env"]["DATABASE_PASSWORD"] == "secret"
    assert found["env"]["TASKD_SOCKET"] == stage.place.socket
    assert found["env"]["TASKD_WORKER"] == stage.place.worker
    assert not [name for name in found["open"].values() if "of_the_daemon" in name]
    assert found["inheritable"] == [0, 1, 2]


async def test_inputs_do_not_use_up_the_open_files_of_a_shared_process(tmp_path: Path) -> None:
    begins = []
    for number in range(600):
        (inputs := tmp_path / f"inputs-{number}").touch()
        begins.append(LaunchRequest(new_key(), TaskSpec("gather", env={"TASKD_INPUTS": str(inputs)})))
    async with HandlerStage(tmp_path, modules=("crowd",)) as stage:
        assert {(await stage.end_of(key)).outcome for key in stage.start_all(*begins)} == {Outcome.OK}


async def test_a_call_knows_its_entry_and_the_results_before_it(stage: HandlerStage, tmp_path: Path) -> None:
    inputs = tmp_path / "inputs"
    inputs.write_text('{"id":"a","name":"scan","index":1,"state":"succeeded","result":{"x":2},"attempts":1}\n')
    entry = LaunchRequest(new_key(), TaskSpec("surroundings", array_task=ArrayTask(bytes(16), 17, "17")))
    last = LaunchRequest(new_key(), TaskSpec("surroundings", env={"TASKD_INPUTS": str(inputs)}))
    keys = stage.start_all(entry, last, stage.begin("surroundings"))
    assert [result_of(await stage.end_of(key)) for key in keys] == [
        [17, "17", []], [None, "", [["scan", 1, {"x": 2}]]], [None, "", []],
    ]  # fmt: skip


@pytest.mark.parametrize("type", ["who", "who_async"])
async def test_a_call_knows_its_attempt(stage: HandlerStage, type: str) -> None:
    keys = stage.start_all(*(stage.begin(type) for _ in range(3)))
    for key in keys:
        assert result_of(await stage.end_of(key)) == [key.task_text, 1, key.fence]


async def test_a_call_has_its_own_variables_and_directory(stage: HandlerStage) -> None:
    before = await stage.result("process")
    key, other = new_key(), new_key()
    spec = TaskSpec(type="process", env={"COLOUR": "red", "HOME": "/tmp"}, cwd="/usr")
    stage.pool.start([LaunchRequest(key, spec), LaunchRequest(other, TaskSpec(type="process"))])
    found, after = result_of(await stage.end_of(key)), result_of(await stage.end_of(other))
    assert (found["cwd"], found["env"]["COLOUR"], found["env"]["HOME"]) == ("/usr", "red", "/tmp")
    assert (after["cwd"], after["env"]) == (before["cwd"], before["env"])


async def test_a_missing_directory_is_reported(stage: HandlerStage) -> None:
    key = new_key()
    stage.pool.start([LaunchRequest(key, TaskSpec(type="noop", cwd="/no/such/directory"))])
    end = await stage.end_of(key)
    assert (end.outcome, end.error.type) == (Outcome.SPAWN_FAILED, "DirectoryNotFound")
    assert "/no/such/directory" in end.error.message
    assert await stage.result("add", left=1) == 2


# -- Output ------------------------------------------------------------------------------------------------------------


@only_one_at_a_time
async def test_each_call_has_what_it_printed(stage: HandlerStage) -> None:
    begins = [
        stage.begin("say", out="one\n", err="bad\n"),
        stage.begin("noop"),
        stage.begin("say", out="half a line"),
        stage.begin("say", raw="raw"),
        stage.begin("say", child="from a child"),
    ]
    ends = [await stage.end_of(key) for key in stage.start_all(*begins)]
    reports = [end.report for end in ends]
    assert [(report.stdout_tail, report.stderr_tail) for report in reports] == [
        (b"one\n", b"bad\n"),
        (b"", b""),
        (b"half a line", b""),
        (b"raw", b""),  # Python flushes whole lines, and the rest on return.
        (b"from a child\n", b""),
    ]
    sizes = [(report.stdout_bytes, report.stderr_bytes) for report in reports]
    assert sizes == [
        (4, 4),
        (0, 0),
        (11, 0),
        (3, 0),
        (13, 0),
    ]


@only_one_at_a_time
async def test_of_much_output_the_end_is_kept(stage: HandlerStage) -> None:
    text = "".join(f"{number}\n" for number in range(300_000))
    for _ in range(2):  # The second call writes to an already large file.
        end = await stage.run("say", out=text)
        assert end.report.stdout_bytes == len(text)
        assert end.report.stdout_tail == text[-OUTPUT_TAIL_BYTES:].encode()
    assert (await stage.run("say", out="short")).report.stdout_tail == b"short"


@only_one_at_a_time
async def test_a_failed_call_has_its_output_too(stage: HandlerStage) -> None:
    end = await stage.run("vanish", how="exit", status=4)
    assert (end.outcome, end.report.exit_code, end.report.stdout_tail) == (Outcome.EXIT_NONZERO, 4, b"last words\n")


# -- Modules -----------------------------------------------------------------------------------------------------------


async def test_handlers_are_offered_with_summary_and_schema(stage: HandlerStage) -> None:
    offered = {handler.type: handler for handler in stage.pool.handlers}
    assert offered.keys() >= {"noop", "add", "shout", "add_async"}
    assert offered["shout"].summary == "Say it louder."
    assert b'"required":["left"]' in offered["add"].schema
    assert stage.pool.problems == ()


@pytest.mark.parametrize(
    ("module", "problem"),
    [
        ("failing", "module failing: ModuleNotFoundError: No module named 'no_such_module_anywhere'"),
        ("no.such.module", "module no.such.module: ModuleNotFoundError: No module named 'no'"),
        ("exiting", "module exiting: SystemExit: this is no module"),
        ("leaving", "module leaving crashed its process: it exited with code 5: this is the end"),
    ],
)
async def test_a_module_that_cannot_be_loaded_is_left_out(tmp_path: Path, module: str, problem: str) -> None:
    async with HandlerStage(tmp_path, modules=(module, "staged")) as stage:
        (told,) = stage.pool.problems
        assert problem in str(told)
        assert "half" not in {handler.type for handler in stage.pool.handlers}
        assert await stage.result("add", left=1) == 2


async def test_a_module_that_never_ends_is_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.worker.runner.handlers.pool.LOAD_S_FIRST", 2.0)
    monkeypatch.setattr("taskd.worker.runner.handlers.pool.LOAD_S_MAX", 2.5)
    async with HandlerStage(tmp_path, modules=("endless", "moody")) as stage:
        assert list(map(str, stage.pool.problems)) == ["module endless took more than 2.5 s"]
        assert await stage.result("mood") == "good"


async def test_a_replacement_that_hangs_in_an_import_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.worker.runner.handlers.process_manager.START_TIMEOUT_S_MIN", 2.0)
    async with HandlerStage(tmp_path, processes=1, modules=("hangs_once", "moody")) as stage:
        (tmp_path / "taskd.sock.hang").touch()
        await stage.run("crash")
        assert await stage.result("mood") == "good"
        assert not (tmp_path / "taskd.sock.hang").exists()


async def test_a_module_that_takes_long_delays_its_own_handlers_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.worker.runner.handlers.pool.LOAD_S_FIRST", 3.0)
    stage = HandlerStage(tmp_path, processes=2, modules=("patient", "moody"))
    await stage.supervisor.open()
    await stage.pool.open()
    offers: asyncio.Queue[set[str]] = asyncio.Queue()
    loading = asyncio.create_task(
        stage.pool.load(lambda: offers.put_nowait({handler.type for handler in stage.pool.handlers}))
    )
    early = stage.start("mood")
    assert await offers.get() == {"crash", "mood"}
    assert result_of(await stage.end_of(early)) == "good", "the call must wait for its handler to load"
    (tmp_path / "taskd.sock.go").touch()
    assert await offers.get() == {"crash", "mood", "patience"}
    assert await stage.result("patience") == "rewarded"
    await loading
    await stage.until_whole()
    assert [await stage.result("patience") for _ in range(4)] == ["rewarded"] * 4
    await stage.pool.close()
    await stage.supervisor.close()


async def test_without_handlers_there_are_no_processes(tmp_path: Path) -> None:
    async with HandlerStage(tmp_path, modules=()) as stage:
        assert stage.pool.handlers == ()
        await until(lambda: not descendants(stage.supervisor.pid))
        end = await stage.run("add", left=1)
        assert (end.outcome, end.error.message) == (Outcome.SPAWN_FAILED, "this worker has no handlers")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
async def test_the_pool_works_on_both_event_loops(run: Callable[[Awaitable[None]], None], tmp_path: Path) -> None:
    async def story() -> None:
        async with HandlerStage(tmp_path, processes=2) as stage:
            keys = stage.start_all(*(stage.begin("add", left=number) for number in range(500)))
            assert [result_of(await stage.end_of(key)) for key in keys] == list(range(1, 501))
            key = stage.start("spin")
            await stage.start_of(key)
            stage.pool.terminate(key)
            assert (await stage.end_of(key)).report.signal == signal.SIGTERM
            await stage.until_whole()

    await asyncio.to_thread(run, story())


@only_one_at_a_time
async def test_a_running_call_reports_progress_and_its_last_word_counts(stage: HandlerStage) -> None:
    calls, key = stage.calls, stage.start("report")
    assert await stage.progress_of(key) == "100% step 10 ?"
    assert stage.calls <= calls + 2, "expected one report for the start and one for all progress updates"
    stage.pool.on_progress_reported(stage.children[0], ProgressReported("of an earlier call", AttemptProgress(0.1)))
    assert stage.progress[key] == "100% step 10 ?"


@pytest.mark.parametrize(("how", "code"), [("return", 0), ("raise", 1), ("exit", 3)])
async def test_a_forked_child_ends_as_a_program_does(stage: HandlerStage, how: str, code: int) -> None:
    await stage.result("noop")
    pids = stage.pids
    assert await stage.result("fork", how=how) == code
    assert await stage.result("add", left=1) == 2
    assert stage.pids == pids


@pytest.mark.parametrize("how", ["close", "close descriptor", "wrap", "detach", "reopen"])
async def test_a_call_cannot_spoil_the_output_of_the_next(tmp_path: Path, how: str) -> None:
    async with HandlerStage(tmp_path) as stage:
        pids = stage.pids
        assert (await stage.run("spoil_stdout", how=how)).report.stdout_tail == b"before\n"
        report = (await stage.run("say", out="after")).report
        assert (report.stdout_tail, report.warnings) == (b"after", ())
        assert (stage.pids != pids) == how.startswith("close")


async def test_streams_that_an_application_wraps_at_import_are_captured(tmp_path: Path) -> None:
    async with HandlerStage(tmp_path, modules=("staged", "rewrapping")) as stage:
        for text in ("first", "x" * 9000, "last"):  # The long text makes a buffer overflow.
            report = (await stage.run("say", out=text, err=text)).report
            assert (report.stdout_bytes, report.stderr_bytes, report.warnings) == (len(text), len(text), ())


def logged_output(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    return [record.__dict__["fields"] for record in caplog.records if record.msg == "handler output"]


async def test_what_a_shared_process_prints_is_in_the_log(
    concurrent_stage: HandlerStage, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "taskd")
    report = (await concurrent_stage.run("say", out="one\ntwo", err="three\n")).report
    assert (report.stdout_bytes, report.stderr_bytes, report.warnings) == (0, 0, ())
    wanted = {("stdout", "one"), ("stdout", "two"), ("stderr", "three")}
    await until(lambda: wanted <= {(fields["stream"], fields["text"]) for fields in logged_output(caplog)})
    await concurrent_stage.run("say", out="x" * (16 * OUTPUT_TAIL_BYTES) + "\nlast\n")
    await until(lambda: any(fields["text"] == "last" for fields in logged_output(caplog)))
    assert any(fields.get("bytes_dropped") for fields in logged_output(caplog))


async def test_output_that_goes_elsewhere_is_named_and_never_trimmed(tmp_path: Path) -> None:
    async with HandlerStage(tmp_path) as stage:
        await stage.result("redirect_stdout", path=str(tmp_path / "log"), size=2 << 20)
        await stage.result("spoil_stdout", how="replace")
        (warning,) = (await stage.run("say", out="lost")).report.warnings
    assert warning.startswith("output may be missing")
    assert (tmp_path / "log").read_bytes().count(b"x") == 2 << 20
