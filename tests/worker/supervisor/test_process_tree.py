"""Finding descendants, with and without the kernel's `children` lists in /proc."""

import os
import select
import signal
import subprocess
import sys
import time

import pytest

from taskd.worker.supervisor import process_tree
from tests.support.runner_harness import spawn_shell


@pytest.mark.parametrize("has_lists", sorted({False, process_tree._HAS_CHILDREN_LISTS}))
def test_descendants_include_grandchildren_after_their_parents(
    has_lists: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_tree, "_HAS_CHILDREN_LISTS", has_lists)
    with spawn_shell("setsid sleep 1000 & echo $!; wait") as parent:
        assert parent.stdout is not None
        grandchild = int(parent.stdout.readline())
        children, descendants = process_tree.children(), process_tree.descendants()
        os.kill(grandchild, signal.SIGKILL)
    assert (parent.pid in children, grandchild in children) == (True, False)
    assert descendants.index(parent.pid) < descendants.index(grandchild)


def test_process_is_running_until_its_pipes_are_closed() -> None:
    """The kernel frees an exiting process's memory before it closes its files. Until then, `gzip` has not seen EOF."""
    code = "import signal; kept = [b'x' * 4000 for _ in range(100_000)]; print(flush=True); signal.pause()"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.kill()
        while process_tree.is_running(process.pid):
            time.sleep(0.001)
        readable, _, _ = select.select([process.stdout], [], [], 0)
        assert readable
