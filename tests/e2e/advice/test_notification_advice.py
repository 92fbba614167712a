"""Tests the commands suggested at the end of a notification by running them in a shell."""

import pytest

from tests.support.advice import Bash, Case, advice_in
from tests.support.inbox import running_inbox

ADDRESS = (
    """umask 077; mkdir -p settings/taskd; echo 'notify = "json://127.0.0.1:PORT"' >settings/taskd/client.toml; """
)
STEPS = r"""printf '[task.%s]\nshell = "test -e %s/go"\n' a $PWD b $PWD >t; taskd submit --notify --from-toml t"""
CASES = {
    "details of one task": Case("taskd submit --notify echo 7", "Details: (.*)", "test $(ADVICE) = 7"),
    "details of pipeline steps": Case(STEPS, "Details: (taskd list --label .*)", "test $(ADVICE | grep -c failed) = 2"),
    "the files of a task": Case("taskd submit --notify --fetch m touch m", "Get the files: (.*)", "ADVICE && ls m"),
    "retry of failed steps": Case(STEPS, "Run again: (.*)", "touch go; ADVICE --wait && taskd show a | grep succeeded"),
}


@pytest.mark.parametrize("name", CASES)
def test_command_suggested_in_task_notification_works(bash: Bash, name: str) -> None:
    case = CASES[name]
    with running_inbox() as inbox:
        bash(ADDRESS.replace("PORT", str(inbox.http.server_port)) + case.failing_command)
        _, lines = inbox.next()
        (command,) = advice_in("\n".join(lines), case.advice)
        code, output = bash(case.fixed_command.replace("ADVICE", command))
    assert code == 0, output
