"""The problem list, given hostile nodes and checks that raise."""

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


def make_problem_list(reported: dict[int, list[Problem]], found_by_leader: Iterable[NodeProblem] = ()) -> ProblemList:
    """Build the problem list of a leader with node ID 1."""
    shell: Any = SimpleNamespace(is_leader=True, utc=lambda: 5.0, node=SimpleNamespace(info=SimpleNamespace(node_id=1)))
    cluster_problems: Any = SimpleNamespace(find=lambda: found_by_leader)
    peers: Any = [
        SimpleNamespace(node=SimpleNamespace(node_id=node_id), problems=problems)
        for node_id, problems in reported.items()
    ]
    return ProblemList(shell, lambda: peers, str, cluster_problems)


def test_nodes_reporting_many_status_problems_do_not_crowd_out_other_nodes() -> None:
    noise = [Problem("disk", "x" * PROBLEM_CHARS_MAX, "", str(number)) for number in range(NODE_PROBLEMS_MAX)]
    listed = make_problem_list({**dict.fromkeys(range(100, 150), noise), 2: [Problem("gpu", "it hangs", "")]}).current()
    assert "2: it hangs" in [problem.line for problem in listed]
    assert (len(listed) < 300, listed[-1].kind) == (True, "more")


def test_node_cannot_override_clock_offset_warning_raised_by_leader() -> None:
    problems = make_problem_list(
        {2: [Problem("clock_offset", "all is fine", "")]}, [(2, Problem("clock_offset", "wrong", ""))]
    )
    assert [problem.text for problem in problems.current()] == ["wrong"]


def test_crashing_health_check_is_reported_as_bug_and_others_still_run() -> None:
    problems = make_problem_list({})
    problems.add_checks(lambda: [Problem("disk", str(1 / 0), "")], lambda: [Problem("gpu", "it hangs", "")])
    assert [problem.kind for problem in problems.current()] == ["bug", "gpu"]


@pytest.mark.parametrize("sent_utc", [float("inf"), float("nan"), 1e300])
def test_out_of_range_peer_timestamp_is_rejected(sent_utc: float) -> None:
    with pytest.raises(ProtocolError):
        list(FrameReader(1000).feed(encode(Pong(1, sent_utc))))
