"""Enforces the architecture's import rules by static analysis."""

import ast
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter

import pytest

from tests.support.modules import MODULES, PACKAGE, ROOT, name_of

# What each layer may import besides itself, by name prefix. A subpackage with its own entry is a separate layer.
COMMON = ("taskd.errors", "taskd.version", "taskd.util.formats", "taskd.util.system")
# The core's data types, for the packages that the daemon wires to the core.
CORE_DATA = ("taskd.core.tasks", "taskd.core.events", "taskd.core.effects", "taskd.protocol.messages")
PURE_FORMATS = (
    "taskd.util.formats.json_depth",
    "taskd.util.formats.limits",
    "taskd.util.formats.natural_order",
    "taskd.util.formats.placeholders",
    "taskd.util.formats.problem",
    "taskd.util.formats.sizes",
)
PURE_BASE = ("taskd.errors", *PURE_FORMATS, "taskd.protocol.messages")
ALLOWED: dict[str, tuple[str, ...]] = {
    # These packages only group their subpackages.
    "taskd.integrations": (),
    "taskd.util": (),
    "taskd.worker": (),
    # Shared code and the state machines.
    "taskd.util.formats": ("taskd.errors",),
    "taskd.util.system": ("taskd.errors", "taskd.util.formats.problem"),
    "taskd.protocol": ("taskd.errors", *PURE_FORMATS),
    "taskd.core": PURE_BASE,
    "taskd.scheduler": (*PURE_BASE, "taskd.core"),
    "taskd.worker.state": (*PURE_BASE, "taskd.core"),
    "taskd.node": (*PURE_BASE, "taskd.core", "taskd.scheduler", "taskd.worker.state"),
    "taskd.schema": PURE_FORMATS,
    "taskd.util.ipc": ("taskd.errors", "taskd.util.system.time_scale"),
    "taskd.config": COMMON,
    "taskd.files": COMMON + CORE_DATA,
    "taskd.curves": (*COMMON, "taskd.util.ipc", "taskd.protocol.messages", "taskd.schema"),
    # Daemon components.
    "taskd.transport": (*COMMON, "taskd.protocol", "taskd.core.events"),
    "taskd.discovery": (*COMMON, "taskd.protocol.messages", "taskd.transport"),
    "taskd.store": COMMON + CORE_DATA,
    "taskd.worker.journal": COMMON + CORE_DATA,
    # Runs as root and forks: no asyncio, no network, no settings.
    "taskd.worker.supervisor": (*COMMON, *CORE_DATA, "taskd.curves", "taskd.files", "taskd.util.ipc"),
    "taskd.worker.runner": (
        *COMMON,
        *CORE_DATA,
        "taskd.curves",
        "taskd.files",
        "taskd.client.handler",
        "taskd.util.ipc",
        "taskd.transport",
        "taskd.worker.supervisor",
    ),
    "taskd.api": (
        *COMMON,
        *CORE_DATA,
        "taskd.config",
        "taskd.core.batches",
        "taskd.curves",
        "taskd.files",
        "taskd.transport",
        "taskd.schema",
        "taskd.store.base",
        "taskd.store.usage",
    ),
    "taskd.fileserver": (
        *COMMON,
        *CORE_DATA,
        "taskd.api",
        "taskd.config",
        "taskd.files",
        "taskd.util.ipc",
        "taskd.transport",
        "taskd.schema",
    ),
    "taskd.daemon": ("taskd",),
    # Clients import no daemon code.
    "taskd.client": (*COMMON, "taskd.files", "taskd.util.ipc", "taskd.schema"),
    "taskd.client.handler": (*COMMON, "taskd.client"),
    "taskd.client.futures": (*COMMON, "taskd.client", "taskd.files", "taskd.schema"),
    "taskd.dashboard": (*COMMON, "taskd.client", "taskd.files", "taskd.transport", "taskd.schema"),
    "taskd.integrations.forwarder": (*COMMON, "taskd.client", "taskd.schema"),
    "taskd.integrations.notify": (*COMMON, "taskd.client", "taskd.core.tasks"),
    "taskd.integrations.slurm": (*COMMON, "taskd.client"),
    "taskd.install": (
        *COMMON,
        "taskd.client",
        "taskd.config",
        "taskd.transport",
        "taskd.schema",
        "taskd.store.cluster_name",
    ),
    "taskd.install.deploy": (*COMMON, "taskd.config", "taskd.install", "taskd.transport"),
    "taskd.cli": (
        *COMMON,
        "taskd.api.server.tokens",
        "taskd.client",
        "taskd.install",
        "taskd.util.ipc",
        "taskd.schema",
        "taskd.integrations.slurm",
    ),
    # Entry points and other top-level modules.
    "taskd.errors": (),
    "taskd.version": (),
    "taskd.__init__": ("taskd.client", "taskd.client.futures", "taskd.client.handler", "taskd.version"),
    "taskd.__main__": ("taskd.cli",),
    "taskd.isolated": ("taskd.cli",),
    "taskd.joblib": ("taskd.client.futures",),
    "taskd.testing": (*COMMON, "taskd.client", "taskd.client.handler"),
}

