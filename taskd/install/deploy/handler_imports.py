"""Finds the packages that the configured handlers import but a copied taskd installation would not have.

The source is parsed, never imported. It may belong to a different user than the installer (often root), and importing
it may need variables that only the service has. Dynamically imported modules are therefore not found.
"""

import ast
import importlib.metadata
import importlib.util
import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from urllib.parse import unquote

from taskd.util.formats.limits import HANDLER_ENTRY_POINTS


def modules_missing_from_copy(modules: Iterable[str], path: Sequence[str], copied: Iterable[str]) -> list[str]:
    """Return the top-level modules that handlers can import in this environment, but not in a copied installation.

    Args:
        modules: [worker] handlers. The entry points of installed packages are added.
        path: [worker] handler_path.
        copied: The top-level module names in the copied installation.
    """
    installed = [entry_point.module for entry_point in importlib.metadata.entry_points(group=HANDLER_ENTRY_POINTS)]
    missing = _external_imports([*modules, *installed], path) - {*copied, *sys.stdlib_module_names, "__main__"}
    return sorted(name for name in missing if importlib.util.find_spec(name) is not None)


def pip_requirements(modules: Iterable[str]) -> list[str]:
    """Return the `pip install` arguments (versions or directories) that reproduce these top-level modules."""
    # An editable installation may list no modules.
    by_module = {**importlib.metadata.packages_distributions(), "taskd": ["taskd-cluster"]}
    names = dict.fromkeys(name for module in modules for name in by_module.get(module, [module]))
    return [_requirement(name) for name in names]


def _requirement(name: str) -> str:
    """Return the `pip install` argument that reproduces a package as it is installed here.

    That is its source path if it was installed from one, else `name==version`, or just its name if it is not installed.
    """
    candidates = importlib.metadata.distributions(name=name)
    distribution = next((candidate for candidate in candidates if candidate.read_text("METADATA")), None)
    if distribution is None:
        return name
    url: str = json.loads(distribution.read_text("direct_url.json") or "{}").get("url", "")  # PEP 610
    return unquote(url.removeprefix("file://")) if url.startswith("file://") else f"{name}=={distribution.version}"


def _external_imports(modules: list[str], path: Sequence[str]) -> set[str]:
    """Return the top-level packages that `modules` import, directly or not, from outside the user's code.

    The user's code is whatever is found in the directories of `path`. It is parsed, not run.
    """
    external = set()
    seen = set()
    while modules:
        module = modules.pop()
        if not module or module in seen:
            continue
        seen.add(module)
        package = module.rpartition(".")[0]
        modules.append(package)
        stems = [Path(directory, *module.split(".")) for directory in path]
        files = [file for stem in stems for file in (stem / "__init__.py", stem.with_suffix(".py"))]
        if (file := next(filter(Path.is_file, files), None)) is not None:
            modules += _parse_imports(file, module if file.name == "__init__.py" else package)
        elif not package:
            external.add(module)
    return external


def _parse_imports(file: Path, package: str) -> Iterator[str]:
    """Yield the absolute names that a file imports anywhere, including in functions. Some are not modules."""
    try:
        tree = ast.parse(file.read_bytes())
    except OSError, SyntaxError, ValueError, RecursionError, MemoryError:
        return  # The worker reports that.
    for node in _nodes_that_may_run(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base_package = package.rsplit(".", node.level - 1)[0] if node.level else ""
            yield from (".".join(filter(None, (base_package, node.module, alias.name))) for alias in node.names)


def _nodes_that_may_run(tree: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but without the bodies of `if TYPE_CHECKING`."""
    pending = [tree]
    while pending:
        yield (node := pending.pop())
        match node:
            case ast.If(test=ast.Name(id="TYPE_CHECKING") | ast.Attribute(attr="TYPE_CHECKING")):
                pending += node.orelse
            case _:
                pending += ast.iter_child_nodes(node)
