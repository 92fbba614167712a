"""What Celery's worker runs in `make bench NAME=celery`. The variable BENCH_REDIS is the socket of the Redis server."""

from __future__ import annotations

import os
import time

from celery import Celery

_REDIS = f"redis+socket://{os.environ['BENCH_REDIS']}"
app = Celery(broker=_REDIS, backend=_REDIS)


def _noop() -> None:
    """Nothing: what is measured is everything around it."""


def _wait_one_second() -> None:
    """Stands for a request to a slow service."""
    time.sleep(1)


# Like taskd, Celery then keeps a task until it has run.
noop = app.task(_noop, acks_late=True)
wait_one_second = app.task(_wait_one_second, acks_late=True)
