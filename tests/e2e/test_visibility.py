"""`[api] read = "own"` on a real daemon: no command or route reveals the contents of Ana's tasks to Ben."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.api.routes import ROUTES
from taskd.cli.session import Session
from taskd.client.errors import ApiError
from taskd.client.request import HttpRequest
from tests.cli.conftest import Taskd, taskd  # noqa: F401  # a fixture
from tests.support.cluster import LOOPBACK, Daemon, eventually, free_port

WORD = "hush"


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """The configuration directory of a running daemon."""
    (tmp_path / "taskd.toml").write_text(
        f'[node]\nkey_file = "{tmp_path}/key"\n[worker]\nslots = 2\ntask_user = "self"\n'
        f'[api]\nread = "own"\nlisten = ["127.0.0.1:{free_port()}"]\n'
    )
    daemon = Daemon(
        tmp_path / "node", tmp_path / "key", "scheduler,worker", "--config", str(tmp_path / "taskd.toml"), env=LOOPBACK
    )
    daemon.start()
    yield tmp_path
    daemon.stop()


def test_other_users_cannot_see_what_a_task_does(home: Path, taskd: Taskd) -> None:  # noqa: F811
    ana, ben = (("--access", str(home / f"{user}.access")) for user in ("ana", "ben"))
    for user, (_, path) in (("ana", ana), ("ben", ben)):
        made = taskd("token", "create", user, "--output", path, "--config", str(home / "taskd.toml"))
        assert made.code == 0, made.err
    options = ("--name", WORD, "--label", f"{WORD}={WORD}", "--env", f"{WORD}={WORD}")
    script = f'echo {WORD}; echo {WORD} >&2; echo "\\"{WORD}\\"" >$TASKD_RESULT_FILE; exit 3'
    failed = taskd("submit", *ana, *options, "--", "sh", "-c", script).out.strip()
    assert taskd("wait", *ana, failed).code == 3
    waits = taskd("submit", *ana, *options, "--software", WORD, "-q", "--", WORD).out.strip()
    assert taskd("submit", *ana, "--type", WORD).code == 0
    array = taskd("submit", *ana, *options, "-q", "--array", "1-3", "--", "echo", WORD, "{}").out.strip()
    taskd("wait", *ana, array)
    assert WORD in taskd("logs", *ana, failed).out

    running = taskd("submit", *ana, *options, "-q", "--", "sh", "-c", f"sleep 600; echo {WORD}").out.strip()
    eventually(lambda: WORD in taskd("node", "list", "--json", *ana).out)
    told = [taskd("node", "list", "--json", *ben)]
    assert running in told[0].out
    for task in (failed, waits, array, f"{array}.2"):
        shown = taskd("show", *ben, task)
        assert (shown.code, "(hidden)" in shown.out, "ana" in shown.out) == (0, True, True)
        told += [shown, taskd("show", "--json", *ben, task), taskd("wait", "--timeout", "0.1", *ben, task)]
        for command in ("explain", "cancel", "retry"):
            refused = taskd(command, *ben, task)
            assert (refused.code, "belongs to ana" in refused.err) == (1, True), refused
            told.append(refused)
    for task in (failed, array):
        refused = taskd("logs", *ben, task)
        assert (refused.code, refused.err.count("belongs to ana")) == (1, 1), refused
    told += [taskd(*words, *ben) for words in (("list", "--all"), ("list", "--in", array), ("status",), ("doctor",))]
    told += [taskd("status", "--json", *ben), taskd("queue", "list", *ben)]
    assert taskd("list", *ben, "--name", WORD, "--json").out == ""
    after = ("run", *ben, "--after", f"any:{failed}", "--after", array, "--", "sh", "-c", 'cat "$TASKD_INPUTS"')
    told.append(taskd(*after))
    assert told[-1].out.count('"state"') == 4
    assert WORD not in "".join(ran.out + ran.err for ran in told)

    with Session(None, ben[1]) as session:
        for route in ROUTES:
            if route.method == "GET" and route.resumes != "events":
                for task in (failed, waits, array):
                    try:
                        answer = session.transport.request(HttpRequest("GET", route.path.replace("{id}", task)))
                    except ApiError as error:
                        answer = error.message.encode()
                    assert WORD.encode() not in answer, route.path
