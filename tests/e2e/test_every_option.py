"""Tests that every submission field either takes effect or is rejected.

Each row of option_rows.py is submitted from the command line and from Python, for each task type, while the worker is
drained. Then the scheduler restarts and the tasks run. `show` must display the field, and the task must observe it.
"""

import io
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, chdir, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from taskd import Client, Executor
from taskd.cli import main
from taskd.client.draft import TaskDraft
from taskd.client.submission import OPTION_NAMES
from taskd.errors import TaskdError
from taskd.schema.tasks import Submission
from taskd.util.system.paths import client_settings_file
from tests.e2e.option_rows import COMMAND, LARGE_INPUT_BYTES, OBSERVER, SET, TYPES, UMASK, Row, rows
from tests.support.cluster import HANDLERS, Cluster, cluster, eventually
from tests.support.inbox import running_inbox

FIELDS = Submission.__struct_fields__
WAIT_S = 120


@dataclass
class Case:
    """One row submitted through one interface for one task type. It has either a task ID or a rejection."""

    interface: str
    type: str
    task_id: str = ""
    rejection: str = ""
    future: Future[Any] | None = None


class Echo(BaseHTTPRequestHandler):
    """A service that echoes the headers and params of each call."""

    def do_POST(self) -> None:
        params = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"headers": dict(self.headers), "params": params}).encode())

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def echo_service() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


class User:
    """Submits rows and inspects their tasks."""

    def __init__(self, lab: Cluster, url: str, stack: ExitStack) -> None:
        self.client = stack.enter_context(Client(lab.head.socket))
        self._socket = lab.head.socket
        self._url = url
        self._stack = stack

    def run_cli(self, *args: str) -> tuple[int, str]:
        """Run a command line and return its exit code and stdout, or stderr on failure."""
        out, errors = (io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2))
        with redirect_stdout(out), redirect_stderr(errors):
            code = main.run(list(args))
        stream = errors if code else out
        stream.seek(0)
        return code, stream.read()

    def submit(self, row: Row) -> list[Case]:
        """Submit a row through each interface that it supports, for each task type."""
        cases = []
        for kind in TYPES:
            if row.cli is not None and kind != "function":
                payloads = {
                    "command": ["--", *COMMAND],
                    "handler": ["--type", "observe"],
                    "http": ["--http", self._url],
                }
                cases.append(self._from_shell(kind, *row.cli, *payloads[kind]))
            if row.json is not None and kind != "function":
                fields = {
                    "command": {"argv": COMMAND},
                    "handler": {"type": "observe"},
                    "http": {"type": "http", "http": {"url": self._url}},
                }
                Path("../task.json").write_text(json.dumps({**fields[kind], **row.json}))
                cases.append(self._from_shell(kind, "--from-json", "../task.json"))
            if row.python is not None:
                try:
                    cases.append(self._from_python(kind, row))
                except (TaskdError, TypeError, ValueError) as error:
                    cases.append(Case("Python", kind, rejection=repr(error)))
        return cases

    def _from_shell(self, kind: str, *args: str) -> Case:
        code, text = self.run_cli("submit", "--quiet", *args)
        return (
            Case("the command line", kind, rejection=text) if code else Case("the command line", kind, text.split()[0])
        )

    def _from_python(self, kind: str, row: Row) -> Case:
        assert row.python is not None
        if kind == "function":
            return self._to_executor(row)
        client = self.client.with_options(**row.python)
        submit: dict[str, Callable[[], Any]] = {
            "command": lambda: client.submit_command(COMMAND),
            "handler": lambda: client.submit("observe"),
            "http": lambda: client.submit_http(self._url),
        }
        return Case("Python", kind, submit[kind]().id)

    def _to_executor(self, row: Row) -> Case:
        def observe(path: str) -> Any:
            import runpy

            return runpy.run_path(path)["observe"]()

        def newest() -> str:
            return next((task.id for task in self.client.tasks(type="python", limit=1)), "")

        assert row.python is not None
        python = "" if row.python.keys() & {"software", "project"} else sys.executable
        executor = Executor(socket=self._socket, python=python, ship=False, **row.python)
        self._stack.enter_context(executor)  # Otherwise its thread would keep reconnecting during later tests.
        before = newest()
        future = executor.submit(observe, OBSERVER)
        self._stack.callback(future.cancel)
        eventually(lambda: future.done() or newest() != before)
        if future.done():
            future.result()  # Raises the rejection.
        return Case("Python", "function", newest(), future=future)

    def observed_by(self, case: Case) -> Any:
        """Wait for a case's task to succeed and return what it observed. For an array, use its first task."""
        if case.future is not None:
            return case.future.result(WAIT_S)
        handle = self.client.handle(case.task_id)
        handle.result(WAIT_S)
        if handle.info().array_spec:
            handle = self.client.handle(next(handle.results()).id)
        return json.loads(handle.output()) if case.type == "command" else handle.result()


