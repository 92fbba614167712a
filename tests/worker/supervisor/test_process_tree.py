"""Finding descendants, with and without the kernel's `children` lists in /proc."""

from __future__ import annotations

import os
import signal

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
