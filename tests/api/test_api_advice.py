"""Following the advice in a rejection yields an accepted request for the intended task."""

import tomllib
from operator import attrgetter

import pytest

from taskd.errors import error_message_from_response
from tests.api.submitting import submit_spec
from tests.support.advice import Remedy
from tests.support.fake_service import NOW_UTC, FakeService

ARCHIVE = "a" * 64
CALL = "type='http', http.url='http://h'"
PROJECT = f"shell='a', project.environment='{ARCHIVE}'"
PYTHON = f"{PROJECT}, project.pythons=['3.12']"
# Keyed by the task attribute to compare. The request fields are in TOML.
REMEDIES = {
    "shell": {
        "non-UUIDv7 ID": Remedy(
            "shell='a', id='1b4e28ba-2fa1-41d2-883f-0016d3cca427'", "omit `id`", "shell='a'", ["a"]
        ),
        "command with handler type": Remedy(
            "type='sh', shell='a'", r"use type `(\w+)`", "type='ADVICE', shell='a'", ["a"]
        ),
        "both argv and shell": Remedy("argv=['a'], shell='a'", r"either `argv` or `(\w+)`", "ADVICE='a'", ["a"]),
    },
    "env": {
        "parameter name shadows shell variable": Remedy(
            "shell='a', array={names=['PATH'], items=[['1']]}",
            "choose another name",
            "shell='a', array={names=['path'], items=[['1']]}",
            [{"path": "{path}"}],
        ),
        "params for a command": Remedy(
            "shell='a', params.n='1'", r"or `(\w+)`", "shell='a', ADVICE.n='1'", [{"n": "1"}]
        ),
        "reserved env variable": Remedy(
            "shell='a', env.TASKD_ATTEMPT='1'", "another name", "shell='a', env.TRY='1'", [{"TRY": "1"}]
        ),
    },
    "params": {
        "many combined with array": Remedy(
            "type='h', many=true, params=[{}], array.numbers='1'",
            r"either `(\w+)`",
            "type='h', ADVICE=true, params=[{}]",
            [b"[{}]"],
        ),
        "env for a handler": Remedy("type='h', env.n='1'", "use a parameter", "type='h', params.n='1'", [b'{"n":"1"}']),
    },
    "array.index_ranges": {
        "an empty sweep": Remedy(
            "shell='a', array={}", r"one of `(\w+)`", "shell='a', array.ADVICE='1-2'", [((1, 2),)]
        ),
        "a step of zero": Remedy(
            "shell='a', array.numbers='1-9:0'",
            "such as (.*)",
            "shell='a', array.numbers='ADVICE'",
            [tuple((number, number) for number in range(0, 101, 10))],
        ),
        "range with dot syntax": Remedy(
            "shell='a', array.numbers='1..9'", "such as (.*);", "shell='a', array.numbers='ADVICE'", [((1, 400),)]
        ),
    },
    "array.send": {
        "per-task archives without paths": Remedy(
            f"shell='a', array.numbers='1', per_task_archives.{ARCHIVE}.f1=0",
            r"specify in `(\w+)`",
            f"shell='a', array.numbers='1', per_task_archives.{ARCHIVE}.f1=0, ADVICE=['f{{}}']",
            [("f{}",)],
        ),
    },
    "cwd": {
        "a relative directory": Remedy("shell='a', cwd='d'", "specify an absolute path", "shell='a', cwd='/d'", ["/d"]),
        "fetch with absolute cwd": Remedy(
            "shell='a', cwd='/d', fetch=['m']", "omit `cwd` or `fetch`", "shell='a', cwd='/d'", ["/d"]
        ),
    },
    "files.resume": {
        "resume with absolute cwd": Remedy(
            "shell='a', cwd='/d', resume=true", "omit `cwd`", "shell='a', resume=true", [True]
        ),
    },
    "files.input": {
        "a large input": Remedy(
            f"shell='a', input='{'A' * 1_400_000}'",
            r"reference it in `(\w+)`",
            f"shell='a', ADVICE='{ARCHIVE}'",
            [ARCHIVE],
        ),
        "both input and input_file": Remedy(
            f"shell='a', input='AAAA', input_file='{ARCHIVE}'",
            r"or `(\w+)`, not both",
            f"shell='a', ADVICE='{ARCHIVE}'",
            [ARCHIVE],
        ),
    },
    "files.send": {
        "software for a project": Remedy(
            f"{PYTHON}, software='s'",
            r"send the software with `(\w+)`",
            f"shell='a', software='s', ADVICE=['{ARCHIVE}']",
            [(ARCHIVE,)],
        ),
    },
    "files.project.pythons": {
        "invalid Python version": Remedy(
            f"{PROJECT}, project.pythons=['new']",
            'such as (".*?")',
            f"{PROJECT}, project.pythons=[ADVICE]",
            [("3.11",)],
        ),
    },
    "files.project.glibc": {
        "invalid glibc version": Remedy(
            f"{PROJECT}, project.glibc='new'", 'such as (".*?")', f"{PROJECT}, project.glibc=ADVICE", ["2.28"]
        ),
    },
    "files.project.processors": {
        "invalid CPU architecture": Remedy(
            f"{PYTHON}, project.processors=['a b']",
            'such as (".*?")',
            f"{PYTHON}, project.processors=[ADVICE]",
            [("x86_64",)],
        ),
    },
    "http.headers": {
        "an unused secret": Remedy(
            f"{CALL}, secrets.T='t'",
            r"reference it as (\S+) in",
            f"{CALL}, secrets.T='t', http.headers.A='ADVICE'",
            [{"A": "${T}"}],
        ),
    },
    "grace_s": {
        "grace period too long": Remedy("shell='a', grace='1d'", r"at most (\w+)", "shell='a', grace='ADVICE'", [3600]),
    },
    "not_before_utc": {
        "both delay and at": Remedy(
            "shell='a', delay=60, at=2e9", r"either `(\w+)`", "shell='a', ADVICE=60", [NOW_UTC + 60]
        ),
        "a duration as a date": Remedy(
            "shell='a', at=60", r"duration as `(\w+)`", "shell='a', ADVICE=60", [NOW_UTC + 60]
        ),
        "a date without a zone": Remedy(
            "shell='a', at='2026-03-01T09:00:00'", r"use (\S+),", "shell='a', at='ADVICE'", [1772352000]
        ),
    },
    "constraints": {
        "constraint without key": Remedy(
            "shell='a', constraints=['=1']",
            "use (.*), (.*), (.*), (.*), (.*), (.*), (.*), or (.*)",
            "shell='a', constraints=['ADVICE']",
            [
                ("key=value",),
                ("key!=value",),
                ("key>=1.2",),
                ("key>=40GiB",),
                ("key in a,b",),
                ("key not in a,b",),
                ("key",),
                ("!key",),
            ],
        ),
        "GPU memory without a unit": Remedy(
            "shell='a', constraints=['gpu.memory>=40']",
            "as in (.*)",
            "shell='a', constraints=[ADVICE]",
            [("gpu.memory>=40GiB",)],
        ),
    },
}


def parse_request(fields: str) -> dict[str, object]:
    return dict(tomllib.loads(f"task = {{{fields}}}")["task"])


@pytest.mark.parametrize(("field", "name"), [(field, name) for field in REMEDIES for name in REMEDIES[field]])
async def test_fix_suggested_in_submission_error_yields_intended_task(
    service: FakeService, field: str, name: str
) -> None:
    remedy = REMEDIES[field][name]
    _, rejection = await service.call("POST", "/v1/tasks", parse_request(remedy.invalid_input))
    specs = [
        await submit_spec(service, **parse_request(fields))
        for fields in remedy.inputs_after(error_message_from_response(rejection))
    ]
    assert list(map(attrgetter(field), specs)) == remedy.values
