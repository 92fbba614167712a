"""Finds the files that can affect the result of a suite, so that the release gate knows when it may reuse that result.

Every file is an input of every suite, with one exception: a file that matches SELECTIVE is an input of a suite in
ENTRY_POINTS only if that suite reaches it. A suite reaches its entry points and, recursively, whatever their Python
code imports or names in a string. If a suite reads a SELECTIVE file under a computed name, add it to the entry points.

Like suites.py, this file needs only the standard library.
"""

import ast
import fnmatch
import hashlib
import os
import re
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from functools import cache
from itertools import filterfalse
from pathlib import Path, PurePath

# The files that each make target runs; `*` also matches slashes. A suite that is not listed depends on every file.
ENTRY_POINTS = {
    "demo": ["examples/demo.py"],
    "docs": ["docs/*"],
    "executables": ["packaging/binary/*"],
    "fuzz": ["tests/fuzz/__main__.py"],
    "sim": ["tests/sim/__main__.py"],
    "test-applications": ["tests/applications/*"],
    "test-container": ["tests/others/container.py"],
    "test-daemons": ["tests/*"],  # See _slow_test_modules.
    "test-deploy": ["tests/install/deploy/*"],
    "test-faults": ["tests/faults/*"],
    "test-guest": ["tests/guest/*"],
    "test-others": ["tests/others/__main__.py"],
    "test-php": ["tests/php/*"],
    "test-postgres": ["tests/postgres/*"],
    "test-slow": ["tests/*"],  # See _slow_test_modules.
    "test-trainings": ["tests/others/long_runs.py"],
    "test-web": ["tests/dashboard/test_*"],
    "test-windows": ["tests/windows/*"],
    "test-workflows": [f"tests/others/{name}.py" for name in ("job_scripts", "slurm_clients", "jupyter", "workflows")],
}

_TEST_MODULE = re.compile(r"tests/(.*/)?test_[^/]*\.py")
# Examples and most helpers are left out on purpose: guides, shell commands and daemons load them in untraceable ways.
SELECTIVE = re.compile(
    rf"{_TEST_MODULE.pattern}|docs/.*|CONTRIBUTING\.md|SECURITY\.md|bench/.*\.py"
    r"|tests/(dashboard|faults|fuzz|guest|install/deploy|others|php|postgres|sim|windows)/.*\.py"
)
_SLOW_MARK = re.compile(rb"""mark(\.|er\(["'])(slow|sampled)""")
# These tests create a directory named docs, which is not the manual.
_WITH_OWN_DOCS = {"tests/projects/test_file_sets.py", "tests/worker/supervisor/test_task_paths.py"}
_TEST_SELECTION = "tests/support/queue_tests.py"  # It names tests without reading them, and every suite imports it.
_PATH_FUNCTIONS = {"Path", "glob", "join", "joinpath", "rglob", "with_name"}

type _References = Callable[[str], frozenset[str]]  # the files that a Python file imports or names


def inputs_digest(suite: str) -> str | None:
    """Hash the names, executable bits and contents of a suite's inputs. Return None outside a git checkout."""
    try:
        files = checkout_files()
    except OSError, subprocess.CalledProcessError:
        return None
    digest = hashlib.sha256()
    for name in sorted(inputs_of(suite, files)):
        path = Path(name)
        link = os.readlink(path) if path.is_symlink() else None
        is_executable = path.is_file() and bool(path.stat().st_mode & 0o100)
        content = path.read_bytes() if path.is_file() else b""
        digest.update(repr((name, link, is_executable, len(content))).encode() + content)
    return digest.hexdigest()[:16]


