"""Handlers in real processes: a call's environment and its reported outcome."""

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
from tests.support.handler_harness import MODULES, HandlerHarness, result_of
from tests.support.runner_harness import descendants, new_key, until

pytestmark = pytest.mark.asyncio(loop_scope="module")
# Concurrent calls have no separate output, crash together, and must not block the event loop.
serial_only = pytest.mark.parametrize("stage", ["one at a time"], indirect=True)


@pytest_asyncio.fixture(loop_scope="module")
async def serial_harness(shared_handlers: HandlerHarness) -> HandlerHarness:
    return await shared_handlers.reset()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def concurrent_harness(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HandlerHarness]:
    async with HandlerHarness(tmp_path_factory.mktemp("concurrent"), modules=("staged_concurrently",)) as pool_harness:
        yield pool_harness


@pytest.fixture(params=["one at a time", "concurrency"])
def stage(
    request: pytest.FixtureRequest, serial_harness: HandlerHarness, concurrent_harness: HandlerHarness
) -> HandlerHarness:
    """Run each test with serial and with concurrent handlers, whose separate code paths must behave alike."""
    return concurrent_harness if request.param == "concurrency" else serial_harness


async def test_local_variables_of_failed_handler_call_are_freed(stage: HandlerHarness) -> None:
    assert [(await stage.run("fail_with_buffer")).error.message for _ in range(3)] == ["1"] * 3


async def test_handler_process_imports_from_original_release_after_deploy_symlink_changes(tmp_path: Path) -> None:
    for release in ("1", "2"):
        (tmp_path / release).mkdir()
        (tmp_path / release / "late.py").write_text(f"RELEASE = {release}")
    jobs = "from taskd import task\n@task\ndef release():\n    import late\n    return late.RELEASE"
    (tmp_path / "1/jobs.py").write_text(jobs)
    (current := tmp_path / "current").symlink_to("1")
    async with HandlerHarness(tmp_path, modules=()) as stage:
        await stage.pool.reload(["jobs"], [str(current)])
        current.unlink()
        current.symlink_to("2")
        assert await stage.result("jobs.release") == 1


async def test_function_and_class_handlers_run_sync_and_async(stage: HandlerHarness) -> None:
    assert await stage.result("noop") is None
    assert await stage.result("add", left=2) == 3
    assert await stage.result("add_async", left=2, right=5) == 7
    assert await stage.result("others", first=1, second=2) == {"first": 1, "second": 2}
    assert await stage.result("keyword_only", items=[1, 2.5]) == [2.0, 5.0]
    assert await stage.result("wrapped", number=4) == 8
    assert await stage.result("even", number={"number": 4}) == 4
    assert await stage.result("shout_async", any=[1]) == {"any": [1]}


async def test_class_handler_is_instantiated_once_per_process(stage: HandlerHarness) -> None:
    (text, first), *others = [await stage.result("shout", text="hey") for _ in range(3)]
    assert text == "HEY"
    assert others == [["HEY", first + 1], ["HEY", first + 2]]


async def test_task_without_params_runs(stage: HandlerHarness) -> None:
    key = new_key()
    stage.pool.start([LaunchRequest(key, TaskSpec(type="noop"))])
    assert result_of(await stage.wait_finished(key)) is None


async def test_start_and_end_times_are_reported(stage: HandlerHarness) -> None:
    event = (await stage.run("noop")).event
    assert 0 < event.started_utc <= event.ended_utc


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
async def test_invalid_params_fail_call_with_field_specific_error(
    stage: HandlerHarness, type: str, params: dict[str, Any], message: str
) -> None:
    finished = await stage.run(type, **params)
    assert (finished.outcome, finished.error.type, finished.error.message) == (
        Outcome.EXCEPTION,
        "InvalidParams",
        message,
    )


