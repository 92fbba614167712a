"""Checks names: one class for each name, none unused, calls that an editor can follow, and the clock of each time."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache

import pytest

from tests.support.modules import MODULES, ROOT, name_of

# Messages of a protocol have the words of that protocol. They are read with their module: `msg.Run`.
WIRES = {
    "taskd.schema.cluster",
    "taskd.schema.tasks",
    "taskd.protocol.messages",
    "taskd.worker.runner.handlers.messages",
    "taskd.store.sqlite.wire",
}
# Names that users of the Python client see. They are the same words as in the daemon.
PUBLIC = {"taskd.client.responses", "taskd.client.handler.declaration"}

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


@cache
def parsed() -> dict[str, ast.Module]:
    return {name_of(path): ast.parse(path.read_text()) for path in MODULES}


# -- One class for each name -------------------------------------------------------------------------------------------


def double(trees: dict[str, ast.Module]) -> dict[str, list[str]]:
    """Names of classes that several modules define, and these modules."""
    found = defaultdict(list)
    for module, tree in trees.items():
        if module not in WIRES | PUBLIC:
            for node in tree.body:
                if isinstance(node, ast.ClassDef):
                    found[node.name].append(module)
    return {name: modules for name, modules in found.items() if len(modules) > 1}


def test_no_two_classes_have_one_name():
    assert double(parsed()) == {}


def test_a_second_class_of_one_name_is_found():
    tree = ast.parse("class Room: ...")
    assert double({"taskd.a": tree, "taskd.b": tree}) == {"Room": ["taskd.a", "taskd.b"]}


# -- No unused names ---------------------------------------------------------------------------------------------------


def defined(node: ast.stmt) -> Iterator[str]:
    """The names that this statement makes at the top of a module."""
    if isinstance(node, Definition) and not node.decorator_list:  # A decorator may register it.
        yield node.name
    elif isinstance(node, ast.Assign | ast.AnnAssign):
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            yield from (it.id for it in ast.walk(target) if isinstance(it, ast.Name))


def reads(node: ast.AST) -> Iterator[tuple[str, bool]]:
    """The names that a statement reads, and whether each may belong to another module. Tables of lazy imports contain
    names as strings."""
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
    """Names at the top of a module that no other statement reads, in that module or in others."""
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


def test_every_name_at_the_top_of_a_module_is_used():
    entry_point = ast.parse((ROOT / "packaging/binary/entry.py").read_text())
    assert unused({**parsed(), "entry_point": entry_point}) == []


def test_an_unused_name_is_found():
    one = ast.parse("A = 1\nB = 2\ndef f(): return f()\ndef g(): return B\n")
    other = ast.parse("from taskd.one import g\nprint(g)")
    assert unused({"taskd.one": one, "taskd.other": other}) == ["taskd.one.A", "taskd.one.f"]


# -- Calls that an editor can follow -----------------------------------------------------------------------------------


# Functions that look up an attribute, and which argument is its name.
LOOKUPS = {"getattr": 1, "setattr": 1, "attrgetter": 0, "methodcaller": 0}


def computed(tree: ast.Module) -> list[int]:
    """Lines that look up an attribute by a name that is only known while the program runs."""
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            called = node.func
            name = called.id if isinstance(called, ast.Name) else getattr(called, "attr", "")
            if name in LOOKUPS and not isinstance(node.args[LOOKUPS[name]], ast.Constant):
                found.append(node.lineno)
    return found


@pytest.mark.parametrize("package", ["core", "node", "scheduler", "worker.state", "daemon", "api"])
def test_no_attribute_is_looked_up_by_a_computed_name(package: str):
    trees = {name: tree for name, tree in parsed().items() if f"{name}.".startswith(f"taskd.{package}.")}
    assert trees
    assert {name: lines for name, tree in trees.items() if (lines := computed(tree))} == {}


def test_a_computed_name_is_found():
    source = "getattr(a, 'b')\ngetattr(a, b)\ngetattr(a, 'on_' + b, None)\nattrgetter(b)\nattrgetter('b')"
    assert computed(ast.parse(source)) == [2, 3, 4]


# -- The name of a time shows its clock --------------------------------------------------------------------------------


UTC_WORDS = {"utc"}
MONOTONIC_WORDS = {"now", "deadline", "at", "since", "until"}
# For each way to read a clock, the words in which the name of the time may end.
LAST_WORDS = {
    "time.time()": UTC_WORDS,
    "now_utc": UTC_WORDS,
    "time.monotonic()": MONOTONIC_WORDS,
    "monotonic()": MONOTONIC_WORDS,
    "time.perf_counter()": MONOTONIC_WORDS,
    "perf_counter()": MONOTONIC_WORDS,
    "asyncio.get_running_loop().time()": MONOTONIC_WORDS,
    "now": MONOTONIC_WORDS,
}
UTC_COLUMNS = {"submitted_s", "changed_s", "finished_s"}


def misnamed_times(tree: ast.Module) -> Iterator[str]:
    """The names in `name = CLOCK` and `name = CLOCK + duration` that do not fit their clock."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=[ast.Name(id=name) | ast.Attribute(attr=name)], value=value):
                if isinstance(value, ast.BinOp) and isinstance(value.op, ast.Add):
                    value = value.left
                allowed = LAST_WORDS.get(ast.unparse(value))
                last_word = name.rpartition("_")[2]
                if allowed and last_word not in allowed and name not in UTC_COLUMNS:
                    yield name


def test_the_name_of_a_time_shows_its_clock():
    assert [f"{module}: {name}" for module, tree in parsed().items() for name in misnamed_times(tree)] == []


def test_a_misnamed_time_is_found():
    source = "sent_s = time.time()\nself.due_utc = now + 1\ndue_at = now + 1\ntook_s = now - began_at"
    assert list(misnamed_times(ast.parse(source))) == ["sent_s", "due_utc"]
