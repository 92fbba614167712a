"""Packs the running taskd into an archive, for machines that have no internet, git or pip.

The executable's directory is packed as is. For a pip or uv installation, taskd and its dependencies are packed, and the
other machine unpacks them into a virtual environment of its own Python. A machine that cannot run either gets a bundle
instead (bundle.py).
"""

import hashlib
import importlib.metadata
import io
import json
import os
import platform
import shlex
import sys
import tarfile
import tempfile
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

from packaging.requirements import Requirement

from taskd.errors import ConfigError
from taskd.install.deploy import bundle
from taskd.install.deploy.machine_facts import PYTHON, MachineFacts
from taskd.install.deploy.shell import MachineFailed
from taskd.util.system.file_status import path_is_file
from taskd.util.system.programs import BUNDLED_PYTHON
from taskd.util.system.subprograms import is_self_contained
from taskd.util.system.uv_program import find_uv
from taskd.version import VERSION

DISTRIBUTION = "taskd-cluster"
EXECUTABLE_ADVICE = "the executable needs no Python: `make binary` builds it, then use dist/taskd-folder/taskd"
_MANUAL_INSTALL_ADVICE = "install taskd there manually, as docs/how-to/install.md describes"

# The directory is renamed into place only once it is complete. `Program.unpack_script` sets the variables.
_UNPACK = """
set -e
umask 022
cd /
mkdir -p "$programs"
partial=$(mktemp -d "$programs/partial.XXXXXX")
trap 'rm -rf "$partial"; rmdir "$programs" 2>/dev/null || true' EXIT
printf '#!/bin/sh\\n' >"$partial/taskd"
chmod 755 "$partial/taskd"
if ! "$partial/taskd" 2>/dev/null; then
    echo "no program can run from $programs: is its file system mounted with noexec?" >&2
    exit 1
fi
[ -z "$python" ] || [ -n "$bundled" ] || "$python" -I -m venv --without-pip "$partial"
tar -xzf - --no-same-owner --warning=no-timestamp -C "$partial"
if [ -n "$bundled" ]; then
    ln -s "../$bundled/bin/$python" "$partial/bin/python"
    echo "home = $partial/$bundled/bin" >"$partial/pyvenv.cfg"
    "$partial/bin/python" -I -B -m taskd.install.deploy.relocate "$programs/$name/$bundled"
fi
if [ -n "$python" ]; then
    printf '#!/bin/sh\\nexec "%s/bin/python" -P -m taskd "$@"\\n' "$programs/$name" >"$partial/taskd"
    "$partial/bin/python" -I -m compileall -qq -j0 "$partial/lib" ${bundled:+"$partial/$bundled/lib/$python"} || true
    "$partial/bin/python" -I -c 'import taskd.daemon.main'
fi
if [ -n "$bundled" ]; then
    printf 'home = %s\\ninclude-system-site-packages = false\\n' "$programs/$name/$bundled/bin" >"$partial/pyvenv.cfg"
fi
chmod 755 "$partial" "$partial/taskd"
sync -f "$partial"
rm -rf "${programs:?}/${name:?}"  # a copy that no longer starts
mv -T "$partial" "$programs/$name"
"""