@pytest.mark.parametrize("params", [b"[1]", b"{", b"\xff", b'{"text": "\xff"}', b'{"text": ' + b"[" * 100_000])
async def test_malformed_params_fail_attempt_without_killing_process(stage: HandlerHarness, params: bytes) -> None:
    pids = stage.pids
    for type in ("add", "others", "shout", "shout_async"):
        key = new_key()
        stage.pool.start([LaunchRequest(key, TaskSpec(type=type, params=params))])
        takes_anything = (type, params) == ("shout_async", b"[1]")
        assert (await stage.wait_finished(key)).outcome is (Outcome.OK if takes_anything else Outcome.EXCEPTION)
    assert stage.pids == pids


async def test_exception_in_params_dataclass_constructor_fails_attempt(stage: HandlerHarness) -> None:
    finished = await stage.run("choosy", choice={"number": 1})
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, "KeyError")


async def test_unknown_task_type_fails_with_no_handler_error(stage: HandlerHarness) -> None:
    finished = await stage.run("no_such_handler")
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, "NoHandler")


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
async def test_handler_return_values_are_serialized_as_json(stage: HandlerHarness, kind: str, result: bytes) -> None:
    finished = await stage.run("values", kind=kind)
    assert (finished.outcome, finished.report.result) == (Outcome.OK, result)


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
async def test_unserializable_result_fails_attempt_without_killing_process(
    stage: HandlerHarness, kind: str, type: str, message: str
) -> None:
    pids = stage.pids
    finished = await stage.run("values", kind=kind)
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, type)
    assert message in finished.error.message
    assert await stage.result("add", left=1) == 2
    assert stage.pids == pids


async def test_result_of_exactly_maximum_size_is_accepted(stage: HandlerHarness) -> None:
    assert len(await stage.result("large", size=RESULT_BYTES_MAX - 2)) == RESULT_BYTES_MAX - 2
    assert (await stage.run("large", size=RESULT_BYTES_MAX - 1)).error.type == "ResultTooLarge"


async def test_traceback_contains_only_handler_frames(stage: HandlerHarness) -> None:
    finished = await stage.run("boom", message="no luck")
    assert (finished.outcome, finished.error.type, finished.error.message) == (
        Outcome.EXCEPTION,
        "ValueError",
        "no luck",
    )
    frames = [line for line in finished.error.traceback.splitlines() if line.startswith("  File ")]
    frames = [frame for frame in frames if "staged_concurrently.py" not in frame]
    assert len(frames) == 3, finished.error.traceback
    assert all("staged.py" in frame for frame in frames)
    assert "During handling of the above exception" in finished.error.traceback
    assert finished.error.traceback.endswith("ValueError: no luck\n")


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
async def test_any_exception_fails_attempt_without_killing_process(
    stage: HandlerHarness, type: str, how: str, name: str
) -> None:
    pids = stage.pids
    finished = await stage.run(type, how=how)
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, name)
    assert len(finished.error.message) <= ERROR_TEXT_CHARS_MAX
    assert len(finished.error.traceback) <= ERROR_TEXT_CHARS_MAX
    assert "taskd/worker/runner" not in finished.error.traceback
    assert await stage.result("add_async", left=1, right=1) == 2
    assert stage.pids == pids


# -- Call environment --------------------------------------------------------------------------------------------------


async def test_handler_process_has_separate_process_group_and_inherits_env_but_no_fds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_PASSWORD", "secret")
    daemon_fd = linux.memfd_create("of_the_daemon")
    os.set_inheritable(daemon_fd, True)
    try:
        async with HandlerHarness(tmp_path) as stage:
            (child,) = stage.children
            found = await stage.result("process")
    finally:
        os.close(daemon_fd)
    assert found["pid"] == found["group"] == child.pid
    assert found["session"] != os.getsid(0)
    assert found["main_thread"]
    assert found["stdin"] == ""
    assert Path(found["cwd"]) == MODULES
    assert found["env"]["DATABASE_PASSWORD"] == "secret"
    assert found["env"]["TASKD_SOCKET"] == stage.context.socket
    assert found["env"]["TASKD_WORKER"] == stage.context.worker
    assert not [name for name in found["open"].values() if "of_the_daemon" in name]
    assert found["inheritable"] == [0, 1, 2]


