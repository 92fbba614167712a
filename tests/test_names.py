"""Naming checks: unique class names, no unused names, no dynamic attribute lookups, and clock suffixes."""

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache

import pytest

from tests.support.modules import MODULES, ROOT, name_of

# Protocol messages may reuse names, because they are always qualified by their module: `msg.Run`.
WIRE_MODULES = {
    "taskd.schema.cluster",
    "taskd.schema.tasks",
    "taskd.protocol.messages",
    "taskd.worker.runner.handlers.messages",
    "taskd.store.sqlite.wire",
}
# Public client names, which match the daemon's.
PUBLIC = {"taskd.client.responses", "taskd.client.handler.declaration"}

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


@cache
def parsed() -> dict[str, ast.Module]:
    return {name_of(path): ast.parse(path.read_text()) for path in MODULES}


# -- Unique class names ------------------------------------------------------------------------------------------------


def duplicate_classes(trees: dict[str, ast.Module]) -> dict[str, list[str]]:
    """Map each class name that several modules define to those modules."""
    found = defaultdict(list)
    for module, tree in trees.items():
        if module not in WIRE_MODULES | PUBLIC:
            for node in tree.body:
                if isinstance(node, ast.ClassDef):
                    found[node.name].append(module)
    return {name: modules for name, modules in found.items() if len(modules) > 1}


def test_class_names_are_unique():
    assert duplicate_classes(parsed()) == {}


def test_duplicate_class_name_is_detected():
    tree = ast.parse("class Queue: ...")
    assert duplicate_classes({"taskd.a": tree, "taskd.b": tree}) == {"Queue": ["taskd.a", "taskd.b"]}


# -- Unused names ------------------------------------------------------------------------------------------------------


def defined(node: ast.stmt) -> Iterator[str]:
    """Yield the names that a top-level statement defines."""
    if isinstance(node, Definition) and not node.decorator_list:  # A decorator may register it.
        yield node.name
    elif isinstance(node, ast.Assign | ast.AnnAssign):
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            yield from (it.id for it in ast.walk(target) if isinstance(it, ast.Name))


def reads(node: ast.AST) -> Iterator[tuple[str, bool]]:
    """Yield each name that a statement reads, and whether it may belong to another module.

    String constants count, because lazy import tables hold names as strings.
    """
    for it in ast.walk(node):
        kind = type(it)
        if kind is ast.Name and type(it.ctx) is ast.Load:
            yield it.id, False
        elif kind is ast.Attribute:
            yield it.attr, True
        elif kind is ast.alias:
            yield it.name, True
        elif kind is ast.Constant and type(it.value) is str:
            yield it.value, True


def unused(trees: dict[str, ast.Module]) -> list[str]:
    """Return the top-level names that no other statement reads, in any module."""
    elsewhere, candidates = set[str](), []
    for module, tree in trees.items():
        readers = defaultdict[str, set[int]](set)
        for number, statement in enumerate(tree.body):
            for name, is_elsewhere in reads(statement):
                if is_elsewhere:
                    elsewhere.add(name)
                else:
                    readers[name].add(number)
        for number, statement in enumerate(tree.body):
            candidates += [(module, name) for name in defined(statement) if not readers[name] - {number}]
    return [f"{module}.{name}" for module, name in candidates if name not in elsewhere and not name.startswith("__")]


def test_every_top_level_name_is_used():
    entry_point = ast.parse((ROOT / "packaging/binary/entry.py").read_text())
    assert unused({**parsed(), "entry_point": entry_point}) == []


def test_unused_name_is_detected():
    one = ast.parse("A = 1\nB = 2\ndef f(): return f()\ndef g(): return B\n")
    other = ast.parse("from taskd.one import g\nprint(g)")
    assert unused({"taskd.one": one, "taskd.other": other}) == ["taskd.one.A", "taskd.one.f"]


# -- Dynamic attribute lookups -----------------------------------------------------------------------------------------


# Attribute lookup functions, with the position of the name argument.
LOOKUPS = {"getattr": 1, "setattr": 1, "attrgetter": 0, "methodcaller": 0}


def dynamic_lookups(tree: ast.Module) -> list[int]:
    """Return the lines that look up an attribute by a name computed at run time."""
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            called = node.func
            name = called.id if isinstance(called, ast.Name) else getattr(called, "attr", "")
            if name in LOOKUPS and not isinstance(node.args[LOOKUPS[name]], ast.Constant):
                found.append(node.lineno)
    return found


@pytest.mark.parametrize("package", ["core", "node", "scheduler", "worker.state", "daemon", "api"])
def test_no_dynamic_attribute_lookups(package: str):
    trees = {name: tree for name, tree in parsed().items() if f"{name}.".startswith(f"taskd.{package}.")}
    assert trees
    assert {name: lines for name, tree in trees.items() if (lines := dynamic_lookups(tree))} == {}


def test_getattr_with_computed_name_is_detected():
    source = "getattr(a, 'b')\ngetattr(a, b)\ngetattr(a, 'on_' + b, None)\nattrgetter(b)\nattrgetter('b')"
    assert dynamic_lookups(ast.parse(source)) == [2, 3, 4]


# -- Clock suffixes ----------------------------------------------------------------------------------------------------


UTC_SUFFIXES = {"utc"}
MONOTONIC_SUFFIXES = {"now", "deadline", "at", "since", "until"}
# The allowed name suffixes for each way of reading a clock.
SUFFIXES_BY_CLOCK = {
    "time.time()": UTC_SUFFIXES,
    "now_utc": UTC_SUFFIXES,
    "time.monotonic()": MONOTONIC_SUFFIXES,
    "monotonic()": MONOTONIC_SUFFIXES,
    "time.perf_counter()": MONOTONIC_SUFFIXES,
    "perf_counter()": MONOTONIC_SUFFIXES,
    "asyncio.get_running_loop().time()": MONOTONIC_SUFFIXES,
    "now": MONOTONIC_SUFFIXES,
}
UTC_COLUMNS = {"submitted_s", "changed_s", "finished_s"}


def misnamed_times(tree: ast.Module) -> Iterator[str]:
    """Yield the names in `name = CLOCK` and `name = CLOCK + duration` whose suffix does not match the clock."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=[ast.Name(id=name) | ast.Attribute(attr=name)], value=value):
                if isinstance(value, ast.BinOp) and isinstance(value.op, ast.Add):
                    value = value.left
                allowed = SUFFIXES_BY_CLOCK.get(ast.unparse(value))
                suffix = name.rpartition("_")[2]
                if allowed and suffix not in allowed and name not in UTC_COLUMNS:
                    yield name


def test_timestamp_variable_suffix_shows_whether_clock_is_utc_or_monotonic():
    assert [f"{module}: {name}" for module, tree in parsed().items() for name in misnamed_times(tree)] == []


def test_timestamp_variable_with_wrong_clock_suffix_is_detected():
    source = "sent_s = time.time()\nself.due_utc = now + 1\ndue_at = now + 1\ntook_s = now - began_at"
    assert list(misnamed_times(ast.parse(source))) == ["sent_s", "due_utc"]
