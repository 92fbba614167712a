"""Default settings on a real daemon: no command or route reveals the contents of Ana's tasks to Ben."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.api.routes import ROUTES
from taskd.cli.session import Session
from taskd.client.errors import ApiError
from taskd.client.request import HttpRequest
from tests.cli.conftest import Taskd, taskd  # noqa: F401  # a fixture
from tests.support.cluster import LOOPBACK, Daemon, eventually, free_port

SECRET_WORD = "hush"


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """The configuration directory of a running daemon."""
    (tmp_path / "taskd.toml").write_text(
        f'[node]\nkey_file = "{tmp_path}/key"\n[worker]\nslots = 2\ntask_user = "self"\n'
        f'[api]\nlisten = ["127.0.0.1:{free_port()}"]\n'
    )
    daemon = Daemon(
        tmp_path / "node", tmp_path / "key", "scheduler,worker", "--config", str(tmp_path / "taskd.toml"), env=LOOPBACK
    )
    daemon.start()
    yield tmp_path
    daemon.stop()


def test_task_details_are_hidden_from_other_users(home: Path, taskd: Taskd) -> None:  # noqa: F811
    ana, ben = (("--access", str(home / f"{user}.access")) for user in ("ana", "ben"))
    for user, (_, path) in (("ana", ana), ("ben", ben)):
        created = taskd("token", "create", user, "--output", path, "--config", str(home / "taskd.toml"))
        assert created.code == 0, created.err
    options = (
        "--name",
        SECRET_WORD,
        "--label",
        f"{SECRET_WORD}={SECRET_WORD}",
        "--env",
        f"{SECRET_WORD}={SECRET_WORD}",
    )
    script = f'echo {SECRET_WORD}; echo {SECRET_WORD} >&2; echo "\\"{SECRET_WORD}\\"" >$TASKD_RESULT_FILE; exit 3'
    failed = taskd("submit", *ana, *options, "--", "sh", "-c", script).out.strip()
    assert taskd("wait", *ana, failed).code == 3
    pending = taskd("submit", *ana, *options, "--software", SECRET_WORD, "-q", "--", SECRET_WORD).out.strip()
    assert taskd("submit", *ana, "--type", "unserved", "--name", SECRET_WORD).code == 0
    array = taskd("submit", *ana, *options, "-q", "--array", "1-3", "--", "echo", SECRET_WORD, "{}").out.strip()
    taskd("wait", *ana, array)
    assert SECRET_WORD in taskd("logs", *ana, failed).out

    running = taskd("submit", *ana, *options, "-q", "--", "sh", "-c", f"sleep 600; echo {SECRET_WORD}").out.strip()
    eventually(lambda: SECRET_WORD in taskd("node", "list", "--json", *ana).out)
    outputs = [taskd("node", "list", "--json", *ben)]
    assert running in outputs[0].out
    for task in (failed, pending, array, f"{array}.2"):
        shown = taskd("show", *ben, task)
        assert (shown.code, "(hidden)" in shown.out, "ana" in shown.out) == (0, True, True)
        outputs += [shown, taskd("show", "--json", *ben, task), taskd("wait", "--timeout", "0.1", *ben, task)]
        for command in ("explain", "cancel", "retry"):
            rejected = taskd(command, *ben, task)
            assert (rejected.code, "belongs to ana" in rejected.err) == (1, True), rejected
            outputs.append(rejected)
    for task in (failed, array):
        rejected = taskd("logs", *ben, task)
        assert (rejected.code, rejected.err.count("belongs to ana")) == (1, 1), rejected
    outputs += [taskd(*args, *ben) for args in (("list", "--all"), ("list", "--in", array), ("status",), ("doctor",))]
    outputs += [taskd("status", "--json", *ben), taskd("queue", "list", *ben)]
    assert taskd("list", *ben, "--name", SECRET_WORD, "--json").out == ""
    outputs += [
        taskd(*args, *ben) for args in (("service", "list", "--json"), ("usage", "--json"), ("wait", f"{array}.1-2"))
    ]
    assert [output.code for output in outputs[-3:]] == [0, 0, 0]
    after = ("run", *ben, "--after", f"any:{failed}", "--after", array, "--", "sh", "-c", 'cat "$TASKD_INPUTS"')
    outputs.append(taskd(*after))
    assert outputs[-1].out.count('"state"') == 4
    assert SECRET_WORD not in "".join(output.out + output.err for output in outputs)

    with Session(None, ben[1]) as session:
        for route in ROUTES:
            if route.method == "GET" and route.resumes != "events":
                for task in (failed, pending, array):
                    try:
                        response = session.transport.request(HttpRequest("GET", route.path.replace("{id}", task)))
                    except ApiError as error:
                        response = error.message.encode()
                    assert SECRET_WORD.encode() not in response, route.path
