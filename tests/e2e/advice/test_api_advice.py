"""Tests the advice that programs get from the client, the Executor, handlers and the HTTP API."""

from pathlib import Path

import pytest

from tests.support.advice import Bash, Case, assert_advice_fixes

IMPORTS = """
import asyncio, multiprocessing, os, sys, threading
from pathlib import Path
from typing import Annotated, Any
from taskd import Client, Executor, task
"""
SINGLETON = """
class Unset:
    def __reduce__(self):
        return "UNSET"
UNSET = Unset()
"""
EXECUTOR = {
    "Executor with fetch": Case(
        "Executor(fetch=['m'])",
        "return the contents",
        "assert Executor().submit(Path('/proc/version').read_text).result()",
    ),
    "Executor with input": Case(
        "Executor(input=b'ab')", "as an argument", "assert Executor().submit(len, b'ab').result() == 2"
    ),
    "Executor with notify": Case(
        "Executor(notify='json://127.0.0.1:1')",
        "submit a command",
        "Client().submit_command(['true'], notify='json://127.0.0.1:1').result()",
    ),
    "Executor with resume": Case(
        "Executor(resume=True)", "submit a command", "Client().submit_command(['true'], resume=True).result()"
    ),
    "max_tasks_per_child": Case(
        "Executor(max_tasks_per_child=1)",
        "create a new Executor",
        "assert len({Executor().submit(os.getpid).result() for _ in 'ab'}) == 2",
    ),
    "chunks with retries": Case(
        "Executor(retries=1).map(abs, [-1], chunksize=2)",
        "drop chunksize",
        "assert list(Executor(retries=1).map(abs, [-1])) == [1]",
    ),
    "an Executor after a fork": Case(
        "pool = Executor()\nos.wait() if os.fork() else pool.submit(abs, 1)",
        "create a new one here",
        "pool = Executor()\nassert (os.wait()[1] if os.fork() else Executor().submit(abs, 0).result()) == 0",
    ),
    "fork mp_context": Case(
        "Executor(mp_context=multiprocessing.get_context('fork'))",
        "omit mp_context",
        "Executor().submit(abs, 1).result()",
    ),
    "initargs without initializer": Case(
        "Executor(initargs=['/'])",
        r"requires an (\w+): pass one",
        "Executor(ADVICE=print, initargs=['/']).submit(abs, 1).result()",
    ),
    "an interpreter and software": Case(
        "Executor(python=sys.executable, software='s')",
        r"`(\w+)` and `software` .* only one",
        "Executor(ADVICE=sys.executable).submit(abs, 1).result()",
    ),
    "an interpreter and a project": Case(
        "Executor(python=sys.executable, project=True)",
        r"`(\w+)` and `project` .* only one",
        "Executor(ADVICE=sys.executable).submit(abs, 1).result()",
    ),
    "files and a directory": Case(
        "Path('f').touch(); Executor(send=['f'], cwd='/')",
        r"either `(\w+)` or `cwd`",
        "Executor(ADVICE=['f']).submit(os.stat, 'f').result()",
    ),
    "object pickled by its name in the main program": Case(
        f"{SINGLETON}Executor().submit(repr, UNSET).result()",
        "move it to a module",
        f"Path('unset.py').write_text({SINGLETON!r})\nfrom unset import UNSET\nExecutor().submit(repr, UNSET).result()",
    ),
    "unpicklable variable": Case(
        "items = (n for n in [7]); Executor().submit(lambda: next(items)).result()",
        "Create it inside the function",
        "assert Executor().submit(lambda: next(n for n in [7])).result() == 7",
    ),
    "large modules": Case(
        "os.system('mkdir big; touch big/__init__.py; truncate -s 2G big/data.py'); import big\n"
        "Executor().submit(abs, 1).result()",
        r"or none: (\S+)",
        "import big; Executor(ADVICE).submit(abs, 1).result()",
    ),
    "files that a call writes": Case(
        "Path('f').touch(); Executor(send=['f']).submit(Path('m').write_text, '7').result()",
        "write them to a shared disk",
        "Executor(send=['f']).submit(Path('m').absolute().write_text, '7').result(); os.stat('m')",
    ),
    "a call that writes to a memmap": Case(
        "import numpy; array = numpy.memmap('f', mode='w+', shape=9)\n"
        "Executor(python=sys.executable).submit(lambda array: array.fill(1), array).result()",
        r"write to (array\S+)\.",
        "import numpy; "
        "Executor(python=sys.executable).submit(lambda array: ADVICE.fill(1), numpy.memmap('f')).result()",
    ),
    "package missing on worker": Case(
        "Executor(python=os.path.realpath(sys.executable)).submit(exec, 'import cronsim').result()",
        "shared disk, use (.*)",
        "ADVICE.submit(exec, 'import cronsim').result()",
    ),
}
CLIENT = {
    "retry of unfinished task": Case(
        "Client().submit_command(['true'], delay='1h').retry()",
        r"or (\w+) it before",
        "handle = Client().find('last'); handle.ADVICE(); handle.retry()",
    ),
    "a path as a project": Case(
        "os.mkdir('.git'); Client().submit_command(['true'], project='.')",
        "expected true or false",
        "Client().submit_command(['true'], project=False).result()",
    ),
    "one path to send": Case(
        "Path('f').touch(); Client().submit_command(['cat', 'f'], send='f')",
        "a list of paths, not (.*)",
        "Client().submit_command(['cat', 'f'], send=[ADVICE]).result()",
    ),
    "a command as a handler": Case(
        "Client().submit(['true'])", r"for a command: (\w+)\n", "Client().ADVICE(['true']).result()"
    ),
    "a coroutine as a parameter": Case(
        "Client().submit('double', n=asyncio.sleep(0, 2))",
        "(await) it first",
        "async def main(): return Client().submit('double', n=ADVICE asyncio.sleep(0, 2))\n"
        "assert asyncio.run(main()).result() == 4",
    ),
    "pydantic SecretStr": Case(
        "import pydantic; Client().submit('any', a=pydantic.create_model('Login', key=pydantic.SecretStr)(key='k'))",
        "or plain text",
        "import pydantic; Client().submit('any', a=pydantic.create_model('Login', key=str)(key='k')).cancel()",
    ),
}
HANDLERS = {
    "invalid timeout": Case(
        "@task(timeout='long')\ndef f(): ...", r"such as (\S+),", "@task(timeout=ADVICE)\ndef f(): ..."
    ),
    "invalid backoff": Case(
        "@task(backoff='slow')\ndef f(): ...",
        r"such as (\S+), or a dict like (.*)",
        "@task(backoff=ADVICE)\ndef f(): ...",
    ),
    "concurrency on sync function": Case(
        "@task(concurrency=2)\ndef f(): ...", "only for `(.*)`", "@task(concurrency=2)\nADVICE f(): ..."
    ),
    "duplicate task type": Case(
        "@task('a')\ndef f(): ...\n@task('a')\ndef g(): ...",
        "name one with (.*)",
        "@task('a')\ndef f(): ...\nADVICE\ndef g(): ...",
    ),
    "a built-in type": Case(
        "@task('http')\ndef f(): ...", r"1 to (\d+) printable", "@task('h' * ADVICE)\ndef f(): ..."
    ),
    "handlers from a factory": Case(
        "def make(name):\n  @task\n  def f(): ...\nmake('a'); make('b')",
        r"name each with (@\w+)",
        "def make(name):\n  ADVICE(name)\n  def f(): ...\nmake('a'); make('b')",
    ),
    "Struct mixed with pydantic": Case(
        "import msgspec, pydantic\nclass A(msgspec.Struct): ...\nclass B(pydantic.BaseModel): ...\n@task\n"
        "def f(n: tuple[A, B]): ...",
        r"make it a (\w+)",
        "import dataclasses, pydantic\n@dataclasses.ADVICE\nclass A: ...\nclass B(pydantic.BaseModel): ...\n@task\n"
        "def f(n: tuple[A, B]): ...",
    ),
    "a Field as a default": Case(
        "from pydantic import Field\n@task\ndef f(n: int = Field(1)): ...",
        "Write `(.*)`",
        "from pydantic import Field\ndefault = 1\n@task\ndef f(ADVICE): ...",
    ),
    "unresolvable type hint": Case(
        "@task\ndef f(n: 'date'): ...",
        "Import or define it at the top",
        "from datetime import date\n@task\ndef f(n: 'date'): ...",
    ),
    "non-JSON type hint": Case(
        "@task\ndef f(n: threading.Thread): ...", r"or `(\w+)` to get", "@task\ndef f(n: ADVICE): ..."
    ),
}
LOAD = """
from taskd.client.handler.declaration import load
handlers, problems = load([])
assert handlers and not problems, "; ".join(problem.error for problem in problems)
"""
CURL = """api() { curl -s --fail-with-body --unix-socket $TASKD_SOCKET "http://taskd/v1/$1" "${@:2}"; }; """
SEND = """send() {
    name=$(sha256sum t | cut -c 1-64)
    api files/$name -T t && api tasks -d '{"shell": "cmp a b", "send": ["'$name'"]}' && taskd wait last
}; """
REQUESTS = {
    "an offset in both streams": Case(
        "taskd run echo ab; api 'tasks/last/output?stream=both&offset=1'",
        "pass `(.*?)`",
        "api 'tasks/last/output?ADVICE&offset=1' | grep -x b",
    ),
    "ranges that overlap": Case(
        "taskd submit --array 1-3 --wait true {}; api 'tasks/last/results?numbers=1-2,2-3'",
        "that do not overlap",
        "api 'tasks/last/results?numbers=1-2,3'",
    ),
    "a schedule without times": Case(
        """api schedules/s -X PUT -d '{"tasks": [{"shell": "true"}]}'""",
        "such as '(.*?)'",
        """api schedules/s -X PUT -d '{"tasks": [{"shell": "true"}], "cron": "ADVICE"}'""",
    ),
    "a label without a value": Case(
        "taskd submit --label key=value --name found true; api tasks?label=key",
        r"use ([\w=]+)",
        "api tasks?label=ADVICE | grep found",
    ),
    "an empty selection": Case(
        "api tasks/cancel -d {}",
        r"specify ids, (\w+), (\w+), (\w+), (\w+), labels, (\w+)",
        """api tasks/cancel -d '{"ADVICE": ["queued"]}'""",
    ),
    "a compressed request": Case(
        """echo '{"shell": "true"}' >t; gzip <t | api tasks -H Content-Encoding:gzip --data-binary @-""",
        "the body uncompressed",
        "api tasks --data-binary @t",
    ),
    "a notification as a task": Case(
        """api tasks -d '{"type": "notify"}'""",
        r"set `(\w+)` in another",
        """api tasks -d '{"shell": "true", "ADVICE": "json://127.0.0.1:1"}'""",
    ),
    "an archive with hard links": Case(
        SEND + "echo 7 >a; ln a b; tar -cf t a b; send", "use `(tar .*?)`", SEND + "ADVICE -cf t a b; send"
    ),
}


def python_in(directory: Path, bash: Bash, epilogue: str = "") -> Bash:
    """Return a function that runs Python code. Tracebacks are suppressed because they quote the message's source."""

    def run(code: str) -> tuple[int, str]:
        (directory / "program.py").write_text(f"{IMPORTS}sys.tracebacklimit = 0\n{code}\n{epilogue}")
        return bash("python program.py")

    return run


@pytest.mark.parametrize("name", EXECUTOR | CLIENT)
def test_fix_suggested_in_client_or_executor_error_message_works(bash: Bash, tmp_path: Path, name: str) -> None:
    assert_advice_fixes((EXECUTOR | CLIENT)[name], python_in(tmp_path, bash))


@pytest.mark.parametrize("name", HANDLERS)
def test_fix_suggested_in_handler_declaration_error_message_works(bash: Bash, tmp_path: Path, name: str) -> None:
    assert_advice_fixes(HANDLERS[name], python_in(tmp_path, bash, LOAD))


@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.queue
def test_fix_suggested_in_http_api_error_message_works(bash: Bash, name: str) -> None:
    assert_advice_fixes(REQUESTS[name], lambda line: bash(CURL + line))