# Additional imports, as (layer, module): reason. They must be lazy or type-only, so other commands do not pay for them.
EXCEPTIONS: dict[tuple[str, str], str] = {
    ("taskd.testing", "taskd.api.submit.validate"): "`recorded_tasks` rejects what a cluster rejects",
    ("taskd.cli", "taskd.integrations.forwarder"): "`taskd forward` needs asyncpg, which is optional",
    ("taskd.cli", "taskd.daemon.main"): "`taskd start` becomes the daemon",
    (
        "taskd.cli",
        "taskd.install.deploy",
    ): "`taskd node add` and related commands manage machines that have no daemon",
    ("taskd.cli", "taskd.dashboard"): "`taskd dashboard` becomes the web server",
    ("taskd.cli", "taskd.worker.supervisor.main"): "`taskd supervisor` becomes the supervisor",
    (
        "taskd.cli",
        "taskd.config",
    ): "`taskd config check` and `taskd start` read the settings, `taskd key` their key file",
    ("taskd.cli", "taskd.api.server.https"): "`taskd token` reports the daemon's certificate, without a daemon",
    ("taskd.cli", "taskd.daemon.admin.restore"): "`taskd restore` puts a state directory in place, without a daemon",
    ("taskd.cli", "taskd.daemon.admin.migrate"): "`taskd store` moves the tasks of a scheduler, without a daemon",
    ("taskd.cli", "taskd.store.cluster_name"): "`taskd doctor` reports which cluster a state directory belongs to",
    ("taskd.cli", "taskd.transport.tls"): "`taskd key` shows and imports keys, without a daemon",
    ("taskd.cli", "taskd.transport.keyring"): "`taskd key` replaces keys, without a daemon",
    ("taskd.cli", "taskd.discovery"): "`taskd doctor` reports which addresses mDNS would use, without a daemon",
}

# Pure code receives time and randomness as arguments, and does no I/O.
PURE = (*PURE_BASE, "taskd.core", "taskd.node", "taskd.protocol", "taskd.scheduler", "taskd.worker.state")
IMPURE = frozenset({
    "asyncio", "concurrent", "datetime", "logging", "multiprocessing", "os", "pathlib", "random", "secrets",
    "selectors", "signal", "socket", "ssl", "subprocess", "tempfile", "threading", "time", "uuid", "uvloop",
})  # fmt: skip
PURE_NAMES = frozenset({("random", "Random")})  # only as a type; the generator is injected


class Import:
    """One imported module or name: `taskd.core.tasks.task.Task` for `from taskd.core.tasks.task import Task`."""

    def __init__(self, module: str, line: int, is_lazy: bool, is_typing: bool) -> None:
        self.module = module
        self.line = line
        self.is_lazy = is_lazy  # inside a function
        self.is_typing = is_typing  # under `if TYPE_CHECKING`


