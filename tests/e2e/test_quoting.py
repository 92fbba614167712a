"""Any text quoted as in docs/how-to/parameter-sweeps.md reaches the program unchanged, and --dry-run agrees."""

import random
import re
import shlex
from pathlib import Path

import pytest

from taskd.cli import main
from taskd.client import Client
from tests.support.cluster import Cluster

PIECES = [*"{}{},,''\"\"$$[]()*?=-\\ #~é", "{v}", "{#}", "{}", "{v.stem}", "{vv}", "{v:.2f}", "1-3", "v", " w=", "a/b"]


def _random_text(rng: random.Random) -> str:
    return "".join(rng.choices(PIECES, k=rng.randint(0, 6)))


def _quote_value(text: str, quote: str) -> str:
    return quote + text.replace(quote, 2 * quote) + quote


@pytest.mark.parametrize("seed", range(40))
def test_quoted_values_and_arguments_arrive_unchanged(
    shared: Cluster, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    Path("v").touch()  # An accidental glob expansion would match this file.
    rng = random.Random(seed)
    values = list(dict.fromkeys(_random_text(rng) for _ in range(5)))
    quoted = [_quote_value(value, rng.choice("'\"")) for value in values]
    args = [_random_text(rng) for _ in range(8)]
    if has_names := seed % 4:
        options, placeholder, special = ["--each", f"v={','.join(quoted)}"], "{v}", r"\{(v|v\.stem|#)\}"
    else:
        values = [value for value in values if value]
        Path("lines").write_text("\n".join(values))
        options, placeholder, special = ["--each-line", "lines"], "{}", r"\{#?\}"
    command = ["--", "printf", r"%s\n", placeholder, *(re.sub(special, r"{\g<0>}", word) for word in args)]
    expected = [[value, *args] for value in values]

    assert main.run(["submit", "--dry-run", *options, *command]) == 0
    assert [shlex.split(line)[2:] for line in capsys.readouterr().out.splitlines()] == expected
    assert main.run(["submit", "--wait", *options, *command]) == 0
    sweep = capsys.readouterr().out.strip()
    with Client(shared.head.socket) as client:
        for index, arguments in enumerate(expected):
            task = client.find(f"{sweep} v={quoted[index]}" if has_names else f"{sweep}.{index + 1}")
            assert task.output().decode().splitlines() == arguments
