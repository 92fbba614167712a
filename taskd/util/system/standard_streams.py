"""Makes a CLI's stdout and stderr safe to write to, regardless of what it inherited.

This is also the single place that stops other users' control sequences from reaching a terminal. Text and colors pass
through, and other control characters are escaped. Pipes are filtered too, because they often end at a terminal. Bytes
written directly to `buffer` are not filtered: use TerminalFilter for those.
"""

import codecs
import errno
import io
import os
import re
import select
import sys
from typing import Any, TextIO

# Longer than any color sequence. Limits how much text is buffered.
_PARAMETERS_CHARS_MAX = 64
_PARAMETERS = rf"[0-9;:]{{0,{_PARAMETERS_CHARS_MAX}}}"

# Harmless: colors (SGR), erase line, tab, line feed, carriage return and backspace. C1 controls are escaped too,
# because they are short forms of control sequences. Invalid UTF-8 has already been escaped.
_CONTROL = re.compile(rf"(?P<harmless>\x1b\[{_PARAMETERS}[mK])|[\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_INCOMPLETE_SEQUENCE = re.compile(rf"\x1b(?:\[{_PARAMETERS})?")
_VIRTUAL_TERMINAL_PROCESSING = 4  # The Windows console mode that enables color sequences.


def prepare_standard_streams() -> None:
    """Replace stdout and stderr with streams that escape control sequences and write fully or raise OSError.

    Python's default streams lose bytes on a non-blocking pipe, and after a short write with PYTHONUNBUFFERED.
    """
    if sys.stdout is None:  # stdout was closed. Writes must fail, and a socket must not reuse its descriptor.
        _open_null_device(1, os.O_RDONLY)
    if sys.stderr is None:
        _open_null_device(2, os.O_WRONLY)
    sys.stdout = _text_stream(1, sys.stdout)
    sys.stderr = _text_stream(2, sys.stderr)


def discard(stream: TextIO) -> None:
    """Redirect a failed stream to the null device, so that flushing it at exit does not fail again."""
    _open_null_device(stream.fileno(), os.O_WRONLY)


def unescaped_stream(stream: TextIO) -> TextIO:
    """Return a non-escaping stream for the same file. The caller must escape all text from other users."""
    stream.flush()
    return io.TextIOWrapper(_writer(stream.fileno()), encoding=stream.encoding, errors=stream.errors)


class TerminalFilter:
    """Escapes control characters in a byte stream that arrives in arbitrary chunks. The output is UTF-8."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        self._partial_sequence = ""  # an incomplete control sequence from the previous chunk

    def feed(self, data: bytes) -> bytes:
        """Filter a chunk and return the printable bytes. An incomplete sequence or character is buffered for the next
        call.
        """
        text = self._partial_sequence + self._decoder.decode(data)
        escape_start = text.rfind("\x1b")
        is_incomplete = escape_start >= 0 and _INCOMPLETE_SEQUENCE.fullmatch(text, escape_start) is not None
        self._partial_sequence = text[escape_start:] if is_incomplete else ""
        return _escape_controls(text[:escape_start] if is_incomplete else text).encode()

    def finish(self) -> bytes:
        """Return any buffered text at the end of the stream."""
        text = self._partial_sequence + self._decoder.decode(b"", final=True)
        self._partial_sequence = ""
        return _escape_controls(text).encode()


def _escape_controls(text: str) -> str:
    """Replace control characters with visible hex escapes, except harmless ones such as colors and line feeds."""

    def escape(match: re.Match[str]) -> str:
        if match["harmless"]:
            return match[0]
        return f"\\x{ord(match[0]):02x}"

    return _CONTROL.sub(escape, text)


def _open_null_device(descriptor: int, flags: int) -> None:
    """Point `descriptor` at the null device."""
    opened = os.open(os.devnull, flags)
    if opened != descriptor:
        os.dup2(opened, descriptor)
        os.close(opened)


def _text_stream(descriptor: int, original: Any) -> TextIO:
    """Create an escaping text stream for `descriptor` to replace `original`, which may be None."""
    encoding = original.encoding if original else "utf-8"
    if sys.platform == "win32":
        encoding = "utf-8"  # For pipes, Python would use a code page, which is wrong for JSON.
        _enable_colors(descriptor)
        # For a console on descriptor 1 or 2, Click would write directly and bypass escaping.
        descriptor = os.dup(descriptor)
    return _EscapingStream(
        _writer(descriptor),
        # Click would replace an ASCII stream with a UTF-8 stream that escapes nothing.
        encoding="utf-8" if codecs.lookup(encoding).name == "ascii" else encoding,
        errors="backslashreplace",  # The locale's encoding may not cover all characters in task names.
        newline="\n",  # Same output on all platforms.
        line_buffering=original is None or original.line_buffering or original.write_through,
    )


def _enable_colors(descriptor: int) -> None:
    """Enable colors on a Windows console, which would otherwise print the control sequences literally."""
    if sys.platform == "win32" and os.isatty(descriptor):
        import ctypes  # noqa: PLC0415  # only needed on Windows
        import msvcrt  # noqa: PLC0415  # only exists on Windows

        handle = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))
        mode = ctypes.c_ulong()
        if ctypes.windll.kernel32.GetConsoleMode(handle, ctypes.byref(mode)):
            ctypes.windll.kernel32.SetConsoleMode(handle, mode.value | _VIRTUAL_TERMINAL_PROCESSING)


def _writer(descriptor: int) -> io.BufferedWriter:
    """Return a buffered writer that blocks while a pipe is full and never closes `descriptor`."""
    if sys.platform == "win32" and os.isatty(descriptor):
        return open(descriptor, "wb", closefd=False)  # For a console, `open` converts UTF-8 to what Windows needs.
    return io.BufferedWriter(_BlockingFile(descriptor, "w", closefd=False))


class _EscapingStream(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        super().write(_escape_controls(text))
        return len(text)


class _BlockingFile(io.FileIO):
    """Blocks while the pipe is full, even if another process has set O_NONBLOCK on it."""

    def write(self, data: Any, /) -> int:
        """Write to stdout or stderr, waiting while the pipe is full even if another process set O_NONBLOCK."""
        while True:
            try:
                written: int | None = super().write(data)
            except OSError as error:
                if sys.platform == "win32" and error.errno == errno.EINVAL:  # The reader closed the pipe.
                    raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None
                raise
            if written is not None:
                return written
            select.select([], [self], [])
