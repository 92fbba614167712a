"""Tests the features that web applications need: retries, concurrent calls, logs, hooks, deploys and rate limits."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from taskd import Client
from taskd.client import Handle, TaskFailed
from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.replicas import leader_at, replicas

APPLICATION = """
import asyncio, ctypes, logging, os, pathlib, time
from taskd import Retry, around_calls, current, task

VERSION = {version}
PAST = "Wed, 21 Oct 2015 07:28:00 GMT"
log = logging.getLogger("shop")

@around_calls
def hook(call):
    try:
        yield
    except Exception as error:
        print("hook saw", call.type, type(error).__name__, dict(call.labels))

@task("surroundings")
def surroundings():
    return [os.environ.get(name) for name in ("DATABASE_URL", "TASKD_NETWORK_MDNS", "INVOCATION_ID")] + [os.getcwd()]

@task("fail", retry_on=(ConnectionError,), retries=2, backoff=0.01, queue="mail")
def fail(kind: str):
    raise {{"connection": ConnectionError(), "value": ValueError(), "later": Retry(after="1h")}}[kind]

@task("hold")
def hold(until: str):
    log.info("holding")
    while not os.path.exists(until):
        time.sleep(0.02)
    return VERSION

@task("wait", concurrency=20)
async def wait(until: str, blocks: bool = False):
    log.info("waiting in %s", current().task_id)
    while not os.path.exists(until):
        time.sleep(0.02) if blocks else await asyncio.sleep(0.02)
    return [VERSION, os.getpid()]

@task("misbehave", concurrency=20, retry_on=ConnectionError, retries=1, backoff=0.01)
async def misbehave(how: str):
    async def inner():
        raise {{"exit": SystemExit(3), "group": ConnectionError(), "date": Retry(after=PAST)}}[how]
    if how == "hang":
        await asyncio.sleep(60)
    elif how == "group":
        async with asyncio.TaskGroup() as group:
            group.create_task(inner())
    await asyncio.gather(inner())

@task("convert", concurrency=100)
async def convert(number: int, until: str, fault: str = ""):
    print("converting", number)
    while not os.path.exists(until):
        await asyncio.sleep(0.02)
    if fault == "crash":
        ctypes.string_at(0)
    if fault:
        pathlib.Path(until + ".blocked").touch()
        time.sleep(float(fault))
        await asyncio.sleep(1)
    while not os.path.exists(until + ".end"):
        await asyncio.sleep(0.02)
    return number

@task("crash")
def crash():
    os._exit(1)
