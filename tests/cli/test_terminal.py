"""Escaping of task output in terminals and pipes."""

import os
import re
import subprocess
import sys
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.util.system.standard_streams import TerminalFilter
from tests.cli.conftest import Taskd
from tests.support.fake_daemon import FakeDaemon
from tests.support.scripted_service import HEAD

Start = Callable[..., "subprocess.Popen[bytes]"]

PASSED_THROUGH = {
    "text": "plain, grün, 日本語 and 😀",
    "UTF-8 containing C1 bytes": "ě ś “quotes” \u0600",
    "lines, tabs and progress": "a\tb\r50%\r\n|\b/\n",
    "colors": "\x1b[1;31mred\x1b[0m \x1b[38;2;1;2;3mtrue\x1b[m \x1b[4:3mcurly",
    "erase line": "50%\r\x1b[K100%\x1b[2K",
}
ESCAPED = {
    "set window title": (b"\x1b]0;owned\x07", rb"\x1b]0;owned\x07"),
    "clear screen": (b"\x1b[2J", rb"\x1b[2J"),
    "terminal query": (b"\x1b[6n\x1b[c", rb"\x1b[6n\x1b[c"),
    "DCS string": (b"\x1bP+q544e\x1b\\", rb"\x1bP+q544e\x1b\\"[:-1]),
    "keyboard mode that ends in m": (b"\x1b[>4;2m", rb"\x1b[>4;2m"),
    "selective erase": (b"\x1b[?2K", rb"\x1b[?2K"),
    "terminal reset": (b"\x1bc", rb"\x1bc"),
    "overlong color sequence": (b"\x1b[" + b"1" * 65 + b"m", rb"\x1b[" + b"1" * 65 + b"m"),
    "C1 as a byte": (b"a\x9b2J", rb"a\x9b2J"),
    "C1 as a character": ("a\x9b2J".encode(), rb"a\x9b2J"),
    "invalid UTF-8": (b"\xff\xc3(", rb"\xff\xc3("),
    "truncated character": (b"a\xe2\x82", rb"a\xe2\x82"),
    "truncated escape sequence": (b"a\x1b[3", rb"a\x1b[3"),
    "bells, nulls and other character sets": (b"\x07\x00\x0e\x0c\x7f", rb"\x07\x00\x0e\x0c\x7f"),
}


def filtered(*pieces: bytes) -> bytes:
    terminal = TerminalFilter()
    return b"".join([*map(terminal.feed, pieces), terminal.finish()])


@pytest.mark.parametrize("text", PASSED_THROUGH.values(), ids=PASSED_THROUGH)
def test_harmless_text_passes_unchanged(text: str) -> None:
    assert filtered(text.encode()) == text.encode()


@pytest.mark.parametrize(("data", "shown"), ESCAPED.values(), ids=ESCAPED)
def test_control_sequences_are_escaped(data: bytes, shown: bytes) -> None:
    assert filtered(data) == shown


def test_only_incomplete_color_sequence_is_buffered() -> None:
    terminal = TerminalFilter()
    assert [terminal.feed(piece) for piece in (b"a\x1b", b"[3", b"1mb", b"c")] == [b"a", b"", b"\x1b[31mb", b"c"]


_output = st.lists(
    st.one_of(
        st.binary(max_size=8),
        st.text(max_size=8).map(str.encode),
        st.sampled_from([b"\x1b", b"\x1b[", b"31;1", b"m", b"K", b"\xc2", b"\x9b", b"\xe2\x82", b"2J", b"\x07"]),
    ),
    max_size=12,
)  # fmt: skip


@given(_output)
def test_control_characters_are_escaped_regardless_of_chunk_boundaries(pieces: list[bytes]) -> None:
    written = filtered(*pieces)
    whole = b"".join(pieces)
    assert written == filtered(whole) == filtered(*(whole[index : index + 1] for index in range(len(whole))))
    harmless = re.sub(r"\x1b\[[0-9;:]*[mK]", "", written.decode())
    assert not re.search(r"[\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f]", harmless)
    assert filtered(written) == written


# -- The commands ------------------------------------------------------------------------------------------------------

EVIL = "\x1b]0;owned\x07\x1b[31mred\x1b[0m\x1b[6n"
HARMLESS = b"\\x1b]0;owned\\x07\x1b[31mred\x1b[0m\\x1b[6n"


def terminal_output(start: Start, *args: str) -> bytes:
    """Run the CLI with stdout on a pseudo-terminal and return its output."""
    leader_fd, follower_fd = os.openpty()
    try:
        process = start(*args, stdout=follower_fd)
        os.close(follower_fd)
        output = b""
        while True:
            try:
                chunk = os.read(leader_fd, 4096)
            except OSError:  # the other side is closed
                break
            output += chunk
        assert process.wait(10) == 0
        return output
    finally:
        os.close(leader_fd)


@pytest.mark.parametrize("command", [("logs", "last"), ("logs", "-f", "last"), ("run", "--", "print", EVIL)])
def test_escape_sequences_other_than_colors_reach_terminal_only_with_raw_option(
    start: Start, taskd: Taskd, daemon: FakeDaemon, command: tuple[str, ...]
) -> None:
    taskd("submit", "--", "print", EVIL)
    assert terminal_output(start, *command) == HARMLESS + b"\r\n"
    name, *rest = command
    assert terminal_output(start, name, "--raw", *rest) == EVIL.encode() + b"\r\n"


def test_task_output_is_not_escaped_in_pipe(start: Start, taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "print", EVIL)
    for command in (("logs", "last"), ("run", "--", "print", EVIL)):
        assert start(*command).communicate(timeout=20)[0] == EVIL.encode() + b"\n"


def test_stdout_is_escaped_for_any_command_in_terminal(start: Start, daemon: FakeDaemon) -> None:
    daemon.service.change_node(HEAD, name=EVIL)
    shown = terminal_output(start, "node", "show", str(HEAD))
    assert HARMLESS in shown
    assert b"\x1b]" not in shown


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_control_characters_in_error_messages_are_escaped_even_in_pipes(
    start: Start, daemon: FakeDaemon, encoding: str
) -> None:
    process = start("node", "show", "\x1b]0;owned\x07", env={**os.environ, "PYTHONIOENCODING": encoding})
    assert rb"\x1b]0;owned\x07" in process.communicate(timeout=20)[1]


def test_slurm_commands_escape_control_characters() -> None:
    program = "import sys; from taskd.integrations.slurm.main import main; main(sys.argv[1:])"
    command = [sys.executable, "-c", program, "sbatch", "/nowhere/\x1b[2J"]
    assert rb"/nowhere/\x1b[2J" in subprocess.run(command, capture_output=True, timeout=20, check=False).stderr
