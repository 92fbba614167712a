"""Workers presented as Slurm nodes."""

import pytest

from taskd.integrations.slurm.machines import _to_slurm_node

NODE = {"name": "lab1", "capacity": {"cpus": 4}, "reserved": {}, "usage": None, "labels": {}, "running": 0}


@pytest.mark.parametrize(
    ("state", "message", "closed", "reason"),
    [
        ("up", "", "", ""),
        ("up", "", "paused", "paused"),
        ("drained", "", "", "drained"),
        ("drained", "new disk", "", "new disk"),
        ("lost", "new disk", "", "lost"),
    ],
)
def test_slurm_node_reason_shows_why_worker_is_drained_paused_or_lost(
    state: str, message: str, closed: str, reason: str
):
    assert (
        _to_slurm_node(NODE | {"state": state, "drain_reason": message, "unavailable_reason": closed}).reason == reason
    )