"""


class Application:
    """One daemon with two slots, started with `--handlers app` in the directory of that module."""

    def __init__(self, directory: Path, daemon: Daemon, client: Client) -> None:
        self.directory = directory
        self.daemon = daemon
        self.client = client
        self._gates = count()

    def gate(self) -> Path:
        """Return the path of a file that does not exist yet, for calls to wait on."""
        return self.directory / f"gate{next(self._gates)}"

    def deploy(self, version: int | str) -> str:
        """Write a new version of the application and reload. Return the error from `taskd reload`, if any."""
        # The bytecode cache misses changes within one second.
        shutil.rmtree(self.directory / "__pycache__", ignore_errors=True)
        (self.directory / "app.py").write_text(APPLICATION.format(version=version) if version != "" else "")
        argv = [sys.executable, "-m", "taskd", "reload", "--socket", str(self.daemon.socket)]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        return done.stderr if done.returncode else ""

    def problems(self) -> list[str]:
        return [problem["text"] for problem in self.daemon.ok("GET", "/v1/cluster")["problems"]]

    def output(self, handle: Handle) -> str:
        argv = [sys.executable, "-m", "taskd", "logs", "--socket", str(self.daemon.socket), handle.id]
        return subprocess.run(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout


@contextmanager
def started_application(directory: Path, prefix: tuple[str, ...] = ()) -> Iterator[Application]:
    (directory / "app.py").write_text(APPLICATION.format(version=0))
    cluster = Cluster(directory)
    env = {"TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_SLOTS": "2", "DATABASE_URL": "secret", "INVOCATION_ID": "1"}
    daemon = cluster.add(
        "node", "scheduler,worker", "--listen", "127.0.0.1:0", "--handlers", "app", env=env, prefix=prefix
    )
    daemon.is_forked = False
    try:
        with chdir(directory):
            daemon.start()
        eventually(daemon.offers_handlers)
        with Client(daemon.socket) as client:
            yield Application(directory, daemon, client)
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Application]:
    with started_application(tmp_path_factory.mktemp("app")) as application:
        yield application


def outcomes(handle: Handle) -> list[str | None]:
    return [attempt.outcome for attempt in handle.info().attempts]


def wait_until_running(handles: list[Handle]) -> None:
    eventually(lambda: all(handle.info().state == "running" for handle in handles))


def test_handlers_inherit_worker_env_and_cwd_but_commands_do_not(app: Application) -> None:
    assert app.client.submit("surroundings").result() == ["secret", None, None, str(app.directory)]
    assert app.client.submit_command('test -z "$DATABASE_URL"').exception() is None


def test_only_retry_on_exceptions_are_retried_and_hooks_cannot_swallow_them(app: Application) -> None:
    client = app.client.with_options(labels={"trace": "1"})
    for kind, attempts in (("connection", 3), ("value", 1)):
        handle = client.submit("fail", kind=kind)
        assert isinstance(handle.exception(), TaskFailed)
        assert (outcomes(handle), handle.info().queue) == (["exception"] * attempts, "mail")
    assert app.output(handle) == "hook saw fail ValueError {'trace': '1'}\n"
    assert f"task={handle.id}" in next(line for line in app.daemon.log.read_text().splitlines() if "ValueError" in line)
    later = client.submit("fail", kind="later")
    eventually(lambda: later.info().state == "retrying")
    info = later.info()
    assert info.due is not None
    assert info.due - info.changed == pytest.approx(3600, abs=1)
    later.cancel()


def test_handler_logging_reaches_live_task_output_and_worker_log(app: Application) -> None:
    gate = app.gate()
    text = "INFO shop: holding"
    handle = app.client.submit("hold", until=gate)
    eventually(lambda: text in app.output(handle))
    assert f"task={handle.id}" in app.daemon.log.read_text()
    gate.touch()
    handle.result()
    assert app.output(handle).count(text) == 1


def test_concurrent_async_handler_calls_share_one_process_and_one_slot(app: Application) -> None:
    gate = app.gate()
    calls = app.client.submit_many("wait", [{"until": gate}] * 19)
    wait_until_running(calls)
    assert app.client.submit("surroundings").exception() is None
    slow = app.client.with_options(timeout=0.2).submit("wait", until=gate)
    assert (slow.exception() is not None, outcomes(slow)) == (True, ["timeout"])
    gate.touch()
    assert len({call.result()[1] for call in calls}) == 1
    assert [outcomes(call) for call in calls] == [["ok"]] * 19
    assert app.daemon.log.read_text().count(f"waiting in {calls[3].id}") == 1


def test_taskd_logs_refers_to_worker_log_for_output_of_concurrent_handler(app: Application) -> None:
    gate = app.gate()
    call = app.client.submit("convert", number=4711, until=gate)
    eventually(lambda: "converting 4711" in app.daemon.log.read_text())
    assert "is in the log of the worker node" in app.output(call)
    for path in (gate, gate.with_suffix(".end")):
        path.touch()
    assert call.result() == 4711
    assert "is in the log of the worker node" in app.output(call)


@pytest.mark.parametrize(
    ("how", "expected"),
    [("hang", ["timeout"] * 2), ("exit", ["exception"]), ("group", ["exception"] * 2), ("date", ["exception"] * 2)],
)
def test_failed_concurrent_handler_call_follows_retry_policy_without_affecting_others(
    app: Application, how, expected
) -> None:
    gate = app.gate()
    other = app.client.submit("wait", until=gate)
    wait_until_running([other])
    failing = app.client.with_options(timeout=0.3, grace=0).submit("misbehave", how=how)
    assert (failing.exception() is not None, outcomes(failing)) == (True, expected)
    gate.touch()
    assert (other.exception(), outcomes(other)) == (None, ["ok"])


def started_outcomes(handle: Handle) -> list[str | None]:
    return [outcome for outcome in outcomes(handle) if outcome != "preempted"]


def test_segfaulting_handler_call_fails_while_99_concurrent_calls_succeed(app: Application) -> None:
    gate = app.gate()
    bad = app.client.submit("convert", number=0, until=gate, fault="crash")
    others = app.client.submit_many("convert", [{"number": number, "until": gate} for number in range(1, 100)])
    wait_until_running([bad, *others])
    gate.touch()
    eventually(lambda: "lost" in outcomes(bad))
    gate.with_suffix(".end").touch()
    assert (bad.exception() is not None, started_outcomes(bad)) == (True, ["lost", "signal"])
    assert "Segmentation fault" in app.output(bad)
    assert [other.result() for other in others] == list(range(1, 100))
    assert [started_outcomes(other) for other in others] == [["lost", "ok"]] * 99


@pytest.mark.parametrize(
    ("blocks_s", "grace_s"),
    [pytest.param(3600, 0, id="killed"), pytest.param(9, 60, id="unblocks within grace period")],
)
def test_handler_call_blocking_event_loop_times_out_while_99_concurrent_calls_succeed(
    app: Application, blocks_s: int, grace_s: int
) -> None:
    gate = app.gate()
    client = app.client.with_options(timeout=6, grace=grace_s)
    # The other calls time out first.
    calls = [{"number": number, "until": gate} for number in range(1, 100)]
    *others, bad = client.submit_many("convert", [*calls, {"number": 0, "until": gate, "fault": str(blocks_s)}])
    eventually(lambda: bad.info().state == "running")
    gate.touch()
    eventually(gate.with_suffix(".blocked").exists)
    gate.with_suffix(".end").touch()
    assert [other.result() for other in others] == list(range(1, 100))
    assert bad.exception() is not None
    assert started_outcomes(bad) == ["lost", "timeout"]


def test_handler_submit_works_after_fork_and_across_event_loops(app: Application) -> None:
    program = """
