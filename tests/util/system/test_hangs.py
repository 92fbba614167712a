"""Which processes count as hung."""

import asyncio
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from taskd.util.system import hangs
from taskd.util.system.hangs import HangDetector
from tests.support.runner_harness import until

pytestmark = pytest.mark.usefixtures("quick_hangs")


@contextmanager
def running(script: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sh", "-c", script]) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("script", ["while :; do :; done", "while :; do sleep 0.1; done"], ids=["busy", "slow"])
async def test_busy_or_slow_process_counts_as_hung_only_after_sigstop(script: str) -> None:
    hung = asyncio.Event()
    with running(script) as process, closing(HangDetector(lambda: 1, hung.set, process.pid)) as detector:
        await until(lambda: hung.is_set() or detector.waited_s > 1.2 * hangs.HANG_TIMEOUT_S)
        assert not hung.is_set()
        process.send_signal(signal.SIGSTOP)
        await until(hung.is_set)


async def test_time_while_hang_detector_is_suspended_does_not_count_toward_timeout() -> None:
    hung = asyncio.Event()
    with closing(HangDetector(lambda: 1, hung.set)) as detector:
        await until(lambda: detector.waited_s > 0)
        before_s = detector.waited_s
        time.sleep(hangs.HANG_TIMEOUT_S)  # noqa: ASYNC251  # This is the suspension.
        await until(lambda: detector.waited_s > before_s)
        assert not hung.is_set()