@pytest.mark.parametrize("variable", ["CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"])
@pytest.mark.parametrize(("selection", "inherited"), [("2,3", None), ("GPU-8f1c", None), ("", ""), ("-1", "-1")])
async def test_handler_sees_gpus_under_the_numbers_that_the_worker_assigns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, selection: str, inherited: str | None
) -> None:
    monkeypatch.setenv(variable, selection)
    async with HandlerHarness(tmp_path) as stage:
        environment = (await stage.result("process"))["env"]
    assert (environment.get(variable), environment["CUDA_DEVICE_ORDER"]) == (inherited, "PCI_BUS_ID")


async def test_input_files_of_many_concurrent_calls_do_not_exhaust_file_descriptors(tmp_path: Path) -> None:
    launches = []
    for number in range(600):
        (inputs := tmp_path / f"inputs-{number}").touch()
        launches.append(LaunchRequest(new_key(), TaskSpec("gather", env={"TASKD_INPUTS": str(inputs)})))
    async with HandlerHarness(tmp_path, modules=("crowd",)) as stage:
        assert {(await stage.wait_finished(key)).outcome for key in stage.start_all(*launches)} == {Outcome.OK}


async def test_current_task_context_exposes_array_index_item_and_dependency_results(
    stage: HandlerHarness, tmp_path: Path
) -> None:
    inputs = tmp_path / "inputs"
    inputs.write_text('{"id":"a","name":"scan","index":1,"state":"succeeded","result":{"x":2},"attempts":1}\n')
    array_task = LaunchRequest(new_key(), TaskSpec("surroundings", array_task=ArrayTask(bytes(16), 17, "17")))
    last = LaunchRequest(new_key(), TaskSpec("surroundings", env={"TASKD_INPUTS": str(inputs)}))
    keys = stage.start_all(array_task, last, stage.launch_request("surroundings"))
    assert [result_of(await stage.wait_finished(key)) for key in keys] == [
        [17, "17", []], [None, "", [["scan", 1, {"x": 2}]]], [None, "", []],
    ]  # fmt: skip


async def test_idempotency_key_is_task_id_unless_task_keeps_key_of_retried_task(stage: HandlerHarness) -> None:
    original = stage.launch_request("work_key")
    retry = LaunchRequest(new_key(), TaskSpec("work_key", params=b"{}", key_source=original.key.task_id))
    for key in stage.start_all(original, retry):
        assert result_of(await stage.wait_finished(key)) == original.key.task_text


@pytest.mark.parametrize("type", ["who", "who_async"])
async def test_current_task_context_exposes_task_id_attempt_number_and_fencing_token(
    stage: HandlerHarness, type: str
) -> None:
    keys = stage.start_all(*(stage.launch_request(type) for _ in range(3)))
    for key in keys:
        assert result_of(await stage.wait_finished(key)) == [key.task_text, 1, key.fence]


async def test_env_and_cwd_apply_only_to_their_call(stage: HandlerHarness) -> None:
    before = await stage.result("process")
    key, other = new_key(), new_key()
    spec = TaskSpec(type="process", env={"COLOUR": "red", "HOME": "/tmp"}, cwd="/usr")
    stage.pool.start([LaunchRequest(key, spec), LaunchRequest(other, TaskSpec(type="process"))])
    found, after = result_of(await stage.wait_finished(key)), result_of(await stage.wait_finished(other))
    assert (found["cwd"], found["env"]["COLOUR"], found["env"]["HOME"]) == ("/usr", "red", "/tmp")
    assert (after["cwd"], after["env"]) == (before["cwd"], before["env"])


async def test_missing_cwd_is_reported(stage: HandlerHarness) -> None:
    key = new_key()
    stage.pool.start([LaunchRequest(key, TaskSpec(type="noop", cwd="/no/such/directory"))])
    finished = await stage.wait_finished(key)
    assert (finished.outcome, finished.error.type) == (Outcome.SPAWN_FAILED, "DirectoryNotFound")
    assert "/no/such/directory" in finished.error.message
    assert await stage.result("add", left=1) == 2


# -- Output ------------------------------------------------------------------------------------------------------------


