"""The daemon's thread pool on a machine that has reached its process limit."""

import threading

import pytest

from taskd.util.system.thread_pool import THREADS, prestarted_thread_pool


def test_calls_run_concurrently_when_no_new_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    barrier = threading.Barrier(THREADS, timeout=60)
    with prestarted_thread_pool() as pool:
        monkeypatch.setattr(threading.Thread, "start", fail_to_start)
        calls = [pool.submit(barrier.wait) for _ in range(2 * THREADS)]
        assert {call.result() for call in calls} == set(range(THREADS))
