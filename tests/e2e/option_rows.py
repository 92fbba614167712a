"""One row per submission field. test_every_option.py runs each through a cluster."""

import shlex
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

OBSERVER = str(Path(__file__).parent / "programs" / "observer.py")
COMMAND = [sys.executable, "-S", OBSERVER]
UMASK = 0o027
LARGE_INPUT_BYTES = 2 << 20

TYPES = ("command", "function", "handler", "http")  # A function is an Executor call.
SET = object()  # In `shown`, matches any truthy value.


@dataclass(frozen=True)
class Row:
    """How to set a field to a non-default value, and the expected effects.

    Attributes:
        cli: The options of `taskd submit`.
        python: The options of `Client` and `Executor`.
        json: For a field without an option, its value in a file for `taskd submit --from-json`.
        types: The task types that accept the field. All others must reject it.
        shown: Expected fields of `taskd show --json`.
        printed: Expected text in the output of `taskd show`.
        effect: Checks that the field reached the task. It receives the result of programs/observer.py or, for an HTTP
            task, the call's `headers` and `params`. None only if the field controls when, where or how often a task
            runs.
        has_effect_in: For a field that clients set automatically, the task types that use it.
        runs: False if the task waits for something that never happens in this test.
    """

    cli: list[str] | None = None
    python: Mapping[str, Any] | None = None
    json: Mapping[str, Any] | None = None
    types: tuple[str, ...] = TYPES
    shown: Mapping[str, Any] = field(default_factory=dict)
    printed: str = ""
    effect: Callable[[Any], bool] | None = None
    has_effect_in: tuple[str, ...] = TYPES
    runs: bool = True


def rows(home: Path, url: str, webhook: str, earlier: str) -> dict[str, Row]:
    """Return the rows by field. `home` is the submitter's directory; `earlier` is a task that returned a file."""
    return {**_payload(url), **_process(home), **_files(earlier), **_scheduling(earlier), **_records(webhook, earlier)}


def _payload(url: str) -> dict[str, Row]:
    return {
        "type": Row(cli=[], python={}, shown={"type": SET}),
        "argv": Row(
            json={"argv": [*COMMAND, "one"]},
            types=("command",),
            shown={"argv": [*COMMAND, "one"]},
            printed="observer.py one",
            effect=lambda seen: seen["arguments"] == ["one"],
        ),
        "shell": Row(
            json={"argv": [], "shell": f"{shlex.join(COMMAND)} $((1 + 1))"},
            types=("command",),
            shown={"shell": SET},
            printed="$((1 + 1))",
            effect=lambda seen: seen["arguments"] == ["2"],
        ),
        "http": Row(
            json={"http": {"url": url, "headers": {"Colour": "red"}}},
            types=("http",),
            shown={"http": SET},
            printed=url,
            effect=lambda seen: seen["headers"]["Colour"] == "red",
        ),
        "params": Row(
            json={"params": {"colour": "red"}},
            types=("handler", "http"),
            shown={"params": {"colour": "red"}},
            printed='"colour": "red"',
            effect=lambda seen: seen["params"] == {"colour": "red"},
        ),
        "many": Row(
            json={"many": True, "params": [{}, {}]},
            types=("handler",),
            shown={"params": [{}, {}]},
            effect=lambda seen: len(seen["calls"]) == 2,
        ),
        "array": Row(cli=["--array", "7"], shown={"array_spec": SET}, printed="numbers=7"),
    }


