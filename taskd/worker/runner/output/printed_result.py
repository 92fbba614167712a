"""Parses a JSON object on the last line of stdout as the result of an `--each` task that writes no result file."""

from msgspec.structs import replace

from taskd.core.tasks.spec import Report
from taskd.util.formats.python_json import to_standard_json

LINE_BYTES_MAX = 4 << 10
NOT_A_RESULT = (
    "the last line of output is not a JSON object of at most 4 KiB on one line, so it is not a result: "
    "print it with json.dumps, or write it to $TASKD_RESULT_FILE"
)


def parse_printed_result(stdout_tail: bytes) -> bytes:
    """Return the result that a command printed as a JSON object on its last line of stdout, or b"".

    A line longer than LINE_BYTES_MAX is ignored.
    """
    line = _last_line(stdout_tail)
    if not line.startswith(b"{") or len(line) > LINE_BYTES_MAX:
        return b""
    try:
        return to_standard_json(line)
    except ValueError, RecursionError:
        return b""


def with_printed_result(report: Report) -> Report:
    """Return `report` with the JSON object on the last line of stdout, if any, as the task's result.

    A line that ends in "}" but is not a valid result adds a warning instead.
    """
    if result := parse_printed_result(report.stdout_tail):
        return replace(report, result=result)
    if not _last_line(report.stdout_tail).endswith(b"}"):
        return report
    return replace(report, warnings=(*report.warnings, NOT_A_RESULT))


def _last_line(output: bytes) -> bytes:
    """Return the last non-blank line. Carriage returns, as printed by progress bars, count as line breaks."""
    return output.rstrip().rpartition(b"\n")[2].rpartition(b"\r")[2].lstrip()
