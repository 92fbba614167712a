"""Makes stdout and stderr of a command line program safe to write to, whatever it has inherited.

This is also the one place that keeps control sequences of other users away from a terminal. Text and colours pass, and
other control characters are escaped. That holds for pipes too, because they often end at a terminal. Only bytes that
are written to `buffer` stay as they are: for those, there is TerminalFilter.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
import re
import select
import sys
from typing import Any, TextIO

# Longer than any colour sequence. This limits the text that is held back.
_PARAMETERS_CHARS_MAX = 64
_PARAMETERS = rf"[0-9;:]{{0,{_PARAMETERS_CHARS_MAX}}}"

# Harmless: colours (SGR), erasing a line, tab, line feed, carriage return and backspace. C1 controls are escaped too,
# because they are short forms of control sequences. Bytes that are not UTF-8 have been escaped before.
_CONTROL = re.compile(rf"(?P<harmless>\x1b\[{_PARAMETERS}[mK])|[\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_BEGUN = re.compile(rf"\x1b(?:\[{_PARAMETERS})?")
_VIRTUAL_TERMINAL_PROCESSING = 4  # The mode in which a console of Windows understands colour sequences.


def prepare_standard_streams() -> None:
    """After this, a write is complete or raises OSError, and control sequences in text are escaped.

    Python's own streams lose bytes: with PYTHONUNBUFFERED after a short write, and on a pipe that does not block.
    """
    if sys.stdout is None:  # stdout was closed. Writes must fail, and no socket may get its descriptor.
        _open_null_device(1, os.O_RDONLY)
    if sys.stderr is None:
        _open_null_device(2, os.O_WRONLY)
    sys.stdout = _text_stream(1, sys.stdout)
    sys.stderr = _text_stream(2, sys.stderr)


def discard(stream: TextIO) -> None:
    """Drop the buffer of a stream that has failed, and all that follows. Otherwise it would fail again at exit."""
    _open_null_device(stream.fileno(), os.O_WRONLY)


def unescaped(stream: TextIO) -> TextIO:
    """A stream to the same file that does not escape. The caller must escape all text from other users."""
    stream.flush()
    return io.TextIOWrapper(_writer(stream.fileno()), encoding=stream.encoding, errors=stream.errors)


class TerminalFilter:
    """Filters one stream of bytes that arrives in any pieces. The result is UTF-8 text."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        self._partial_sequence = ""  # the start of a control sequence whose end has not arrived

    def feed(self, data: bytes) -> bytes:
        """Take in bytes and return what can be printed. An incomplete sequence or character is held back."""
        text = self._partial_sequence + self._decoder.decode(data)
        begin = text.rfind("\x1b")
        is_begun = begin >= 0 and _BEGUN.fullmatch(text, begin) is not None
        self._partial_sequence = text[begin:] if is_begun else ""
        return _escaped(text[:begin] if is_begun else text).encode()

    def end(self) -> bytes:
        """Return the text that was held back, because no more bytes follow."""
        text = self._partial_sequence + self._decoder.decode(b"", final=True)
        self._partial_sequence = ""
        return _escaped(text).encode()


def _escaped(text: str) -> str:
    """Replace control characters with visible hex escapes, except harmless ones such as colours and line feeds."""

    def escape(found: re.Match[str]) -> str:
        if found["harmless"]:
            return found[0]
        return f"\\x{ord(found[0]):02x}"

    return _CONTROL.sub(escape, text)


def _open_null_device(number: int, flags: int) -> None:
    """Make the descriptor `number` refer to the null device."""
    opened = os.open(os.devnull, flags)
    if opened != number:
        os.dup2(opened, number)
        os.close(opened)


def _text_stream(number: int, old: Any) -> TextIO:
    """A stream for the descriptor `number` that escapes control characters. It replaces `old`, which may be None."""
    encoding = old.encoding if old else "utf-8"
    if sys.platform == "win32":
        encoding = "utf-8"  # For pipes, Python would use a code page, which is wrong for JSON.
        _enable_colours(number)
        number = os.dup(number)  # Click would write to a console on descriptor 1 or 2 itself, without escaping.
    return _EscapingStream(
        _writer(number),
        # Click would replace an ASCII stream by one of its own with UTF-8, which escapes nothing.
        encoding="utf-8" if codecs.lookup(encoding).name == "ascii" else encoding,
        errors="backslashreplace",  # The encoding of the locale may lack characters of task names.
        newline="\n",  # The output is the same on all systems.
        line_buffering=old is None or old.line_buffering or old.write_through,
    )


def _enable_colours(number: int) -> None:
    """Let a console of Windows show colours. Otherwise it prints their control sequences as text."""
    if sys.platform == "win32" and os.isatty(number):
        import ctypes  # noqa: PLC0415  # only needed on Windows
        import msvcrt  # noqa: PLC0415  # only exists on Windows

        handle = ctypes.c_void_p(msvcrt.get_osfhandle(number))
        mode = ctypes.c_ulong()
        if ctypes.windll.kernel32.GetConsoleMode(handle, ctypes.byref(mode)):
            ctypes.windll.kernel32.SetConsoleMode(handle, mode.value | _VIRTUAL_TERMINAL_PROCESSING)


def _writer(number: int) -> io.BufferedWriter:
    """A buffered writer that waits while a pipe is full, and never closes the descriptor `number`."""
    if sys.platform == "win32" and os.isatty(number):
        return open(number, "wb", closefd=False)  # For a console, `open` converts UTF-8 to what Windows needs.
    return io.BufferedWriter(_BlockingFile(number, "w", closefd=False))


class _EscapingStream(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        super().write(_escaped(text))
        return len(text)


class _BlockingFile(io.FileIO):
    """Blocks while the pipe is full, even if another process has set O_NONBLOCK on it."""

    def write(self, data: Any, /) -> int:
        while True:
            try:
                written: int | None = super().write(data)
            except OSError as error:
                if sys.platform == "win32" and error.errno == errno.EINVAL:  # The reader has closed the pipe.
                    raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None
                raise
            if written is not None:
                return written
            select.select([], [self], [])
