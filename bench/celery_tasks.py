"""Celery tasks for `make bench NAME=celery`. BENCH_REDIS is the path of the Redis socket."""

import os
import time

from celery import Celery

_REDIS = f"redis+socket://{os.environ['BENCH_REDIS']}"
app = Celery(broker=_REDIS, backend=_REDIS)


def _noop() -> None:
    """Do nothing, so that only the overhead is measured."""


def _wait_one_second() -> None:
    """Simulate a request to a slow service."""
    time.sleep(1)


# With acks_late, Celery retains a task until it has run, as taskd does.
noop = app.task(_noop, acks_late=True)
wait_one_second = app.task(_wait_one_second, acks_late=True)
