"""A thread pool that starts all its threads up front, so that it still works once the thread limit is reached."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

THREADS = min(32, (os.cpu_count() or 1) + 4)  # same as asyncio's default pool


def prestarted_thread_pool(threads: int = THREADS, name: str = "") -> ThreadPoolExecutor:
    """Create a pool and force all its threads to start now by keeping each one busy.

    A regular pool starts threads on demand, and raises RuntimeError in the caller if that fails.
    """
    pool = ThreadPoolExecutor(threads, thread_name_prefix=name)
    all_started = threading.Event()
    with suppress(RuntimeError):  # Already at the thread limit. The pool starts the rest on demand.
        for _ in range(threads):
            pool.submit(all_started.wait)
    all_started.set()
    return pool