@serial_only
async def test_output_is_captured_per_call(stage: HandlerHarness) -> None:
    launches = [
        stage.launch_request("say", out="one\n", err="bad\n"),
        stage.launch_request("noop"),
        stage.launch_request("say", out="half a line"),
        stage.launch_request("say", raw="raw"),
        stage.launch_request("say", child="from a child"),
    ]
    finished_attempts = [await stage.wait_finished(key) for key in stage.start_all(*launches)]
    reports = [finished.report for finished in finished_attempts]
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


@serial_only
async def test_large_handler_output_is_truncated_to_its_tail(stage: HandlerHarness) -> None:
    text = "".join(f"{number}\n" for number in range(300_000))
    for _ in range(2):  # The second call writes to an already large file.
        finished = await stage.run("say", out=text)
        assert finished.report.stdout_bytes == len(text)
        assert finished.report.stdout_tail == text[-OUTPUT_TAIL_BYTES:].encode()
    assert (await stage.run("say", out="short")).report.stdout_tail == b"short"


@serial_only
async def test_crashed_call_keeps_its_output(stage: HandlerHarness) -> None:
    finished = await stage.run("vanish", how="exit", status=4)
    assert (finished.outcome, finished.report.exit_code, finished.report.stdout_tail) == (
        Outcome.EXIT_NONZERO,
        4,
        b"last words\n",
    )


# -- Modules -----------------------------------------------------------------------------------------------------------


async def test_handlers_are_advertised_with_docstring_summary_and_param_schema(stage: HandlerHarness) -> None:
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
async def test_unloadable_module_is_skipped_and_reported(tmp_path: Path, module: str, problem: str) -> None:
    async with HandlerHarness(tmp_path, modules=(module, "staged")) as stage:
        (reported,) = stage.pool.problems
        assert problem in str(reported)
        assert "half" not in {handler.type for handler in stage.pool.handlers}
        assert await stage.result("add", left=1) == 2


async def test_module_with_hanging_import_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.worker.runner.handlers.pool.LOAD_S_FIRST", 2.0)
    monkeypatch.setattr("taskd.worker.runner.handlers.pool.LOAD_S_MAX", 2.5)
    async with HandlerHarness(tmp_path, modules=("endless", "moody")) as stage:
        assert list(map(str, stage.pool.problems)) == ["module endless took more than 2.5 s"]
        assert await stage.result("mood") == "good"


async def test_restarted_handler_process_that_hangs_on_import_is_restarted_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.worker.runner.handlers.process_manager.START_TIMEOUT_S_MIN", 2.0)
    async with HandlerHarness(tmp_path, processes=1, modules=("hangs_once", "moody")) as stage:
        (tmp_path / "taskd.sock.hang").touch()
        await stage.run("crash")
        assert await stage.result("mood") == "good"
        assert not (tmp_path / "taskd.sock.hang").exists()


async def test_slow_module_import_delays_only_handlers_of_that_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.worker.runner.handlers.pool.LOAD_S_FIRST", 3.0)
    stage = HandlerHarness(tmp_path, processes=2, modules=("patient", "moody"))
    await stage.supervisor.open()
    await stage.pool.open()
    offers: asyncio.Queue[set[str]] = asyncio.Queue()
    loading = asyncio.create_task(
        stage.pool.load(lambda: offers.put_nowait({handler.type for handler in stage.pool.handlers}))
    )
    early = stage.start("mood")
    assert await offers.get() == {"crash", "mood"}
    assert result_of(await stage.wait_finished(early)) == "good", "the call must wait for its handler to load"
    (tmp_path / "taskd.sock.go").touch()
    assert await offers.get() == {"crash", "mood", "patience"}
    assert await stage.result("patience") == "rewarded"
    await loading
    await stage.wait_for_full_pool()
    assert [await stage.result("patience") for _ in range(4)] == ["rewarded"] * 4
    await stage.pool.close()
    await stage.supervisor.close()


async def test_pool_without_handlers_runs_no_processes(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, modules=()) as stage:
        assert stage.pool.handlers == ()
        await until(lambda: not descendants(stage.supervisor.pid))
        finished = await stage.run("add", left=1)
        assert (finished.outcome, finished.error.message) == (Outcome.SPAWN_FAILED, "this worker has no handlers")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
