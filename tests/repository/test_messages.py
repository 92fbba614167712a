"""Code must not parse human-readable messages: rewording one must not change taskd's behavior."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "taskd"
# Identifiers that hold human-readable text.
TEXT = r"(message|problem|advice|reason|rejection|warning|detail|\w+_reason)"
MESSAGE_EXPRESSION = re.compile(
    rf"(.*\.)?{TEXT}|.*\[.{TEXT}.\]|.*\.get\(.{TEXT}.*\)|(problem|reason)\.text|str\(error\)"
)
STRING_METHODS = {"partition", "rpartition", "split", "rsplit", "startswith", "endswith", "find", "index"}
STRING_METHODS |= {"removeprefix", "removesuffix"}
REGEX_METHODS = {"search", "match", "fullmatch", "findall", "finditer", "sub"}

# Modules that must parse other programs' messages, because nothing structured is available.
EXEMPT_MODULES = {
    "api/bodies.py": "msgspec names the wrong field only in its message",
    "api/error_messages.py": "rewords the messages of msgspec",
    "util/formats/param_schema.py": "rewords the messages of msgspec",
    "transport/http_connection.py": "flattens an aiohttp message to one line",
    "integrations/forwarder/database.py": "takes the first line of a PostgreSQL error",
    "client/handler/hints.py": "takes the first line of a Python error",
    "client/futures/outcomes.py": "recognizes a NumPy error, to add advice",
    "worker/runner/python_program.py": "recognizes Python and pickle errors, to add advice",
    "api/endpoints/live.py": "groups failures by the last line that users' programs have printed",
    "util/formats/causes.py": "groups failures by the last line that users' programs have printed",
    "client/result_table.py": "does the same, for one sweep",
    "cli/files.py": "looks for the name of a file in the last line that a user's program has printed",
}


def text_inspections(source: str, searched: re.Pattern[str]) -> Iterator[str]:
    """Yield each expression that inspects a string whose name matches `searched`, with its line number."""

    def is_searched(node: ast.expr) -> bool:
        while isinstance(node, ast.BoolOp):  # as in `reason or ""`
            node = node.values[0]
        return searched.fullmatch(ast.unparse(node)) is not None

    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[within]) if is_searched(within):
                pass
            case ast.Compare(left, [ast.Eq() | ast.NotEq()], [ast.Constant(str(text))]) if " " in text and is_searched(
                left
            ):
                pass
            case ast.Call(ast.Attribute(value, method)) if method in STRING_METHODS and is_searched(value):
                pass
            case ast.Call(ast.Attribute(_, method), values) if method in REGEX_METHODS and any(
                map(is_searched, values)
            ):
                pass
            case _:
                continue
        yield f"{node.lineno}: {ast.unparse(node)}"


def inspections_in(directory: Path, searched: re.Pattern[str]) -> dict[str, list[str]]:
    modules = {str(path.relative_to(PACKAGE)): path.read_text() for path in directory.rglob("*.py")}
    return {name: found for name, source in modules.items() if (found := list(text_inspections(source, searched)))}


def test_no_code_branches_on_message_text() -> None:
    found = inspections_in(PACKAGE, MESSAGE_EXPRESSION)
    assert {name: lines for name, lines in found.items() if name not in EXEMPT_MODULES} == {}
    assert EXEMPT_MODULES.keys() <= found.keys(), "an exemption is no longer needed"


def test_client_code_never_string_matches_serialized_request_body() -> None:
    assert inspections_in(PACKAGE / "client", re.compile(r"(call\.)?body")) == {}


@pytest.mark.parametrize(
    "line",
    [
        '"PostgreSQL" not in error.message',
        "re.findall(NAME_PATTERN, error.message)",
        'BROKEN.search(result["reason"] or "")',
        'problem.text.partition(": ")',
        'node.get("unavailable_reason", "").startswith("paused")',
        'answer.reason == "it is still ending"',
        'str(error).endswith("is full")',
    ],
)
def test_lint_detects_code_that_parses_error_message_text(line: str) -> None:
    assert list(text_inspections(line, MESSAGE_EXPRESSION))
