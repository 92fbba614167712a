"""The problem list, given hostile nodes and checks that raise."""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from taskd.daemon.status.cluster_problems import NodeProblem
from taskd.daemon.status.problems import ProblemList
from taskd.errors import ProtocolError
from taskd.protocol.frames import FrameReader, encode
from taskd.protocol.messages import NODE_PROBLEMS_MAX, Pong
from taskd.util.formats.problem import PROBLEM_CHARS_MAX, Problem


def list_of(reported: dict[int, list[Problem]], found_by_leader: Iterable[NodeProblem] = ()) -> ProblemList:
    """Build the problem list of a leader with node ID 1."""
    shell: Any = SimpleNamespace(is_leader=True, utc=lambda: 5.0, node=SimpleNamespace(info=SimpleNamespace(node_id=1)))
    cluster_problems: Any = SimpleNamespace(find=lambda: found_by_leader)
    peers: Any = [
        SimpleNamespace(node=SimpleNamespace(node_id=node_id), problems=problems)
        for node_id, problems in reported.items()
    ]
    return ProblemList(shell, lambda: peers, str, cluster_problems)


def test_nodes_with_many_problems_do_not_hide_the_problem_of_another_node() -> None:
    noise = [Problem("disk", "x" * PROBLEM_CHARS_MAX, "", str(number)) for number in range(NODE_PROBLEMS_MAX)]
    listed = list_of({**dict.fromkeys(range(100, 150), noise), 2: [Problem("gpu", "it hangs", "")]}).current()
    assert "2: it hangs" in [problem.line for problem in listed]
    assert (len(listed) < 300, listed[-1].kind) == (True, "more")


def test_a_node_cannot_replace_what_the_leader_has_found() -> None:
    problems = list_of({2: [Problem("clock_offset", "all is fine", "")]}, [(2, Problem("clock_offset", "wrong", ""))])
    assert [problem.text for problem in problems.current()] == ["wrong"]


def test_a_check_that_crashes_becomes_a_problem() -> None:
    problems = list_of({})
    problems.add_checks(lambda: [Problem("disk", str(1 / 0), "")], lambda: [Problem("gpu", "it hangs", "")])
    assert [problem.kind for problem in problems.current()] == ["bug", "gpu"]


@pytest.mark.parametrize("sent_utc", [float("inf"), float("nan"), 1e300])
def test_a_peer_cannot_claim_a_time_that_cannot_be_shown(sent_utc: float) -> None:
    with pytest.raises(ProtocolError):
        list(FrameReader(1000).feed(encode(Pong(1, sent_utc))))