class Program:
    """The running taskd, packaged for copying to a machine. Raises ConfigError if it cannot be copied.

    Attributes:
        name: The installation's directory name: the version, plus a digest that distinguishes builds of one version.
    """

    def __init__(self) -> None:
        self._files = dict(_executable_files() if is_self_contained() else _package_files())
        self.name = f"{VERSION}-{_digest(self._files)}"
        self._archives: dict[str, bytes | MachineFailed] = {}  # by the argument of `archive`
        self._lock = threading.Lock()

    def bundle_for(self, machine: MachineFacts, python: str) -> str:
        """Return the architecture of the bundle (a Python plus wheels) that a machine needs, or "" if it can run this
        installation as is.

        `python` is the machine's compatible Python, or "" if it has none. Raises MachineFailed if it can run neither.
        """
        glibc = platform.libc_ver()[1]
        is_compatible = machine.architecture == platform.machine() and _version_numbers(
            machine.glibc
        ) >= _version_numbers(glibc)
        if is_compatible and (python or is_self_contained()):
            return ""
        if machine.architecture not in bundle.ARCHITECTURES:
            architectures = " and ".join(bundle.ARCHITECTURES)
            raise MachineFailed(
                f"the machine's architecture is {machine.architecture}, and there are bundles only for "
                f"{architectures}: "
                f"{_MANUAL_INSTALL_ADVICE}"
            )
        if _version_numbers(machine.glibc) < _version_numbers(bundle.GLIBC_MIN):
            raise MachineFailed(
                f"the machine's C library is not glibc {bundle.GLIBC_MIN} or newer: {_MANUAL_INSTALL_ADVICE}"
            )
        if is_self_contained():
            raise MachineFailed(
                f"this executable needs the architecture {platform.machine()} and glibc {glibc}: build it on the "
                "oldest system, or install taskd here with `uv tool install .`, which can deploy to all machines"
            )
        return machine.architecture

    @property
    def modules(self) -> set[str]:
        """The top-level module names in a copied installation, excluding the standard library."""
        names = (name.removeprefix(f"{bundle.SITE_PACKAGES}/") for name in self._files)
        return {name.partition("/")[0].partition(".")[0] for name in names}

    def size_bytes(self, architecture: str) -> int:
        """Estimate the disk usage of an installation, or of the bundle for this architecture."""
        return bundle.SIZE_BYTES if architecture else sum(path.stat().st_size for path in self._files.values())

    def unpack_script(self, programs: str, python: str, *, is_bundle: bool = False) -> str:
        """Return a shell script that installs taskd under `programs` from an archive on its stdin.

        `python` is the machine's interpreter. A bundle or a self-contained executable does not use it.
        """
        variables = {
            "programs": programs,
            "name": self.name,
            "python": PYTHON if is_bundle else "" if is_self_contained() else python,
            "bundled": BUNDLED_PYTHON if is_bundle else "",
        }
        return "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items()) + _UNPACK

    def archive(self, architecture: str = "") -> bytes:
        """Return a compressed tar of the running taskd, to install on another machine. Raises MachineFailed.

        With `architecture`, return a bundle that includes Python instead, for machines that cannot run this
        installation. Each archive is built only once, even if several threads request it. A failure is cached too.
        """
        with self._lock:
            if architecture not in self._archives:
                try:
                    self._archives[architecture] = (
                        self._pack_bundle(architecture) if architecture else _pack(self._files, should_keep_links=False)
                    )
                except MachineFailed as error:
                    self._archives[architecture] = error
            if isinstance(archive := self._archives[architecture], MachineFailed):
                raise archive
            return archive

    def _pack_bundle(self, architecture: str) -> bytes:
        """Download a Python and the dependencies for this architecture, and pack them with taskd's own files."""
        taskd_files = {
            name: path.resolve()
            for name, path in self._files.items()
            if name.startswith(f"{bundle.SITE_PACKAGES}/taskd")
        }
        with tempfile.TemporaryDirectory(prefix="taskd-bundle-") as directory:
            return _pack(
                bundle.assemble_bundle(Path(directory), architecture, pinned_dependencies()) | taskd_files,
                should_keep_links=True,
            )


def pinned_dependencies() -> list[str]:
    """Return pins for the installed packages that taskd needs, such as "click==8.1.7". Raises ConfigError."""
    return [
        f"{name}=={distribution.version}" for name, distribution in _distributions().items() if name != DISTRIBUTION
    ]