@dataclass
class SubmittedRows:
    user: User
    rows: dict[str, Row]
    cases: dict[str, list[Case]]


def prepare(directory: Path) -> dict[str, str]:
    """Create the files that the rows reference, and return worker settings that satisfy all rows."""
    for subdirectory in ("home", "secrets", "tools/bin"):
        (directory / subdirectory).mkdir(parents=True, mode=0o700)
    (directory / "home/small.txt").write_text("12345")
    subprocess.run(["git", "init", "--quiet", directory / "home"], check=True)
    (directory / "large.txt").write_bytes(bytes(LARGE_INPUT_BYTES))
    for name, content in {"word": "sesame", "word.access": 'users = ["*"]'}.items():
        (directory / "secrets" / name).write_text(content)
        (directory / "secrets" / name).chmod(0o600)
    (directory / "tools/bin/python3").symlink_to(sys.executable)
    return {
        **HANDLERS,
        "TASKD_WORKER_GPUS": "1",
        "TASKD_WORKER_RESOURCES": "dongle=1",
        "TASKD_WORKER_SECRETS_DIR": str(directory / "secrets"),
        "TASKD_WORKER_SOFTWARE": f"tools={directory / 'tools'}",
    }


@pytest.fixture(scope="module")
def submitted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SubmittedRows]:
    directory = tmp_path_factory.mktemp("options")
    settings = prepare(directory)
    with ExitStack() as stack:
        url = stack.enter_context(echo_service())
        inbox = stack.enter_context(running_inbox())
        lab = stack.enter_context(cluster(directory / "cluster", env=settings))
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("TASKD_SOCKET", str(lab.head.socket))
        user = User(lab, url, stack)
        earlier = user.client.submit_command("echo 1 > one", fetch=["one"])
        earlier.result(WAIT_S)
        table = rows(directory / "home", url, inbox.webhook, earlier.id)

        assert user.run_cli("node", "drain", "worker1")[0] == 0
        with chdir(directory / "home"), pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_CONFIG_HOME", str(directory))
            settings_file = Path(client_settings_file())
            settings_file.parent.mkdir()
            settings_file.write_text(f'notify = "{inbox.webhook}"')
            settings_file.chmod(0o600)
            umask = os.umask(UMASK)
            try:
                cases = {name: user.submit(row) for name, row in table.items()}
            finally:
                os.umask(umask)
        lab.head.stop()
        lab.head.start()
        lab.wait_for_workers(1)
        # A command with a terminal would hold its slot for a minute, waiting for its user to attach.
        assert user.run_cli("cancel", *(case.task_id for case in cases["terminal"] if case.task_id))[0] == 0
        assert user.run_cli("node", "resume", "worker1")[0] == 0
        yield SubmittedRows(user, table, cases)


def test_every_tested_option_and_python_option_is_a_submission_field():
    assert rows(Path(), "", "", "").keys() | OPTION_NAMES <= set(FIELDS)
    assert OPTION_NAMES.issubset(TaskDraft._fields)


@pytest.mark.parametrize("name", FIELDS)
def test_each_submission_field_takes_effect_or_is_rejected(submitted: SubmittedRows, name: str):
    assert name in submitted.rows, f"add a row for `{name}` to tests/e2e/option_rows.py"
    row = submitted.rows[name]
    assert row.cli is not None or row.json is not None, "the row does not use the command line"
    assert row.python is not None or name not in OPTION_NAMES, "the row does not use the Python option"
    for case in submitted.cases[name]:
        label = f"a {case.type} from {case.interface}"
        if case.type not in row.types:
            assert case.rejection, f"{label} is accepted, but the row says that this type cannot use the field"
            continue
        assert not case.rejection, f"{label} was rejected"
        if row.runs:
            seen = submitted.user.observed_by(case)
            if row.effect is not None and case.type in row.has_effect_in:
                assert row.effect(seen), f"{label} did not observe the field"
        shown = json.loads(submitted.user.run_cli("show", "--json", case.task_id)[1])
        for key, value in row.shown.items():
            assert shown.get(key) if value is SET else shown.get(key) == value, (
                f"`show --json` omits the field for {label}"
            )
        assert row.printed in submitted.user.run_cli("show", case.task_id)[1], f"`show` does not print it for {label}"