def checkout_files() -> set[str]:
    """The files in the work tree, tracked or untracked, that git does not ignore."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = os.fsdecode(subprocess.check_output(command, stderr=subprocess.DEVNULL)).split("\0")
    return set(filter(os.path.lexists, names))


def inputs_of(suite: str, files: set[str]) -> set[str]:
    entries = [fnmatch.filter(files, pattern) for pattern in ENTRY_POINTS.get(suite, [])]
    if not entries or not all(entries):
        return files
    # The package imports nothing from the rest of the repository, and names pages of the manual only in messages.
    candidates = frozenset(name for name in files if not name.startswith("taskd/"))
    entry_files = set().union(*entries)
    references = cache(lambda name: _referenced_files(name, Path(name).read_bytes(), candidates))
    try:
        if suite in ("test-daemons", "test-slow"):
            entry_files = _slow_test_modules(entry_files, candidates, references)
        reached = _reach(entry_files, references)
    except OSError, SyntaxError:
        return files
    return reached | set(filterfalse(SELECTIVE.fullmatch, files))


def _slow_test_modules(names: set[str], candidates: frozenset[str], references: _References) -> set[str]:
    """The test modules that pytest collects and that can contain a slow test, by the rules in conftest.py."""
    settings = tomllib.loads(Path("pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    code = fnmatch.filter(candidates - {"tests/conftest.py"}, "tests/*.py")
    marking = {name for name in code if _SLOW_MARK.search(Path(name).read_bytes())}
    modules = set()
    for name in filter(_TEST_MODULE.fullmatch, names):
        path = PurePath(name)
        is_collected = not any(fnmatch.filter(path.parent.parts, pattern) for pattern in settings["norecursedirs"])
        is_quick = any(map(path.is_relative_to, settings["testpaths"]))
        if is_collected and (not is_quick or marking & _reach({name}, references)):
            modules.add(name)
    return modules


def _reach(entry_files: set[str], references: _References) -> set[str]:
    reached = set(entry_files)
    pending = list(reached)
    while pending:
        name = pending.pop()
        if name.endswith(".py"):
            found = references(name)
            pending += found - reached
            reached |= found
    return reached


@cache
def _referenced_files(name: str, source: bytes, candidates: frozenset[str]) -> frozenset[str]:
    tree = ast.parse(source)
    modules = {"__init__", "conftest", *_imported_modules(tree)}
    paths = {f"{module.replace('.', '/')}.py" for module in modules}
    if name != _TEST_SELECTION:
        paths |= {os.path.normpath(path).lstrip("./") for path in _named_paths(tree)} - {""}
    if name in _WITH_OWN_DOCS:
        paths.discard("docs")
    index = _files_by_path(candidates)
    found = set()
    for directory in PurePath(name).parents:  # A name may be relative to any of them.
        for path in paths:
            found |= index.get(os.path.normpath(f"{directory}/{path}"), set())
    return frozenset(found)


def _imported_modules(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = getattr(node, "module", None) or ""
            for module in (package, *(f"{package}.{alias.name}" for alias in node.names)):
                yield from (module, f"{module}.__init__")


def _named_paths(tree: ast.Module) -> Iterator[str]:
    """Yield everything that might be a path: `"docs/index.md"`, `"-m tests.sim"`, `ROOT / "docs" / "how-to"`."""
    skipped = set()
    for node in ast.walk(tree):  # Parents come before their children.
        if node in skipped:
            continue
        match node:
            case ast.Expr(value=ast.Constant() as docstring):
                skipped.add(docstring)
            case ast.Constant(value=str(text)):
                yield from _paths_in_text(text)
            case ast.BinOp(op=ast.Div(), right=ast.Constant(value=str())):
                parts = []
                rest = node
                while isinstance(rest, ast.BinOp) and isinstance(rest.right, ast.Constant):
                    parts.insert(0, str(rest.right.value))
                    skipped |= {rest, rest.right}
                    rest = rest.left
                yield "/".join(parts)
            case ast.Call(func=ast.Name(id=function) | ast.Attribute(attr=function)) if function in _PATH_FUNCTIONS:
                yield from (str(argument.value) for argument in node.args if isinstance(argument, ast.Constant))


def _paths_in_text(text: str) -> Iterator[str]:
    for word in re.findall(r"\w[\w-]*(?:[./][\w-]*)+", text):
        for path in (word, *re.findall(r"/((?:bench|docs|tests)/.*)", word)):  # also in a copy of the checkout
            yield path.rstrip(".")
            if text.endswith(path) and "/" in path and not PurePath(path).suffix:
                yield os.path.dirname(path)  # The rest of the name may be computed.
    # Modules, as in `-m tests.sim`, `tests.sim.run.SEED` or the source of another program.
    for module, imported in re.findall(r"\b((?:bench|tests)(?:\.\w+)+)(?: import ([\w, ]+))?", text):
        path = PurePath(*module.split("."))
        yield from (f"{path}/{child}.py" for child in ("__init__", "__main__", *re.findall(r"\w+", imported)))
        yield from (f"{prefix}.py" for prefix in (path, *path.parents))


@cache
def _files_by_path(candidates: frozenset[str]) -> dict[str, set[str]]:
    """Map each file to itself, and each directory to the files below it.

    A directory omits test modules: it is named as the location of data or handlers, and only pytest runs tests.
    """
    index = {name: {name} for name in candidates}
    for name in filterfalse(_TEST_MODULE.fullmatch, candidates):
        for directory in PurePath(name).parents[:-1]:
            index.setdefault(str(directory), set()).add(name)
    return index
