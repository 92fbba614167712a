"""Gathers the licences of the files that PyInstaller has collected. taskd.spec puts the text into the executable.

Each file must belong to a Python package, to Python, to a conda package or to a Debian package, and that owner must
have a licence text. Otherwise the build fails.
"""

import importlib.metadata
import json
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from taskd.version import VERSION

ROOT = Path(__file__).resolve().parents[2]
COMMON_LICENCES = Path("/usr/share/common-licenses")
LICENCE_NAME = re.compile(r"licen[cs]e|copying|notice", re.IGNORECASE)
RULE = "=" * 79
INTRODUCTION = """\
This program contains taskd and the software that is listed below. Each part has its own licence.

zeroconf is under the GNU Lesser General Public License (LGPL), version 2.1 or later. Its unchanged
source is in the program's directory _internal/zeroconf, which you may replace with your own version.
See also https://github.com/python-zeroconf/python-zeroconf and docs/reference/licences.md in taskd.
"""


@dataclass(frozen=True, order=True)
class Component:
    """A piece of software, and the files with its licence."""

    name: str
    licences: tuple[Path, ...]
    is_public_domain: bool = False


def licence_text(files: Iterable[str]) -> str:
    """Return a list of the components that own `files`, followed by their licences. Exit if a licence is missing."""
    components = {
        Component(f"taskd {VERSION}", (ROOT / "LICENSE",)),
        Component("the libraries of the dashboard", (ROOT / "taskd/dashboard/ui/lib/LICENSES",)),
    }
    for file in files:
        path = Path(file).resolve()
        if path.is_relative_to(ROOT) and path.relative_to(ROOT).parts[0] in ("taskd", "config", "packaging"):
            continue
        component = (
            _python_packages().get(path)
            or _python_component(path)
            or _conda_packages().get(path)
            or _debian_component(path)
        )
        if component is None:
            sys.exit(f"no licence is known for {path}: it belongs to no package of Python, conda or Debian")
        if not component.licences and not component.is_public_domain:
            sys.exit(f"{component.name} has no licence text for {path}: install it again, or exclude it in taskd.spec")
        components.add(component)

    sections = {component.name: _read(component.licences) or "Public domain.\n" for component in sorted(components)}
    contents = "".join(f"- {name}\n" for name in sections)
    # Debian's files only refer to the common licences, but the executable also runs on other systems.
    for name in sorted(set(re.findall(rf"{COMMON_LICENCES}/([\w.-]*\w)", "".join(sections.values())))):
        if (path := COMMON_LICENCES / name).is_file():
            sections[str(path)] = _read([path])
    texts = [f"{RULE}\n{name}\n{RULE}\n\n{text}" for name, text in sections.items()]
    return "\n".join([INTRODUCTION, contents, *texts])


@cache
def _python_packages() -> dict[Path, Component]:
    """Map each file of an installed Python package to its component."""
    owners = {}
    for distribution in importlib.metadata.distributions():
        files = distribution.files or ()
        metadata = [file for file in files if file.parts[0].endswith(".dist-info")]
        licences = [Path(file.locate()) for file in metadata if LICENCE_NAME.search("/".join(file.parts[1:]))]
        component = Component(f"{distribution.name} {distribution.version}", _existing(licences))
        owners |= {Path(file.locate()).resolve(): component for file in files}
    return owners


def _python_component(path: Path) -> Component | None:
    library = Path(sysconfig.get_path("stdlib")).resolve()
    is_standard_module = path.is_relative_to(library) and "site-packages" not in path.parts
    # PyInstaller makes base_library.zip from the standard library.
    if is_standard_module or path.name == "base_library.zip" or path.name.startswith("libpython3"):
        return Component(f"Python {platform.python_version()}", _existing([library / "LICENSE.txt"]))
    return None


@cache
def _conda_packages() -> dict[Path, Component]:
    """Map each file of a conda package in this Python's prefix to its component.

    Most licences are only in conda's cache.
    """
    owners = {}
    prefix = Path(sys.base_prefix)
    for path in prefix.glob("conda-meta/*.json"):
        record = json.loads(path.read_text())
        licence_name = record.get("license", "")
        licences = list(Path(record["link"]["source"], "info/licenses").rglob("*"))
        licences += [prefix / file for file in record["files"] if file.startswith("share/licenses/")]
        if licence_name.startswith("GPL-3.0"):  # libgcc comes only with the text of its exception to the GPL.
            licences.append(COMMON_LICENCES / "GPL-3")
        name = f"{record['name']} {record['version']} (conda package)"
        component = Component(name, _existing(licences), is_public_domain=licence_name == "blessing")  # SQLite
        owners |= {(prefix / file).resolve(): component for file in record["files"] if not (prefix / file).is_symlink()}
    return owners


def _debian_component(path: Path) -> Component | None:
    if not shutil.which("dpkg-query"):
        return None
    # /lib is a link to /usr/lib, and dpkg knows a file by only one of its two names.
    search = ["dpkg-query", "--search", str(path), str(path).removeprefix("/usr")]
    output = subprocess.run(search, capture_output=True, text=True, check=False).stdout
    match = re.search(r"^(\S+): /", output, re.MULTILINE)
    if match is None:
        return None
    show = ["dpkg-query", "--show", "--showformat=${Package} ${Version}", match[1]]
    package, version = subprocess.check_output(show, text=True).split()
    return Component(f"{package} {version} (Debian package)", _existing([Path("/usr/share/doc", package, "copyright")]))


def _existing(paths: Iterable[Path]) -> tuple[Path, ...]:
    return tuple(sorted(path for path in paths if path.is_file()))


def _read(paths: Iterable[Path]) -> str:
    return "\n".join(path.read_text(encoding="utf-8", errors="replace") for path in paths)
