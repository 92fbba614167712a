"""Presents workers and queues as the nodes and partitions that sinfo and scontrol show."""

import json
import re
from typing import NamedTuple

from taskd.client import endpoints
from taskd.client.request import Json
from taskd.client.transport import Transport
from taskd.util.formats.natural_order import natural_key

DEFAULT_PARTITION = "default"
# Jobs select these labels through options other than --constraint, or not at all.
_NON_FEATURE_LABELS = re.compile(r"(software|python|taskd)\..*|files|host|node")


class NodeState(NamedTuple):
    code: str
    name: str


IDLE = NodeState("idle", "idle")
MIXED = NodeState("mix", "mixed")
ALLOCATED = NodeState("alloc", "allocated")
DRAINING = NodeState("drng", "draining")
DRAINED = NodeState("drain", "drained")
DOWN = NodeState("down", "down")


class SlurmNode(NamedTuple):
    """A worker. Memory is in MiB. `reason` is why it accepts no jobs, or empty if it does."""

    name: str
    state: NodeState
    reason: str
    cpus: int
    cpus_used: int
    memory: int
    memory_used: int
    memory_free: int | None
    cpu_load: float | None
    gres: str
    gres_used: str
    features: list[str]


class Partition(NamedTuple):
    """A queue. Each queue may use all nodes."""

    name: str
    is_up: bool


def list_slurm_nodes(transport: Transport) -> list[SlurmNode]:
    nodes = json.loads(transport.request(endpoints.nodes()))["nodes"]
    workers = [_to_slurm_node(node) for node in nodes if "worker" in node["roles"]]
    return sorted(workers, key=lambda node: natural_key(node.name))


def list_partitions(transport: Transport) -> list[Partition]:
    """Return the default queue, followed by all queues that have settings or jobs."""
    queues = json.loads(transport.request(endpoints.queues()))["queues"]
    is_paused = {DEFAULT_PARTITION: False} | {queue["name"]: queue["paused"] for queue in queues}
    return [Partition(name, not paused) for name, paused in is_paused.items() if name != "notify"]


def _to_slurm_node(node: Json) -> SlurmNode:
    """Convert a worker node from the API to Slurm's terms and units."""
    capacity = node["capacity"]
    reserved = {name: min(amount, capacity.get(name, 0)) for name, amount in node["reserved"].items()}
    usage = node["usage"]
    is_down = node["state"] in ("lost", "stopped")
    return SlurmNode(
        name=node["name"],
        state=DOWN if is_down else _slurm_state(node),
        reason=node["state"] if is_down else _unavailable_reason(node),
        cpus=int(capacity.get("cpus", 0)),
        cpus_used=round(reserved.get("cpus", 0)),
        memory=int(capacity.get("memory", 0)) >> 20,
        memory_used=int(reserved.get("memory", 0)) >> 20,
        memory_free=usage["memory_available"] >> 20 if usage else None,
        cpu_load=usage["cpu_load"] * usage["cpus"] if usage else None,
        gres=_format_gres(capacity),
        gres_used=_format_gres(reserved),
        features=sorted(label for label in node["labels"] if not _NON_FEATURE_LABELS.fullmatch(label)),
    )


def _slurm_state(node: Json) -> NodeState:
    """Return the Slurm state of a connected worker, based on whether it accepts new jobs and how full it is."""
    if node["state"] != "up" or node["unavailable_reason"]:
        return DRAINING if node["running"] else DRAINED
    if not node["running"]:
        return IDLE
    is_full = node["running"] >= node["slots"] or node["reserved"].get("cpus", 0) >= node["capacity"].get("cpus", 0)
    return ALLOCATED if is_full else MIXED


def _unavailable_reason(node: Json) -> str:
    """Return why a connected worker accepts no jobs, or "" if it does. A drain without a message yields its state."""
    message: str = node["drain_reason"] or node["unavailable_reason"]
    if message or node["state"] == "up":
        return message
    return str(node["state"])


def _format_gres(amounts: dict[str, float]) -> str:
    """Format the generic resources among these amounts in Slurm syntax, such as `gpu:2`."""
    texts = []
    for name, amount in amounts.items():
        if amount and name not in ("cpus", "memory", "pids"):
            slurm_name = "gpu" if name == "gpus" else name
            texts.append(f"{slurm_name}:{amount:g}")
    return ",".join(texts) or "(null)"