@cache
def imports(source: str) -> tuple[Import, ...]:
    """Return all imports of a module, including nested ones."""
    return tuple(_walk(ast.parse(source), is_lazy=False, is_typing=False))


def _walk(node: ast.AST, is_lazy: bool, is_typing: bool) -> Iterator[Import]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            for alias in child.names:
                yield Import(alias.name, child.lineno, is_lazy, is_typing)
        elif isinstance(child, ast.ImportFrom):
            assert child.level == 0, f"line {child.lineno}: relative imports hide where something comes from"
            for alias in child.names:
                yield Import(f"{child.module}.{alias.name}", child.lineno, is_lazy, is_typing)
        else:
            is_function = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
            is_guard = isinstance(child, ast.If) and "TYPE_CHECKING" in ast.unparse(child.test)
            yield from _walk(child, is_lazy or is_function, is_typing or is_guard)


def layer_of(module: str) -> str:
    """Return the most specific key of ALLOWED that contains a module."""
    return max((layer for layer in ALLOWED if is_below(module, layer)), key=len, default=top_level_of(module))


def top_level_of(module: str) -> str:
    return ".".join(module.split(".")[:2])


def grants(prefix: str, name: str) -> bool:
    """Whether a prefix in ALLOWED covers a name. It does not extend to nested layers; only "taskd" covers all."""
    return prefix == "taskd" or (is_below(name, prefix) and layer_of(name) == layer_of(prefix))


def is_below(name: str, prefix: str) -> bool:
    return name == prefix or name.startswith(prefix + ".")


def layer_violations(module: str, source: str) -> list[str]:
    """Return a message for each import that the module's layer does not allow."""
    layer = layer_of(module)
    allowed = ALLOWED[layer]
    found = []
    for it in imports(source):
        if not is_below(it.module, "taskd"):
            continue
        if any(grants(prefix, it.module) for prefix in (layer, *allowed)):
            continue
        if (it.is_lazy or it.is_typing) and any(
            layer == importer and is_below(it.module, imported) for importer, imported in EXCEPTIONS
        ):
            continue
        found.append(f"{module}:{it.line} may not import {it.module}")
    return found


def impure_imports(module: str, source: str) -> list[str]:
    """Return a message for each import of an impure standard or third-party module."""
    return [
        f"{module}:{it.line} may not import {it.module}"
        for it in imports(source)
        if it.module.split(".")[0] in IMPURE and tuple(it.module.split(".")) not in PURE_NAMES
    ]


@pytest.mark.parametrize("path", MODULES, ids=name_of)
def test_imports_respect_layering(path):
    assert layer_violations(name_of(path), path.read_text()) == []


def is_pure(module: str) -> bool:
    return any(is_below(module, prefix) for prefix in PURE)


@pytest.mark.parametrize("path", [path for path in MODULES if is_pure(name_of(path))], ids=name_of)
def test_state_machines_and_protocol_import_no_io_clock_or_random_modules(path):
    assert impure_imports(name_of(path), path.read_text()) == []


# Pythons built against an old libc, such as conda's, do not have these names. See taskd/util/system/linux.py.
NONPORTABLE_NAMES = ("os.memfd_create", "os.MFD_", "os.pidfd_open", "os.P_PIDFD", "signal.pidfd_send_signal",
                       "fcntl.F_ADD_SEALS", "fcntl.F_GET_SEALS", "fcntl.F_SEAL_")  # fmt: skip


def nonportable_names(source: str) -> list[str]:
    names = [ast.unparse(node) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute)]
    return [name for name in (*names, *(it.module for it in imports(source))) if name.startswith(NONPORTABLE_NAMES)]


def test_no_module_uses_stdlib_functions_missing_from_conda_python():
    assert {name_of(path): found for path in MODULES if (found := nonportable_names(path.read_text()))} == {}
    assert len(nonportable_names("from os import pidfd_open\nos.memfd_create('a', os.MFD_CLOEXEC)")) == 3


