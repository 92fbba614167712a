"""Log output: one readable line per event, safe from injection, and free of secrets."""

import io
import json
import logging
import os
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.daemon.logs import VALUE_CHARS_MAX, escape, log, set_level, set_up_logging


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    names = ("", "taskd", "zeroconf", "aiohttp.access")
    levels = {name: logging.getLogger(name).level for name in names}
    handlers = logging.getLogger().handlers[:]
    yield
    logging.getLogger().handlers[:] = handlers
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)


def capture_log(format: str, level: str = "info") -> io.StringIO:
    """Configure logging to write to the returned in-memory stream."""
    stream = io.StringIO()
    set_up_logging(level, format, {}, stream)
    return stream


def without_time(stream: io.StringIO) -> str:
    time, _, rest = stream.getvalue().partition(" ")
    assert datetime.fromisoformat(time).tzinfo is not None
    return rest


def test_text_line_has_time_level_message_and_fields():
    stream = capture_log("text")
    log("warning", "worker lost", worker="a", open=3, reason="connection reset", after_s=2.5000001, by=None)
    assert without_time(stream) == 'warning worker lost worker=a open=3 reason="connection reset" after_s=2.5 by=None\n'


def test_json_format_writes_one_object_per_line():
    stream = capture_log("json")
    log("info", "worker registered", worker="ä\n", slots=2, share=0.5, odd=float("nan"), level="mine", event="mine")
    logging.getLogger("zeroconf").error("no %s", "route")
    first, second = map(json.loads, stream.getvalue().splitlines())
    assert first.pop("time").endswith("Z")
    assert first == {
        "level": "info", "event": "worker registered", "worker": "ä\n", "slots": 2, "share": 0.5, "odd": "nan",
    }  # fmt: skip
    assert (second["level"], second["event"]) == ("error", "zeroconf: no route")


@pytest.mark.parametrize("format", ["text", "json"])
def test_untrusted_text_cannot_inject_log_line(format):
    stream = capture_log(format)
    evil = 'x" level=error\n2026-01-01 error you were hacked \x1b[2J\r\u2028\x85\u202e'
    log("info", evil, peer=evil)
    logging.getLogger("aiohttp.server").error("bad request %s", evil)
    out = stream.getvalue()
    assert out.count("\n") == 2
    assert all(char.isprintable() for char in out.replace("\n", ""))


@given(st.text())
def test_escape_always_returns_printable_text(text):
    assert escape(text).isprintable()


@given(name=st.text(), value=st.text())
def test_text_record_is_always_single_line(name, value):
    stream = capture_log("text")
    log("info", name, value=value)
    line, end, rest = stream.getvalue().partition("\n")
    assert line.isprintable()
    assert (end, rest) == ("\n", "")


def test_ambiguous_values_are_quoted():
    stream = capture_log("text")
    log("info", "e", a="", b="x y", c="a=b", d='say "no"', e="back\\slash", f="/plain/päth", g="tab\t")
    assert without_time(stream) == (
        r'info e a="" b="x y" c="a=b" d="say \"no\"" e="back\\slash" f=/plain/päth g="tab\t"' + "\n"
    )


@pytest.mark.parametrize("format", ["text", "json"])
def test_keys_and_raw_bytes_are_redacted(format):
    stream = capture_log(format)
    key = "taskd-scheduler-key-v1:c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LTEyMzQ"
    log("info", f"read {key}", key=key, error=ValueError(key), secret=b"s" * 32, id=b"\x01\xff")
    try:
        raise ValueError(key)
    except ValueError:
        logging.getLogger("taskd.transport").exception("it broke")
    out = stream.getvalue()
    assert "c2VjcmV0" not in out
    assert "taskd-scheduler-key-v1:" in out
    assert "ssss" not in out
    assert "(32 bytes)" in out
    assert "01ff" in out


def test_long_values_are_truncated():
    stream = capture_log("text")
    log("info", "e", value="x" * 100_000)
    assert len(stream.getvalue()) < VALUE_CHARS_MAX + 100


def test_traceback_is_indented_and_escaped():
    stream = capture_log("text")
    try:
        raise ValueError("first\n2026-01-01 info forged\x1b[2J")
    except ValueError:
        logging.getLogger("taskd.transport").exception("it broke")
    first, *rest = stream.getvalue().splitlines()
    assert first.endswith("error taskd.transport: it broke")
    assert r"    2026-01-01 info forged\x1b[2J" in rest
    assert all(line.startswith("    ") for line in rest)


def test_json_format_puts_traceback_in_field():
    stream = capture_log("json")
    try:
        raise ValueError("first\nsecond")
    except ValueError:
        logging.getLogger("asyncio").exception("it broke")
    (line,) = stream.getvalue().splitlines()
    assert json.loads(line)["traceback"].endswith("ValueError: first\nsecond")


def test_level_filters_records_and_can_change_at_runtime():
    stream = capture_log("text", "warning")
    log("info", "unheard")
    set_level("debug")
    log("debug", "heard")
    assert without_time(stream) == "debug heard\n"
    with pytest.raises(KeyError):
        log("loud", "no such level")


def test_library_noise_is_suppressed():
    stream = capture_log("text", "debug")
    logging.getLogger("aiohttp.access").info("GET /")
    logging.getLogger("zeroconf").warning("interface gone")
    logging.getLogger("asyncio").debug("using selector")
    assert stream.getvalue() == ""
    logging.getLogger("asyncio").warning("slow callback")
    assert without_time(stream) == "warning asyncio: slow callback\n"


@pytest.mark.parametrize(
    ("format", "expected"),
    [
        ("auto", "<4>warning worker lost worker=a\n<3>error taskd.transport: it broke\n<3>    "),
        ("json", '<4>{"time": '),
    ],
)
def test_journald_output_has_priority_prefix(tmp_path, format, expected):
    path = tmp_path / "journal"
    with path.open("w") as stream:
        status = os.fstat(stream.fileno())
        set_up_logging("info", format, {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}, stream)
        log("warning", "worker lost", worker="a")
        try:
            raise ValueError("x")
        except ValueError:
            logging.getLogger("taskd.transport").exception("it broke")
    assert path.read_text().startswith(expected)
    assert all(line.startswith(("<4>", "<3>")) for line in path.read_text().splitlines())


def test_non_journald_stream_gets_timestamps(tmp_path: Path):
    # As in a shell started from a service: JOURNAL_STREAM is inherited, but stderr is a different stream.
    path = tmp_path / "log"
    with path.open("w") as stream:
        set_up_logging("info", "auto", {"JOURNAL_STREAM": "1:2", "INVOCATION_ID": "x"}, stream)
        log("info", "started")
    assert path.read_text().startswith("20")


def test_write_errors_are_ignored(capsys):
    with open("/dev/full", "w") as stream:
        set_up_logging("info", "text", {}, stream)
        log("info", "started")
        stream_errors = capsys.readouterr().err
        set_up_logging("info", "text", {}, io.StringIO())
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    assert stream_errors == ""


def test_log_lines_are_dropped_and_counted_while_pipe_is_full():
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb", buffering=0) as reader, open(write_fd, "w") as stream:
        set_up_logging("info", "json", {}, stream)
        for number in range(10_000):
            log("info", "refused", number=number)
        written = reader.read(1 << 20).splitlines()
        log("info", "later")
        notice, later = map(json.loads, reader.read(1 << 20).splitlines())
    assert (notice["lines"], later["event"]) == (10_000 - len(written), "later")