async def test_pool_works_on_asyncio_and_uvloop(run: Callable[[Awaitable[None]], None], tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HandlerHarness(tmp_path, processes=2) as stage:
            keys = stage.start_all(*(stage.launch_request("add", left=number) for number in range(500)))
            assert [result_of(await stage.wait_finished(key)) for key in keys] == list(range(1, 501))
            key = stage.start("spin")
            await stage.wait_started(key)
            stage.pool.terminate(key)
            assert (await stage.wait_finished(key)).report.signal == signal.SIGTERM
            await stage.wait_for_full_pool()

    await asyncio.to_thread(run, scenario())


@serial_only
async def test_handler_progress_updates_are_coalesced_and_stale_ones_ignored(stage: HandlerHarness) -> None:
    calls, key = stage.calls, stage.start("report")
    assert await stage.wait_progress(key) == "100% step 10 ?"
    assert stage.calls <= calls + 2, "expected one report for the start and one for all progress updates"
    stage.pool.on_progress_reported(stage.children[0], ProgressReported("of an earlier call", AttemptProgress(0.1)))
    assert stage.progress[key] == "100% step 10 ?"


@pytest.mark.parametrize(("how", "code"), [("return", 0), ("raise", 1), ("exit", 3)])
async def test_forked_child_exits_like_a_normal_program(stage: HandlerHarness, how: str, code: int) -> None:
    await stage.result("noop")
    pids = stage.pids
    assert await stage.result("fork", how=how) == code
    assert await stage.result("add", left=1) == 2
    assert stage.pids == pids


@pytest.mark.parametrize("how", ["close", "close descriptor", "wrap", "detach", "reopen"])
async def test_tampering_with_stdout_does_not_affect_next_call(tmp_path: Path, how: str) -> None:
    async with HandlerHarness(tmp_path) as stage:
        pids = stage.pids
        assert (await stage.run("spoil_stdout", how=how)).report.stdout_tail == b"before\n"
        report = (await stage.run("say", out="after")).report
        assert (report.stdout_tail, report.warnings) == (b"after", ())
        assert (stage.pids != pids) == how.startswith("close")


async def test_output_is_captured_when_module_rewraps_stdout_and_stderr_at_import(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path, modules=("staged", "rewrapping")) as stage:
        for text in ("first", "x" * 9000, "last"):  # The long text makes a buffer overflow.
            report = (await stage.run("say", out=text, err=text)).report
            assert (report.stdout_bytes, report.stderr_bytes, report.warnings) == (len(text), len(text), ())


def logged_output(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    return [record.__dict__["fields"] for record in caplog.records if record.msg == "handler output"]


async def test_output_of_concurrent_handlers_goes_to_worker_log_not_task_report(
    concurrent_harness: HandlerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "taskd")
    report = (await concurrent_harness.run("say", out="one\ntwo", err="three\n")).report
    assert (report.stdout_bytes, report.stderr_bytes, report.warnings) == (0, 0, ())
    expected = {("stdout", "one"), ("stdout", "two"), ("stderr", "three")}
    await until(lambda: expected <= {(fields["stream"], fields["text"]) for fields in logged_output(caplog)})
    await concurrent_harness.run("say", out="x" * (16 * OUTPUT_TAIL_BYTES) + "\nlast\n")
    await until(lambda: any(fields["text"] == "last" for fields in logged_output(caplog)))
    assert any(fields.get("bytes_dropped") for fields in logged_output(caplog))


async def test_redirecting_stdout_in_handler_warns_and_never_truncates_target_file(tmp_path: Path) -> None:
    async with HandlerHarness(tmp_path) as stage:
        await stage.result("redirect_stdout", path=str(tmp_path / "log"), size=2 << 20)
        await stage.result("spoil_stdout", how="replace")
        (warning,) = (await stage.run("say", out="lost")).report.warnings
    assert warning.startswith("output may be missing")
    assert (tmp_path / "log").read_bytes().count(b"x") == 2 << 20
