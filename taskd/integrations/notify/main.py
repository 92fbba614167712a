"""Entry point of a `notify` task. Reads its job from standard input and the task results from TASKD_INPUTS.

Other users may see this program's output, and Apprise's log can contain the address, so only fixed strings are printed.
"""

import logging
import os
import re
import sys
from collections.abc import Iterator
from logging.handlers import BufferingHandler

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.client.responses import Result
from taskd.core.tasks.spec import Notification
from taskd.integrations.notify.message import MessageSubject, NotifyMessage, compose_message
from taskd.util.formats.notify_address import load_notify_service
from taskd.util.system import linux

LOG_RECORDS_MAX = 10_000
READ_TIMEOUT_S = 60.0  # With Apprise's default of 4 s, a slow server would receive a duplicate from every attempt.
# Failure causes, keyed by a pattern that matches Apprise's log.
CAUSES = {
    r"Connection refused": "the connection was refused",
    r"timed out": "the server did not respond in time. If it is only slow, it may still have received the message",
    r"Name or service not known|name resolution": "the host name is unknown on this worker",
    r"Network is unreachable|No route to host": "this worker cannot reach the server",
    r"CERTIFICATE_VERIFY_FAILED": "the server's certificate is not trusted",
    r"error=30\d\b": "the server redirects to another address. If it needs TLS, add an s, as in ntfys://",
    r"\(53[45], |error=40[13]\b": "the server rejected the password or token",
}
_STATUS = re.compile(r"(?:error=|Exception: \()([45]\d\d)\b")


class NotifyJob(Struct, frozen=True):
    """The standard input of this program; see worker/runner/notify.py."""

    notification: Notification
    subject: MessageSubject


class NotificationNotSent(Exception):
    """The message was not delivered. The error text never includes any part of the address."""


def main(_arguments: list[str]) -> None:
    """Run a `notify` task: summarize the results of the tasks that it waited for, and send the message.

    The job, which includes the secret destination address, is read from stdin.
    """
    linux.prctl(linux.PR_SET_DUMPABLE, 0)  # Other tasks of this user must not read the address from our memory.
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=NotifyJob)
    results = _read_results(os.environ["TASKD_INPUTS"])
    message = compose_message(job.subject, results, only_failures=job.notification.only_failures)
    if message is None:
        sys.stdout.write("no message is needed\n")
        return
    sys.stdout.write(f"{message.title}\n{message.body}\n")
    try:
        send(message, job.notification.address)
    except NotificationNotSent as error:
        sys.exit(f"the message was not sent: {error}")


def _read_results(path: str) -> Iterator[Result]:
    """Yield the results without their large fields, because an array can have a million tasks."""
    decode = msgspec.json.Decoder(Result).decode
    with open(path, "rb") as file:
        for result in map(decode, file):
            if result.index is None:
                yield replace(result, result=None)
            else:
                error = replace(result.error, traceback="") if result.error is not None else None
                array = sys.intern(result.array or "")
                yield replace(result, id="", array=array, name="", result=None, files=None, error=error)


def send(message: NotifyMessage, address: str) -> None:
    """Send a message. Raises NotificationNotSent."""
    import apprise  # noqa: PLC0415 # Not needed when there is nothing to send.

    apprise.URLBase.socket_read_timeout = READ_TIMEOUT_S  # The address can override this.
    log = BufferingHandler(LOG_RECORDS_MAX)
    logger = logging.getLogger("apprise")
    logger.addHandler(log)
    logger.setLevel(logging.DEBUG)
    try:
        service = load_notify_service(address)
    except ValueError as error:
        raise NotificationNotSent(error) from None
    kind = {
        "succeeded": apprise.NotifyType.SUCCESS,
        "failed": apprise.NotifyType.FAILURE,
        "cancelled": apprise.NotifyType.WARNING,
    }[message.verdict]
    if not apprise.Apprise(service).notify(message.body, message.title, kind, apprise.NotifyFormat.TEXT):
        raise NotificationNotSent(f"{service.service_name}: {_failure_cause(log.buffer)}")


def _failure_cause(records: list[logging.LogRecord]) -> str:
    """Explain a failure by searching Apprise's log for known patterns, without quoting the log."""
    text = "\n".join(record.getMessage() for record in records)
    for pattern, cause in CAUSES.items():
        if re.search(pattern, text):
            return cause
    if status := _STATUS.search(text):
        return f"the server responded with status {status[1]}"
    return "the server did not accept the message. To see why, try the address with: apprise -vv -b test ADDRESS"
