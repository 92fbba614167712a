"""Parses requirements.txt files, both handwritten ones and uv's output."""

import os
import re
from collections import ChainMap, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit
from urllib.request import url2pathname

from packaging.markers import InvalidMarker, Marker
from packaging.specifiers import Specifier
from packaging.utils import canonicalize_name

from taskd.errors import InvalidRequest, short_list

VARIABLE = re.compile(r"\$\{([A-Z0-9_]+)\}")
_INCLUDE = re.compile(r"(?:-r|-c|--requirement|--constraint)[ =]*(.+)")
_OPTION = re.compile(r"(-i|-f|--[a-z-]+)[ =]*(.*)")
_LONG_OPTIONS = {"-i": "--index-url", "-f": "--find-links"}
_ORIGIN = re.compile(r"\s*# from (\S+)")  # `uv pip compile --emit-index-annotation` writes this below a package.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*(?===| @ )")
_ARCHIVE = re.compile(r"(.+?)-[0-9].*\.(?:whl|zip|tar\.gz)")
_HASH = re.compile(r"""\s--hash[\s=]+["']?([\w:]+)""")


class Pin(NamedTuple):
    """One line of uv's output: a package with its exact version, URL or path."""

    line: str
    name: str  # in canonical form; empty for a path without a name
    marker: str  # the condition under which the package is needed, such as "sys_platform == 'win32'"
    path: Path | None  # the local directory or file, if the package is one
    indexes: tuple[str, ...] = ()  # the URLs of the indexes that this version was resolved from

    @property
    def is_editable(self) -> bool:
        """Whether a directory is installed as with `pip install -e`."""
        return self.line.startswith("-e ")

    @property
    def is_directory(self) -> bool:
        """Whether the package is built from a local directory."""
        return self.path is not None and self.path.is_dir()

    @property
    def version(self) -> str:
        """The exact version; empty for a URL or a path."""
        match = re.match(r"[^ ;=]+==([^ ;]+)", self.line)
        return match[1] if match else ""

    @property
    def commit(self) -> str:
        """The commit of a package from a git repository; else empty."""
        match = re.search(r" @ git\+\S+@([0-9a-f]{40})", self.line)
        return match[1] if match else ""

    @property
    def requirement(self) -> str:
        """The requirement that makes uv choose exactly this package, without hashes."""
        return f"{self.name}==={self.version}" if self.version else self.line.removesuffix(self.hash_options)

    @property
    def hash_options(self) -> str:
        """The end of the line, from the space before the first `--hash`; empty without hashes."""
        return "".join(self.line.partition(" --hash=")[1:])

    def applies(self, python: str) -> bool:
        """Whether the package is needed on x86_64 or aarch64 Linux with this minor Python version."""
        linux = {"sys_platform": "linux", "platform_system": "Linux", "os_name": "posix"}
        try:
            versions = {"python_version": python, "python_full_version": f"{python}.99"}
            systems = (
                {**linux, **versions, "platform_machine": architecture} for architecture in ("x86_64", "aarch64")
            )
            return not self.marker or any(map(Marker(self.marker).evaluate, systems))
        except InvalidMarker:
            return True


def read_pins(text: str, directory: Path) -> list[Pin]:
    """Parse the packages in uv's output. Relative paths start at `directory`."""
    pins: list[Pin] = []
    for raw_line in _joined_lines(text):
        if origin := _ORIGIN.fullmatch(raw_line):  # A comment with the index of the preceding pin.
            pins[-1] = pins[-1]._replace(indexes=(*pins[-1].indexes, origin[1]))
        line = _without_comment(raw_line)
        if line and not line.startswith("--"):
            pins.append(_parse_pin(line, directory))
    return pins


def _parse_pin(line: str, directory: Path) -> Pin:
    """Parse a line such as `name==1.0 ; marker --hash=...`, `name @ URL` or `-e PATH`."""
    target, _, marker = line.partition(" --hash=")[0].removeprefix("-e ").partition(" ; ")
    name_match = _NAME.match(target)
    location = _expand_variables(target.partition(" @ ")[2] if name_match else target, directory)
    path = None
    if location.startswith("file:"):
        path = directory / path_of_url(location)
    elif location and "://" not in location:
        path = directory / location
    name = name_match[0] if name_match else _archive_package_name(path)
    return Pin(line, canonicalize_name(name), marker.strip(), path)


def _archive_package_name(path: Path | None) -> str:
    """Return the package name in a file name such as tool-1.0.tar.gz, or "" if it is not such an archive."""
    if path is None:
        return ""
    archive = _ARCHIVE.fullmatch(path.name)
    return archive[1] if archive else ""


def write_pins(pins: Iterable[Pin]) -> str:
    """Serialize pins; the inverse of `read_pins`."""
    lines = []
    for pin in pins:
        lines.append(f"{pin.line}\n")
        lines += [f"# from {url}\n" for url in pin.indexes]
    return "".join(lines)