def _process(home: Path) -> dict[str, Row]:
    programs = ("command", "function", "handler")
    return {
        "env": Row(
            cli=["--env", "COLOUR=red"],
            python={"env": {"COLOUR": "red"}},
            types=programs,
            shown={"env": {"COLOUR": "red"}},
            printed="COLOUR=red",
            effect=lambda seen: seen["env"]["COLOUR"] == "red",
        ),
        "secrets": Row(
            cli=["--secret", "WORD=word"],
            python={"secrets": {"WORD": "word"}},
            types=programs,  # An HTTP task accepts only secrets that its headers reference.
            shown={"secrets": {"WORD": "word"}},
            printed="WORD=word",
            effect=lambda seen: seen["env"]["WORD"] == "sesame",
        ),
        "cwd": Row(
            cli=["--cwd", "/usr"],
            python={"cwd": "/usr"},
            types=programs,
            shown={"cwd": "/usr"},
            printed="/usr",
            effect=lambda seen: seen["cwd"] == "/usr",
        ),
        "submit_dir": Row(
            cli=[], python={}, effect=lambda seen: seen["cwd"] == str(home), has_effect_in=("command", "function")
        ),
        "umask": Row(
            cli=[], python={}, effect=lambda seen: seen["umask"] == UMASK, has_effect_in=("command", "function")
        ),
        "software": Row(
            cli=["--software", "tools"],
            python={"software": "tools"},
            types=("command", "function"),
            shown={"software": "tools"},
            printed="tools",
            effect=lambda seen: "/tools/bin" in seen["env"]["PATH"],
        ),
        "input": Row(
            cli=["--input", "small.txt"],
            python={"input": "12345"},
            types=("command",),
            shown={"input_bytes": 5},
            printed="5B",
            effect=lambda seen: seen["input"] == 5,
        ),
        "input_file": Row(
            cli=["--input", "../large.txt"],
            python={"input": bytes(LARGE_INPUT_BYTES)},
            types=("command",),
            shown={"input_file": SET},
            printed="a file",
            effect=lambda seen: seen["input"] == LARGE_INPUT_BYTES,
        ),
        "terminal": Row(
            json={"terminal": True}, types=("command",), shown={"terminal": True}, printed="terminal", runs=False
        ),
        "port": Row(
            json={"port": True},
            types=("command",),
            shown={"port": True},
            printed="has a port",
            effect=lambda seen: int(seen["env"]["TASKD_PORT"]) > 0,
        ),
    }


def _files(earlier: str) -> dict[str, Row]:
    def has(name: str) -> Callable[[Any], bool]:
        return lambda seen: name in seen["files"] and "home" not in Path(seen["cwd"]).parts[-1:]

    each = ["--each", "file=small.txt", "--send", "{file}"]
    with_files = ("command", "function")
    return {
        "send": Row(
            cli=["--send", "small.txt"],
            python={"send": ["small.txt"]},
            types=with_files,
            shown={"send": SET},
            effect=has("small.txt"),
        ),
        "data": Row(
            cli=["--data", "small.txt"],
            python={"data": ["small.txt"]},
            types=with_files,
            shown={"data": SET},
            printed="small.txt",
            effect=has("small.txt"),
        ),
        "project": Row(
            cli=["--project"],
            python={"project": True},
            types=with_files,
            shown={"project": {}},
            printed="starts in its root",
            effect=has("small.txt"),
        ),
        "send_each": Row(
            cli=each, types=("command",), shown={"send_each": ["{file}"]}, printed="{file}", effect=has("small.txt")
        ),
        "per_task_archives": Row(cli=each, types=("command",), effect=has("small.txt")),
        "fetch": Row(
            cli=["--send", "small.txt", "--fetch", "*.txt"],
            python={"send": ["small.txt"], "fetch": ["*.txt"]},
            types=("command",),
            shown={"fetch": ["*.txt"]},
            printed="*.txt",
        ),
        "resume": Row(
            cli=["--fetch", "*.txt", "--resume"],
            python={"fetch": ["*.txt"], "resume": True},
            types=("command",),
            shown={"resume": True},
            printed="resumes",
        ),
        "after_files": Row(
            cli=["--after", earlier, "--after-files"],
            python={"after": [earlier], "after_files": True},
            types=("command",),
            shown={"after_files": True},
            printed="inputs/",
            effect=has("inputs"),
        ),
    }


