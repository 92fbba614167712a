"""Queries the cluster through the local service's taskd, which may need sudo and be a different version."""

import json
import time
from collections.abc import Callable
from typing import Any

from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.shell import MachineFailed

POLL_S = 0.5

Node = dict[str, Any]


def list_nodes(local_machine: ManagedMachine) -> list[Node]:
    """Return all nodes known to the cluster. Raises MachineFailed."""
    return [json.loads(line) for line in local_machine.taskd("node", "list", "--json").splitlines()]


def is_connected(node: Node) -> bool:
    return node["state"] not in ("lost", "stopped")


def connected_node(nodes: list[Node], name: str, role: str) -> Node | None:
    for node in nodes:
        if node["name"] == name and role in node["roles"] and is_connected(node):
            return node
    return None


def wait_for_nodes(
    local_machine: ManagedMachine, is_done: Callable[[list[Node]], bool], timeout_s: float
) -> list[Node]:
    """Poll the node list until it satisfies `is_done` or the timeout expires, and return it.

    The list is empty while there is no leader.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            nodes = list_nodes(local_machine)
        except MachineFailed:
            nodes = []
        if is_done(nodes) or time.monotonic() > deadline:
            return nodes
        time.sleep(POLL_S)
