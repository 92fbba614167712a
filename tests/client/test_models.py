"""The classes of answers exist twice, because clients load nothing of the API's server. Both sides must agree."""

from __future__ import annotations

import ast
from pathlib import Path

import msgspec
import pytest
from msgspec import inspect

import taskd
from taskd.client import models
from taskd.schema import cluster, tasks, usage

PAIRS = (
    (tasks.AffectedTasks, models.AffectedTasks),
    (tasks.AttemptView, models.Attempt),
    (tasks.ErrorView, models.ErrorDetail),
    (tasks.Explanation, models.Explanation),
    (tasks.NodeFit, models.NodeFit),
    (tasks.OutputPart, models.OutputChunk),
    (tasks.TaskDetail, models.TaskDetail),
    (tasks.TaskPage, models.Page),
    (tasks.TaskResult, models.Result),
    (tasks.TaskView, models.Task),
    (cluster.ClusterView, models.Cluster),
    (cluster.HandlerView, models.Handler),
    (cluster.Handlers, models.Handlers),
    (cluster.Queues, models.Queues),
    (cluster.NodeView, models.Node),
    (cluster.UsageView, models.MachineUsage),
    (cluster.GpuView, models.Gpu),
    (cluster.NodeTask, models.RunningTask),
    (cluster.Nodes, models.Nodes),
    (cluster.SchedulerView, models.Scheduler),
    (usage.UsageReport, models.UsageReport),
    (usage.UsageRow, models.UsageRow),
)


def kinds(struct: type[msgspec.Struct]) -> dict[str, set[str]]:
    """The fields of a class, each with the kinds of JSON values that it may hold."""
    found = inspect.type_info(struct)
    assert isinstance(found, inspect.StructType)
    return {field.encode_name: _kinds(field.type) for field in found.fields}


def _kinds(kind: inspect.Type) -> set[str]:
    match kind:
        case inspect.UnionType():
            return set().union(*map(_kinds, kind.types))
        case inspect.LiteralType():
            return {"StrType"}
        case inspect.RawType():
            return {"AnyType"}
        case inspect.StructType():
            return {"DictType"}
    return {type(kind).__name__}


@pytest.mark.parametrize(("sent", "read"), PAIRS, ids=lambda side: side.__name__)
def test_clients_read_every_field_that_is_sent(sent: type[msgspec.Struct], read: type[msgspec.Struct]) -> None:
    expected, found = kinds(sent), kinds(read)
    assert found.keys() == expected.keys()
    for name, wanted in expected.items():
        assert "AnyType" in found[name] or found[name] == wanted, name


def test_only_paired_classes_share_a_name() -> None:
    """Within the server and the clients of the API."""
    names: list[str] = []
    for package in ("api", "client", "cli"):
        for path in (Path(taskd.__file__).parent / package).rglob("*.py"):
            names += [node.name for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ClassDef)]
    twice = {name for name in names if names.count(name) > 1}
    assert twice == {sent.__name__ for sent, read in PAIRS if sent.__name__ == read.__name__}