import asyncio, os, app
app.surroundings.submit().result()
if os.fork() == 0:
    os._exit(app.hold.submit("/").result() * 0)
async def main():
    return await (await app.wait.asubmit("/")).result()
print(os.wait()[1], len(asyncio.run(main())), len(asyncio.run(main())))
"""
    environment = {**os.environ, "TASKD_SOCKET": str(app.daemon.socket)}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=app.directory, env=environment, capture_output=True, text=True, check=False
    )
    assert (done.stdout, done.stderr) == ("0 2 2\n", "")


def test_reload_lets_running_calls_finish_and_keeps_old_handlers_if_new_code_is_broken(app: Application) -> None:
    def versions() -> list[int]:
        return [app.client.submit("hold", until="/").result(), app.client.submit("wait", until="/").result()[0]]

    gate = app.gate()
    old = app.client.submit("wait", until=gate)
    wait_until_running([old])
    app.deploy(1)
    assert versions() == [1, 1]
    gate.touch()
    assert (old.result()[0], outcomes(old)) == (0, ["ok"])

    assert "no longer have any handlers" in app.deploy("")
    assert "SyntaxError" in app.deploy("(")
    assert versions() == [1, 1]
    eventually(lambda: any("the old handlers still run" in text for text in app.problems()))
    assert app.deploy(2) == ""
    assert versions() == [2, 2]
    eventually(lambda: not app.problems())


def test_tasks_wait_if_last_handler_process_exits_after_failed_reload(app: Application) -> None:
    app.deploy("(")
    while app.daemon.offers_handlers():
        crash = app.client.submit("crash")
        eventually(lambda: crash.info().state == "failed" or not app.daemon.offers_handlers())  # noqa: B023
        crash.cancel()
    waiting = app.client.submit("hold", until="/")
    eventually(lambda: any("no handlers run" in text for text in app.problems()))
    app.deploy(3)
    assert (waiting.result(), outcomes(waiting)) == (3, ["ok"])


def test_twenty_handler_reloads_under_load_interrupt_no_call(app: Application) -> None:
    handles: list[Handle] = []
    for version in range(10, 30):
        gate = app.gate()
        handles += [app.client.submit("hold", until=gate), *app.client.submit_many("wait", [{"until": gate}] * 15)]
        wait_until_running(handles[-16:])
        handles += app.client.submit_many("hold", [{"until": "/"}] * 100)
        app.deploy(version)
        gate.touch()
    assert app.client.wait(handles, timeout=60).pending == []
    started = [[attempt.outcome for attempt in handle.info().attempts if attempt.started] for handle in handles]
    assert started == [["ok"]] * len(handles)


@pytest.mark.skipif(os.geteuid() != 0, reason="PID namespaces require root")
def test_daemon_running_as_pid_1_reaps_orphans_and_exits_on_sigterm(tmp_path: Path) -> None:
    with started_application(tmp_path, ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")) as app:
        assert app.daemon.process is not None
        unshare = app.daemon.process.pid
        init = Path(f"/proc/{unshare}/task/{unshare}/children").read_text().strip()
        children = Path(f"/proc/{init}/task/{init}/children")
        before = children.read_text()
        subprocess.run(["nsenter", "--pid", "--target", init, "sh", "-c", "sleep 0.1 &"], check=True)
        eventually(lambda: children.read_text() == before)
        assert app.client.submit("surroundings").exception() is None
        os.kill(int(init), signal.SIGTERM)
        assert app.daemon.wait_exit() == 0


@pytest.mark.queue
def test_queue_rate_limit_holds_across_repeated_failovers(tmp_path: Path) -> None:
    calls: list[float] = []

    class Counting(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            calls.append(time.monotonic())
            self.send_response(204)
            self.end_headers()

        def log_message(self, *arguments: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Counting) as server, replicas(tmp_path, 2, 3) as cluster:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cluster.head.ok("PUT", "/v1/queues/mail", {"rate": 10})
        task = {"type": "http", "http": {"url": f"http://127.0.0.1:{server.server_port}/"}, "queue": "mail"}
        cluster.head.submit(*[task] * 400)
        for kills in range(1, 7):
            eventually(lambda: len(calls) >= 50 * kills)  # noqa: B023
            leader = cluster.schedulers[eventually(lambda: leader_at(cluster.workers[0])) - 1]
            leader.kill()
            leader.start()
        eventually(lambda: len(calls) >= 350)
        server.shutdown()
    busiest = max(bisect_left(calls, start + 10) - index for index, start in enumerate(calls))
    print(f"at most {busiest} calls in 10 s")
    assert busiest <= 110
