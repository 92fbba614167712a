"""A pool whose threads all exist from the start, so that it works when the machine can start no more."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

THREADS = min(32, (os.cpu_count() or 1) + 4)  # as in the default pool of asyncio


def started_thread_pool(threads: int = THREADS, name: str = "") -> ThreadPoolExecutor:
    """Create a pool, and force it to start all its threads now by keeping each of them busy.

    An ordinary pool starts a thread when a call needs one, and raises RuntimeError in the caller if that fails.
    """
    pool = ThreadPoolExecutor(threads, thread_name_prefix=name)
    all_started = threading.Event()
    with suppress(RuntimeError):  # The limit is reached already. The pool starts the rest when it needs them.
        for _ in range(threads):
            pool.submit(all_started.wait)
    all_started.set()
    return pool
