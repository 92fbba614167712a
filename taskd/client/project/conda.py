"""Describes a conda environment from its conda-meta records, without needing conda or a solver."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec import Struct
from packaging.version import Version

from taskd.client.project.micromamba import find_micromamba
from taskd.client.project.requirements import path_of_url
from taskd.errors import InvalidRequest
from taskd.files import environment_archive
from taskd.files.environment_archive import CondaList
from taskd.util.formats.urls import strip_url_credentials

OLDEST_GLIBC = "2.17"  # micromamba itself needs this version.
_GLIBC = re.compile(r"__glibc *>= *(2\.[0-9]+)")
_FILE_BYTES_MAX = 1 << 20
_TRIVIAL_DEPENDENCY = re.compile(
    r"#.*|(-r|--requirement)[ =]*(file:)?(\./)?requirements\.txt"
    r"|([\w-]+::)?\b(python|pip|setuptools|wheel)\b( *[=<>~!0-9][\w.*=<>~!,]*)?"
)


class CondaRecord(Struct):
    """The fields that taskd reads from a conda-meta file."""

    name: str
    url: str | None = None
    sha256: str | None = None
    md5: str | None = None
    subdir: str = "noarch"
    depends: list[str] = []
    files: list[str] = []


class _CondaState(Struct):
    env_vars: dict[str, str] = {}


class CondaEnvironment:
    """The conda environment in a directory. Raises InvalidRequest and OSError."""

    def __init__(self, prefix: Path) -> None:
        self.prefix = prefix
        self.records = [_read(path, CondaRecord) for path in sorted(prefix.glob("conda-meta/*.json"))]
        self._files = {name for record in self.records for name in record.files}

    @property
    def has_python(self) -> bool:
        return any(record.name == "python" for record in self.records)

    @property
    def platform(self) -> str:
        """Such as "linux-64" or "osx-arm64"; empty if no package depends on it."""
        return next((record.subdir for record in self.records if record.subdir != "noarch"), "")

    @property
    def glibc(self) -> str:
        """The oldest glibc version that all packages support."""
        matches = (_GLIBC.match(dependency) for record in self.records for dependency in record.depends)
        return max([OLDEST_GLIBC, *(match[1] for match in matches if match)], key=Version)

    def owns_package(self, info: Path) -> bool:
        """Whether conda installed the package with this .dist-info or .egg-info.

        This checks conda's own file lists, because the package's INSTALLER file is not reliable.
        """
        name = Path(os.path.relpath(info, self.prefix)).as_posix()
        return not self._files.isdisjoint((name, f"{name}/METADATA", f"{name}/PKG-INFO"))

    def unrecorded_r_packages(self) -> list[str]:
        """Return the R packages that conda does not track, because R's `install.packages` added them."""
        return [path.parent.name for path in self._unrecorded("lib/R/library/*/DESCRIPTION")]

    def contents(self) -> dict[str, bytes | Path]:
        """Return the files from which a worker rebuilds this environment, by their names in its archive.

        They are micromamba, the list of packages, and any package from a local file: see environment_archive.py.
        """
        contents: dict[str, bytes | Path] = {environment_archive.MICROMAMBA: find_micromamba()}
        packages = []
        for record in self._install_order():
            url = strip_url_credentials(record.url or "")
            if url.startswith("file:") and (path := path_of_url(url)).is_file():
                url = f"channel/{record.subdir}/{path.name}"
                contents[url] = path
            elif not url.startswith(("http://", "https://")):
                raise InvalidRequest(
                    f"the conda package {record.name} in {self.prefix} was installed from a source that workers "
                    "cannot reach: reinstall it from a channel or from a file"
                )
            packages.append(f"{url}#{record.sha256 or record.md5 or ''}".rstrip("#"))
        variables = {name: strip_url_credentials(text) for name, text in self._variables().items()}
        scripts = {name: strip_url_credentials(text) for name, text in self._scripts().items()}
        conda_list = CondaList(packages, variables, scripts, str(self.prefix))
        return contents | {environment_archive.CONDA: msgspec.json.encode(conda_list)}

    def names_with_credentials(self) -> list[str]:
        """Return the names of variables and scripts that contain URL credentials, which are stripped before sending."""
        return [
            name for name, text in (self._variables() | self._scripts()).items() if strip_url_credentials(text) != text
        ]

    def _variables(self) -> dict[str, str]:
        """Return the environment variables stored by `conda env config vars set`."""
        state = self.prefix / "conda-meta/state"
        return _read(state, _CondaState).env_vars if state.is_file() and state.stat().st_size else {}

    def _scripts(self) -> dict[str, str]:
        """Return the text of each activation script that belongs to no package, by file name."""
        return {path.name: path.read_text("utf-8", "replace") for path in self._unrecorded("etc/conda/activate.d/*.sh")}

    def _unrecorded(self, pattern: str) -> Iterator[Path]:
        """Yield the environment's files that match a glob pattern and belong to no conda package."""
        paths = sorted(self.prefix.glob(pattern))
        return (path for path in paths if path.relative_to(self.prefix).as_posix() not in self._files)

    def _install_order(self) -> list[CondaRecord]:
        """Return the packages, each after its dependencies, because installing it may run them."""
        unvisited = {record.name: record for record in self.records}
        ordered: list[CondaRecord] = []

        def add(name: str) -> None:
            if (record := unvisited.pop(name, None)) is not None:
                for dependency in (re.split(r"[ =<>!\[]", dependency)[0] for dependency in record.depends):
                    if (name, dependency) != ("python", "pip"):  # conda adds this cycle to its records.
                        add(dependency)
                ordered.append(record)

        for record in self.records:
            add(record.name)
        return ordered


def _read[Content](path: Path, content_type: type[Content]) -> Content:
    try:
        return msgspec.json.decode(path.read_bytes(), type=content_type)
    except ValueError as error:
        raise InvalidRequest(f"{path} is corrupt ({error}): create that conda environment again") from None


def is_base(prefix: Path) -> bool:
    """Whether this is conda's base environment, which many shells activate automatically."""
    if os.environ.get("CONDA_PREFIX") == str(prefix) and (name := os.environ.get("CONDA_DEFAULT_ENV")):
        return name == "base"
    return (prefix / "condabin").is_dir()


def environment_file(root: Path) -> Path | None:
    """Find the project's environment.yml for conda, which may have another name; None if there is none.

    A file that lists only Python, its installers and a reference to requirements.txt does not count.
    """
    for path in sorted(root.glob("*.y*ml"), key=lambda path: (path.stem != "environment", path)):
        with contextlib.suppress(OSError):
            if not path.is_file() or path.stat().st_size >= _FILE_BYTES_MAX:
                continue
            text = path.read_text("utf-8", "replace")
            packages = re.search(r"^dependencies:(.*?)(?=^\w|\Z)", text, re.MULTILINE | re.DOTALL)
            is_for_conda = re.search("env|conda", path.stem) or re.search("^channels:", text, re.MULTILINE)
            if packages and is_for_conda and re.search(r"\w", _TRIVIAL_DEPENDENCY.sub("", packages[1])):
                return path
    return None