def test_code_that_manages_state_does_not_take_an_unreadable_file_for_a_missing_one():
    """The file tests of Path return False for every error. Use those in taskd/util/system/file_status.py."""
    packages = ("taskd.api.", "taskd.cli.", "taskd.daemon.", "taskd.fileserver.", "taskd.install.", "taskd.worker.")
    managers = [path for path in MODULES if name_of(path).startswith(packages)]
    file_test = re.compile(r"\.(exists|is_file|is_dir|is_socket|is_symlink)\(\)")
    assert [name_of(path) for path in managers if file_test.search(path.read_text())] == []


def find_cycle(sources: dict[str, str]) -> list[str]:
    """Return an import cycle, counting lazy and type-only imports, or an empty list."""
    graph: dict[str, set[str]] = {}
    for module, source in sources.items():
        names = (it.module if it.module in sources else it.module.rpartition(".")[0] for it in imports(source))
        graph[module] = {name for name in names if name in sources}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


def test_no_module_import_cycles():
    assert find_cycle({name_of(path): path.read_text() for path in MODULES}) == []
    a, b = "def f():\n    from taskd.b import B", "if TYPE_CHECKING:\n    import taskd.a"
    assert find_cycle({"taskd.a": a, "taskd.b": b, "taskd.c": a}) == ["taskd.a", "taskd.b", "taskd.a"]


def test_no_top_level_package_import_cycles():
    graph = defaultdict(set)
    for path in MODULES:
        package = top_level_of(name_of(path))
        graph[package] |= {top_level_of(it.module) for it in imports(path.read_text())} - {package}
    TopologicalSorter(graph).prepare()


def test_layer_rules_are_acyclic():
    graph = {layer: {layer_of(prefix) for prefix in prefixes} - {layer, "taskd"} for layer, prefixes in ALLOWED.items()}
    TopologicalSorter(graph).prepare()


def test_supervisor_imports_no_event_loop_library():
    """On fork, libuv closes file descriptors by number. In a shim, those numbers belong to a task's files."""
    code = "import sys, taskd.worker.supervisor.main; print(*{'asyncio', 'uvloop'} & sys.modules.keys())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split() == []


def test_privileged_supervisor_imports_only_allowlisted_unprivileged_shim_functions():
    """The code in worker/supervisor/shim follows paths that a task controls. That is safe only as the task's user."""
    found = [it.module for path in (PACKAGE / "worker/supervisor").glob("*.py") for it in imports(path.read_text())]
    assert {name for name in found if is_below(name, "taskd.worker.supervisor.shim")} == {
        "taskd.worker.supervisor.shim.process.become_shim",  # after the fork
        "taskd.worker.supervisor.shim.attempt.serve",  # after become_shim
        "taskd.worker.supervisor.shim.cached_directory.recorded_usage",  # reads two numbers
    }


def test_no_test_imports_another_test():
    """Shared code belongs in tests/support, or in a helper module next to the tests."""
    paths = [path for directory in ("tests", "bench") for path in (ROOT / directory).rglob("*.py")]
    found = [(path, it.module) for path in paths for it in imports(path.read_text()) if is_below(it.module, "tests")]
    assert [f"{name_of(path)} imports {module}" for path, module in found if ".test_" in module] == []


def test_fast_test_suite_does_not_import_helpers_that_start_real_clusters(pytestconfig: pytest.Config):
    """Each daemon takes a second. This rule keeps `make test` short: see "Tests" in CONTRIBUTING.md."""
    starters = {f"tests.support.{name}" for name in ("cluster.Cluster", "cluster.cluster", "replicas.replicas")}
    paths = [path for directory in pytestconfig.getini("testpaths") for path in (ROOT / directory).rglob("*.py")]
    assert [name_of(path) for path in paths if starters & {it.module for it in imports(path.read_text())}] == []


def test_no_session_scoped_fixtures_in_subdirectories():
    """Files are assigned to processes at random, and a browser's event loop would break later async tests."""
    paths = (ROOT / "tests").glob("*/**/*.py")
    assert [name_of(path) for path in paths if re.search(r"scope=['\"]session", path.read_text())] == []


