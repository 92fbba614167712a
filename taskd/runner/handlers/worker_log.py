"""Writes the records of handlers to the worker's log, at a limited rate."""

from __future__ import annotations

import logging
import time

from taskd.net.token_bucket import TokenBucket
from taskd.runner.base import say
from taskd.runner.handlers.messages import Logged

RECORDS_PER_S = 200
RECORDS_AT_ONCE = 2000


class HandlerLog:
    """The records of all handler processes of a worker. The task's output also has those that are dropped here."""

    def __init__(self) -> None:
        self._bucket = TokenBucket(RECORDS_PER_S, RECORDS_AT_ONCE, time.monotonic())
        self._dropped = 0

    def write(self, record: Logged) -> None:
        if not self._bucket.take(time.monotonic()):
            self._dropped += 1
            return
        fields: dict[str, object] = {"handler": record.handler, "task": record.task_id} if record.task_id else {}
        if self._dropped:
            fields["records_dropped"] = self._dropped
            self._dropped = 0
        # The text is a field, because the log has fixed events, and escapes the values of fields.
        if record.logger:
            level = min(max(record.level // 10 * 10, logging.DEBUG), logging.ERROR)
            say(level, "handler log", **fields, logger=record.logger, text=record.text)
        else:
            say(logging.WARNING, "a call has failed", **fields, error=record.text)
