"""Converts a task's outcome to a human-readable message and a shell exit code."""

from collections import Counter

from taskd.cli.output import sanitize, short, warn
from taskd.client.arrays import is_array
from taskd.client.request import Json
from taskd.errors import NO_RESPONSE_TYPE

TIMED_OUT = 124  # as in `timeout`
OUTPUT_MISSING = 125  # Output or files are missing. `timeout` and `env` use this code for their own failures.
WARNINGS_SHOWN_MAX = 10
LINE_BREAK = "\n"  # The message for a failed installation has several lines.
# Linux signal names, starting at 1. The `signal` module has different numbers on a macOS or Windows client.
SIGNALS = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT "
    "CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
)


def exit_code_for_result(result: Json) -> int:
    """Return the exit code for a result: the task's own if it has one, or 128 + N for signal N."""
    if result["state"] == "succeeded":
        return 0
    if result["state"] == "timed_out":
        return TIMED_OUT
    if result["exit_code"]:
        return int(result["exit_code"])
    if result["signal"]:
        return 128 + int(result["signal"])
    return 1


def outcome_text(result: Json) -> str:
    """Summarize a task's outcome, such as "exit code 7: no such file" or "ValueError: bad input"."""
    state = result["state"]
    error = result.get("error")
    reason = result.get("reason")
    if state == "succeeded":
        return "succeeded"
    no_response_text = f"; {sanitize(error['message'])}" if error and error.get("type") == NO_RESPONSE_TYPE else ""
    if state == "timed_out":
        return f"ran longer than its --timeout{no_response_text}"
    if state == "expired":
        return "did not start before its --deadline"
    if state == "cancelled" and result.get("reason_code") == "administrator":
        return f"was {sanitize(result['reason'])}{no_response_text}"
    if state == "cancelled":
        return "was cancelled" + (f": {reason}" if reason else "") + no_response_text
    if result["exit_code"]:
        return f"exit code {result['exit_code']}" + (f": {sanitize(reason, LINE_BREAK)}" if reason else "")
    if reason:  # `reason` explains why the task got no further attempt. The last attempt's outcome was not the cause.
        return sanitize(reason)
    if error and error.get("type"):
        message = sanitize(error.get("message") or "", "\n\t")
        return f"{sanitize(error['type'])}: {message}" if message else sanitize(error["type"])
    if result["signal"]:
        return f"killed by signal {signal_text(result['signal'])}"
    return str(state).replace("_", " ")


def task_outcome_text(result: Json) -> str:
    """Return `outcome_text` prefixed with the task's ID and name."""
    name = f" ({sanitize(result['name'])})" if result.get("name") else ""
    kind = "sweep" if is_array(result["id"]) else "task"
    return f"{kind} {short(result['id'], result['array'], result['index'])}{name}: {outcome_text(result)}"


def print_warnings(counts: Counter[str]) -> None:
    """Print each distinct task warning to stderr, with the number of tasks that have it."""
    for text, count in counts.most_common(WARNINGS_SHOWN_MAX):
        warn(sanitize(text if count == 1 else f"{count:,} tasks: {text}"))
    if len(counts) > WARNINGS_SHOWN_MAX:
        warn(f"and {len(counts) - WARNINGS_SHOWN_MAX:,} other warnings: `taskd show ID` prints a task's warnings")


def signal_text(number: int) -> str:
    names = dict(enumerate(SIGNALS.split(), 1))
    return f"{number} (SIG{names[number]})" if number in names else str(number)