def test_every_layer_has_modules_and_every_module_a_layer():
    assert all(any(is_below(name_of(path), prefix) for path in MODULES) for prefix in PURE)
    assert set(ALLOWED) == {layer_of(name_of(path)) for path in MODULES}


def test_every_exception_to_the_import_rules_is_still_needed():
    used = {
        (layer_of(name_of(path)), imported)
        for path in MODULES
        for it in imports(path.read_text())
        for _, imported in EXCEPTIONS
        if it.is_lazy and is_below(it.module, imported)
    }
    assert set(EXCEPTIONS) <= used


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("taskd.node", "import asyncio"),
        ("taskd.node", "def f():\n    from time import monotonic"),
        ("taskd.node", "import random"),
        ("taskd.node", "from random import random"),
        ("taskd.node", "import os.path"),
        ("taskd.protocol.frames", "import taskd.core.tasks.task, uuid"),
    ],
)
def test_io_clock_or_random_import_in_pure_module_is_detected(module, source):
    assert impure_imports(module, source)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("taskd.node", "from taskd.protocol import frames"),
        ("taskd.node", "from taskd.store.base import Store"),
        ("taskd.protocol.frames", "from taskd.core.tasks.task import Task"),
        ("taskd.transport.mesh", "from taskd.core.tasks.task import Task"),
        ("taskd.transport.mesh", "from taskd.daemon.logs import log"),
        ("taskd.store.sqlite.store", "from taskd.node import Node"),
        ("taskd.store.sqlite.store", "def f():\n    from taskd import transport"),
        ("taskd.scheduler.leader.stalls", "from taskd.worker.state.worker import Worker"),
        ("taskd.worker.state.worker", "from taskd.worker.journal.journal import Journal"),
        ("taskd.worker.supervisor.main", "from taskd.worker.runner.runner import Runner"),
        ("taskd.worker.supervisor.main", "from taskd.transport import tls"),
        ("taskd.client.client", "from taskd.client.futures.executor import Executor"),
        ("taskd.worker.runner.command", "from taskd.store.base import Store"),
        ("taskd.api.server.app", "import taskd.store.sqlite.store"),
        ("taskd.client.sync", "from taskd.config.settings import load"),
        ("taskd.cli.commands.submit", "def f():\n    from taskd.daemon import shell"),
        ("taskd.cli.commands.start", "from taskd.daemon.main import run"),
        ("taskd.util.formats.values", "from taskd.core.tasks.task import Task"),
        ("taskd.config.settings", "from taskd.core.tasks.task import Task"),
    ],
)
def test_layer_violation_is_detected(module, source):
    assert layer_violations(module, source)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("taskd.core.tasks.retry", "from random import Random"),
        ("taskd.node", "from taskd.worker.state.worker import Worker\nfrom taskd.protocol import messages as msg"),
        ("taskd.transport.mesh", "from taskd.protocol.frames import Decoder\nfrom taskd.core import events as ev"),
        ("taskd.api.server.app", "from taskd.store.base import Store\nfrom taskd.api import tasks"),
        ("taskd.cli.commands.start", "def f():\n    from taskd.daemon.main import run"),
        ("taskd.cli.commands.key", "if TYPE_CHECKING:\n    from taskd.transport.tls import Key"),
        ("taskd.daemon.main", "from taskd.transport import mesh\nfrom taskd.worker.runner.runner import Runner"),
    ],
)
def test_permitted_import_is_accepted(module, source):
    assert layer_violations(module, source) == []
    assert not is_pure(module) or impure_imports(module, source) == []


def test_task_launcher_shim_uses_no_lazily_imported_text_codec():
    """The task user may not be allowed to read this Python's files."""
    sources = {path.name: path.read_text() for path in (PACKAGE / "worker/supervisor/shim").glob("*.py")}
    assert [name for name, source in sources.items() if '"ascii"' in source or '"latin' in source] == []
