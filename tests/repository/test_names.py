"""Finds top-level names that nothing in taskd uses: dead code, or a limit or check that was never wired in."""

import ast
from collections import defaultdict
from collections.abc import Iterator

from tests.support.modules import MODULES, ROOT, name_of

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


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
    paths = [*MODULES, ROOT / "packaging/binary/entry.py"]
    assert unused({name_of(path): ast.parse(path.read_text()) for path in paths}) == []


def test_unused_name_is_detected():
    one = ast.parse("A = 1\nB = 2\ndef f(): return f()\ndef g(): return B\n")
    other = ast.parse("from taskd.one import g\nprint(g)")
    assert unused({"taskd.one": one, "taskd.other": other}) == ["taskd.one.A", "taskd.one.f"]