def _scheduling(earlier: str) -> dict[str, Row]:
    soon = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(time.time() + 3600))
    return {
        "queue": Row(cli=["--queue", "bulk"], python={"queue": "bulk"}, shown={"queue": "bulk"}, printed="bulk"),
        "priority": Row(cli=["--priority", "3"], python={"priority": 3}, shown={"priority": 3}, printed="priority 3"),
        "limits": Row(
            cli=["--limit", "matlab:5"],
            python={"limits": ["matlab:5"]},
            shown={"limits": ["matlab:5"]},
            printed="matlab:5",
        ),
        "cpus": Row(cli=["--cpus", "1"], python={"cpus": 1}, shown={"resources": {"cpus": 1}}, printed="cpu"),
        "memory": Row(
            cli=["--memory", "512MiB"],
            python={"memory": "512MiB"},
            shown={"resources": {"memory": 512 << 20}},
            printed="512",
        ),
        "gpus": Row(cli=["--gpus", "1"], python={"gpus": 1}, shown={"resources": {"gpus": 1}}, printed="gpu"),
        "resources": Row(
            cli=["--resource", "dongle=1"],
            python={"resources": {"dongle": 1}},
            shown={"resources": {"dongle": 1}},
            printed="dongle",
        ),
        "exclusive": Row(
            cli=["--exclusive"], python={"exclusive": True}, shown={"exclusive": True}, printed="whole worker"
        ),
        "constraints": Row(
            cli=["--constraint", "arch!=vax"],
            python={"constraints": ["arch!=vax"]},
            shown={"constraints": SET},
            printed="arch!=vax",
        ),
        "after": Row(
            cli=["--after", earlier], python={"after": [earlier]}, shown={"after": [earlier]}, printed=earlier
        ),
        "delay": Row(cli=["--delay", "1s"], python={"delay": 1}, shown={"not_before": SET}, printed="not before"),
        "at": Row(cli=["--at", soon], python={"at": soon}, shown={"not_before": SET}, printed="not before", runs=False),
        "deadline": Row(
            cli=["--deadline", "1h"], python={"deadline": "1h"}, shown={"deadline": SET}, printed="must start by"
        ),
        "timeout": Row(cli=["--timeout", "2h"], python={"timeout": "2h"}, shown={"timeout": 7200}, printed="2h"),
        "grace": Row(cli=["--grace", "9s"], python={"grace": 9}, shown={"grace": 9}),
        "retries": Row(cli=["--retries", "2"], python={"retries": 2}, shown={"retries": 2}, printed="up to 2 times"),
        "backoff": Row(
            cli=["--backoff", "7s"],
            python={"backoff": 7},
            shown={"backoff": {"initial": 7, "factor": 2, "max": 300, "jitter": 0.1}},
        ),
        "on_lost": Row(
            cli=["--on-lost", "fail"], python={"on_lost": "fail"}, shown={"on_lost": "fail"}, printed="when lost"
        ),
    }


def _records(webhook: str, earlier: str) -> dict[str, Row]:
    notifying_types = ("command", "handler", "http")
    return {
        "id": Row(cli=[], python={}, shown={"id": SET}),  # Clients always assign one.
        "name": Row(cli=["--name", "ada"], python={"name": "ada"}, shown={"name": "ada"}, printed="ada"),
        "labels": Row(
            cli=["--label", "run=one"],
            python={"labels": {"run": "one"}},
            shown={"labels": {"run": "one"}},
            printed="run=one",
        ),
        "parent": Row(json={"parent": earlier}),
        "notify": Row(cli=["--notify"], python={"notify": webhook}, types=notifying_types, shown={"notify_task": SET}),
        "notify_on": Row(
            json={"notify": webhook, "notify_on": "failure"}, types=notifying_types, shown={"notify_task": SET}
        ),
    }