def _expand_variables(location: str, directory: Path) -> str:
    """Expand the `${VARIABLES}` in a path or URL. uv expands these too, but leaves them in its output."""
    variables = ChainMap(os.environ, {"PROJECT_ROOT": directory.as_posix()})
    expanded = VARIABLE.sub(lambda match: variables.get(match[1], match[0]), location)
    return expanded if expanded == location else expanded.replace("file:////", "file:///")


def with_declared_hashes(path: Path, pins: Iterable[Pin], python: str) -> list[Pin]:
    """Return the pins with the hashes that a requirements file specifies.

    `uv pip compile` drops these, and writes the hashes of the files that the index has now.

    Raises:
        InvalidRequest: The file has `--require-hashes`, and no hash for a package that this Python needs.
    """
    lines: dict[str, list[str]] = defaultdict(list)
    for file in with_includes(path):
        for line in _read_lines(file):
            lines[_package_key(line)].append(line)
    hashed = []
    missing = []
    for pin in pins:
        hashes = _hashes_for(pin, lines[_package_key(pin.line)]) or _hashes_for(pin, lines[pin.name])
        options = "".join(f" --hash={it}" for it in dict.fromkeys(hashes))
        hashed.append(pin._replace(line=pin.line.removesuffix(pin.hash_options) + options) if hashes else pin)
        if not hashes and "#sha256=" not in pin.line and pin.applies(python):
            missing.append(pin.path.name if pin.path else pin.name)
    if missing and ("--require-hashes", "") in options_in(path):
        raise InvalidRequest(
            f"{path} has --require-hashes, but no hash for {short_list(missing, 5)}: "
            "add the hashes, for example with `uv pip compile --generate-hashes`"
        )
    return hashed


def _hashes_for(pin: Pin, lines: Iterable[str]) -> list[str]:
    """Return the `--hash` values in a package's requirement lines, skipping lines that pin another version."""
    hashes = []
    for line in lines:
        exact = re.match(r"[^;@]*?(===?\s*[\w.!+*-]+)", line)
        if exact and pin.version and not Specifier(exact[1]).contains(pin.version, prereleases=True):
            continue
        hashes += _HASH.findall(line)
    return hashes


def _package_key(line: str) -> str:
    """Return a key that matches a user's requirement to uv's pin for it: its URL, package name or file name."""
    requirement = re.split(r"\s--|[;#]", line)[0].strip()
    if url := re.search(r"https?://[^\s\[]+", requirement):
        return unquote(url[0])
    last_part = unquote(re.split(r"[@/\\]", requirement)[-1])
    return canonicalize_name(re.split(r"[\[(=<>~!]", last_part)[0].strip())


def path_of_url(url: str) -> Path:
    return Path(url2pathname(urlsplit(url).path))


def with_includes(path: Path) -> list[Path]:
    """Return a requirements file and the local files that it includes, recursively."""
    files = [path]
    for file in files:  # The list grows.
        for line in _read_lines(file):
            if include := _INCLUDE.fullmatch(line):
                included = (file.parent / include[1].strip("\"'")).resolve()
                if included not in files and included.is_file():
                    files.append(included)
    return files


def named_paths(path: Path) -> dict[Path, str]:
    """Map directories to the names in a requirements file's `NAME @ ./DIRECTORY` lines, which uv's output omits."""
    lines = (line for file in with_includes(path) for line in _read_lines(file))
    matches = filter(None, (re.match(r"(?:-e +)?([\w.-]+)(?:\[.*\])? *@ *(\.\S*)", line) for line in lines))
    return {path.parent / match[2]: canonicalize_name(match[1]) for match in matches}


def options_in(path: Path) -> Iterator[tuple[str, str]]:
    """Yield (long name, value) for each option line in a requirements file and the files that it includes."""
    for file in with_includes(path):
        for line in _read_lines(file):
            if match := _OPTION.fullmatch(line):
                yield _LONG_OPTIONS.get(match[1], match[1]), match[2].strip("\"'")


def _read_lines(path: Path) -> list[str]:
    """Return a requirements file's logical lines, without comments and blank lines; empty if it is missing."""
    content = path.read_bytes() if path.exists() else b""
    is_utf_16 = content.startswith((b"\xff\xfe", b"\xfe\xff"))  # `pip freeze >FILE` in PowerShell writes this.
    lines = _joined_lines(content.decode("utf-16" if is_utf_16 else "utf-8-sig", "replace"))
    return list(filter(None, map(_without_comment, lines)))


def _joined_lines(text: str) -> list[str]:
    """Split a text into lines. A line that ends with a backslash continues on the next one."""
    return re.sub(r"\s*\\\r?\n\s*", " ", text).splitlines()


def _without_comment(line: str) -> str:
    return re.sub(r"(^|\s)#.*", "", line).strip()