def _pack(paths: Mapping[str, Path], *, should_keep_links: bool) -> bytes:
    """Return a .tar.gz of `paths`, which are keyed by member name. The members are made world-readable."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz", compresslevel=1, dereference=not should_keep_links) as archive:
        for name, path in paths.items():
            archive.add(path, name, filter=_make_world_readable)
    return content.getvalue()


def _executable_files() -> Iterator[tuple[str, Path]]:
    """Yield (archive name, path) for each file of the running PyInstaller build."""
    directory = Path(sys.executable).resolve().parent
    libraries = Path(getattr(sys, "_MEIPASS", "")).resolve()
    if libraries.parent != directory:
        raise ConfigError("a service cannot run from the single file: use the directory build instead, taskd-folder")
    yield "taskd", Path(sys.executable)
    yield from _files_under(libraries, libraries.name)


def _package_files() -> Iterator[tuple[str, Path]]:
    """Yield (archive name, path) for each file of taskd, uv and all dependencies."""
    # An editable installation does not list the package's files, and its other files point to the checkout.
    yield from _files_under(Path(__file__).parents[2], f"{bundle.SITE_PACKAGES}/taskd")
    yield "bin/uv", Path(find_uv())
    for name, distribution in _distributions().items():
        if distribution.files is None:
            raise ConfigError(f"the package {name} has no list of files to copy; {EXECUTABLE_ADVICE}")
        for file in distribution.files:
            # For taskd itself, only the metadata remains to be added. ".." points outside site-packages, as for
            # scripts.
            is_included = file.parts[0].endswith(".dist-info") if name == DISTRIBUTION else file.parts[0] != ".."
            path = Path(str(file.locate()))
            if is_included and path_is_file(path) and not _marks_as_editable(path):
                yield f"{bundle.SITE_PACKAGES}/{file}", path


def _marks_as_editable(path: Path) -> bool:
    """Whether this file marks a package as installed with `pip install -e`.

    A copied installation must not have it, or `taskd install` would assume that it imports code from the checkout.
    """
    return path.name == "direct_url.json" and bool(json.loads(path.read_bytes()).get("dir_info", {}).get("editable"))


def _distributions() -> dict[str, importlib.metadata.Distribution]:
    """Return taskd and its transitive dependencies, including the PostgreSQL driver if it is installed."""
    distributions = {}
    requirements = [Requirement(f"{DISTRIBUTION}[postgres]")]
    for requirement in requirements:  # The loop also visits the items that it appends.
        # A checkout in the working directory has metadata in a different format, which is not installed.
        candidates = importlib.metadata.distributions(name=requirement.name)
        distribution = next((candidate for candidate in candidates if candidate.read_text("METADATA")), None)
        if distribution is None:
            continue
        distributions[requirement.name] = distribution
        for dependency in map(Requirement, distribution.requires or ()):
            extras = ("", *requirement.extras)
            applies = dependency.marker is None or any(dependency.marker.evaluate({"extra": extra}) for extra in extras)
            if applies and dependency not in requirements:
                requirements.append(dependency)
    if DISTRIBUTION not in distributions:
        raise ConfigError("this taskd is not installed, so it cannot be copied: run `uv tool install .` first")
    return distributions


def _files_under(directory: Path, name: str) -> Iterator[tuple[str, Path]]:
    for path in directory.rglob("*"):
        if path_is_file(path):
            yield f"{name}/{path.relative_to(directory)}", path


def _digest(files: dict[str, Path]) -> str:
    """Return a short hash that identifies this build.

    It covers the contents of taskd's own files, and the names of all files, which include every package's version.
    """
    digest = hashlib.sha256()
    for name, path in sorted(files.items()):
        # pip and uv each leave installer-specific files in a .dist-info directory.
        is_installer_file = ".dist-info/" in name and not name.endswith("/METADATA")
        if not name.endswith(".pyc") and not is_installer_file:
            digest.update(os.fsencode(name))
            if "taskd" in name.split("/"):
                digest.update(path.read_bytes())
    return digest.hexdigest()[:8]


def _make_world_readable(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Tar filter that makes a file world-readable and truncates its mtime to whole seconds."""
    member.mode = 0o755 if member.mode & 0o100 or member.isdir() else 0o644
    member.mtime = int(member.mtime)
    return member


def _version_numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".") if part.isdecimal()]
