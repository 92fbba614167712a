"""Inspects the virtual or conda environment in which the user runs the project locally."""

import contextlib
import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from taskd.client.project.conda import CondaEnvironment, environment_file, is_base
from taskd.client.project.discovery import ENVIRONMENTS, Project, unresolvable_reason
from taskd.client.project.indexes import normalize_url
from taskd.client.project.requirements import Pin, path_of_url
from taskd.errors import InvalidRequest
from taskd.util.system.uv_program import reject_untrusted_files

BASE_PACKAGES = frozenset({"pip", "setuptools", "wheel", "pkg-resources"})
MODULES_COMPARED = 5
GIT_TIMEOUT_S = 60.0
TASKD_DISTRIBUTION = "taskd-cluster"  # No index has it, so a package of this name on an index is someone else's code.
_FIRST_SETUPTOOLS_WITH_EDITABLE_WHEELS = Version("64")  # uv needs them for an editable installation (PEP 660).


class InstalledPackage(NamedTuple):
    """One Python package in the local environment."""

    name: str  # in canonical form
    version: str
    url: str = ""  # as in a requirements.txt; empty for a package from an index
    is_editable: bool = False
    commit: str = ""  # of a package from a git repository
    info: Path | None = None  # its .dist-info, .egg-info, .egg or .egg-link
    archive_hash: str = ""  # SHA-256 of the file at `url`, if the installer recorded it

    @property
    def is_egg(self) -> bool:
        """Whether it was installed by `python setup.py install`, which records neither its origin nor its files."""
        if self.info is None or self.info.suffix not in (".egg", ".egg-info"):
            return False
        # Before version 23.1, pip also wrote an .egg-info for an index's source distribution, but with this file.
        return not (self.info / "installed-files.txt").is_file()

    @property
    def has_record(self) -> bool:
        """Whether the package has a RECORD file. If so, its installer would also have recorded a URL as its origin."""
        return self.info is not None and (self.info / "RECORD").is_file()

    @property
    def exact_requirement(self) -> str:
        """The requirement that installs exactly this package; empty if a worker could not get it.

        That is the case for a local directory, a deleted file, a URL with a query, and taskd itself. The requirement
        uses `===`, because `==2.0` would also match `2.0+cpu`.
        """
        is_local_only = self.url.startswith("file:") and not path_of_url(self.url).is_file()
        if is_local_only or "?" in self.url or self.name == TASKD_DISTRIBUTION:
            return ""
        return f"{self.name} @ {self.url}" if self.url else f"{self.name}==={self.version}"

    def is_pinned_by(self, pin: Pin) -> bool:
        """Whether `pin`, which has this package's name, would install the same version from the same kind of source."""
        if pin.version:
            return pin.version == self.version and not (self.url and self.exact_requirement)
        if self.archive_hash and pin.hash_options and self.archive_hash not in pin.hash_options:
            return False
        return pin.commit == self.commit and bool(self.url)

    def largest_modules(self) -> list[str]:
        """Return the digests of its largest Python files, in RECORD format."""
        assert self.info is not None
        sizes = _recorded_module_sizes(self.info / "RECORD")
        return sorted(sizes, key=sizes.__getitem__, reverse=True)[:MODULES_COMPARED]

    def requirement(self, directory: Path) -> str:
        """Return the requirements.txt line that installs it from this directory."""
        return f"{'-e ' if self.is_editable else ''}{self.name} @ {directory.as_uri()}"


class LocalEnvironment(NamedTuple):
    """What is installed in the local environment. All fields are empty if there is none."""

    path: Path | None = None
    python: str = ""  # its minor version
    # If false, it only supplies the versions of the packages that the project declares.
    provides_packages: bool = False
    directories: dict[Path, InstalledPackage] = {}  # noqa: RUF012 # packages installed from project directories
    packages: dict[str, InstalledPackage] = {}  # noqa: RUF012 # other packages installed by pip or uv, by name
    from_conda: dict[str, str] = {}  # noqa: RUF012 # versions of the Python packages installed by conda
    conda: CondaEnvironment | None = None

    @property
    def includes_python(self) -> bool:
        """Whether the environment includes Python, so that workers do not need their own."""
        return self.conda is not None and self.conda.has_python

    @property
    def uses_system_packages(self) -> bool:
        """Whether this is a virtual environment with access to the system site-packages."""
        if self.path is None or self.conda is not None:
            return False
        settings = (self.path / "pyvenv.cfg").read_text("utf-8", "replace")
        return re.search(r"system-site-packages *= *true", settings) is not None

    @property
    def project_package_names(self) -> set[str]:
        return {package.name for package in self.directories.values()}

    def was_built_without_isolation(self, directory: Path) -> bool:
        """Whether the package in `directory` was built without build isolation, and a worker can do the same.

        An .egg-link shows that its setup.py ran with the packages of this environment.
        """
        package = self.directories.get(directory)
        if package is None or package.info is None or not self.provides_packages:
            return False
        if package.info.suffix != ".egg-link":
            return False
        setuptools = self.packages.get("setuptools")
        version = setuptools.version if setuptools else self.from_conda.get("setuptools")
        return Version(version or "0") >= _FIRST_SETUPTOOLS_WITH_EDITABLE_WHEELS


def activated_path() -> str:
    """Return the path of the environment that is activated in this process, or ""."""
    return os.environ.get("VIRTUAL_ENV") or os.environ.get("CONDA_PREFIX", "")


def find_environment(
    project: Project, activated: str, architectures: Collection[str], *, is_list_usable: bool = True
) -> LocalEnvironment:
    """Find the user's virtual or conda environment for a project, and read its packages.

    One in the project's root is preferred to the `activated` one; without either, the result is empty. `architectures`
    are the workers'; empty if no worker is known. `is_list_usable` is False if the project's package list could not be
    resolved, in which case even a virtual environment outside the project provides all its packages. Raises
    InvalidRequest and OSError.
    """
    if project.is_script:
        return LocalEnvironment()
    root = Path(project.root)
    matches_architecture = not architectures or platform.machine() in architectures
    matches_workers = sys.platform == "linux" and matches_architecture
    candidates = [root / name for name in (*ENVIRONMENTS, activated) if name]
    for path in candidates:
        is_environment = (path / "pyvenv.cfg").exists() or (path / "conda-meta").exists()
        # The user did not choose it, and its Python will be run locally.
        if is_environment and path != Path(activated):
            reject_untrusted_files(root, root.stat().st_uid, [path])
        if (path / "pyvenv.cfg").is_file():
            has_usable_list = _has_readable_list(project) and is_list_usable
            is_for_this_project = path.is_relative_to(project.sent_root) or not has_usable_list
            return _read_environment(
                project, path, conda=None, provides_packages=matches_workers and is_for_this_project
            )
        if (path / "conda-meta").is_dir():
            if is_base(path) and (project.manifest is not None or environment_file(root)):
                break
            conda = CondaEnvironment(path)
            _require_usable_on_workers(conda, path, matches_workers=matches_workers)
            return _read_environment(project, path, conda, provides_packages=True)
    return LocalEnvironment()


def _require_usable_on_workers(conda: CondaEnvironment, path: Path, *, matches_workers: bool) -> None:
    """Raise InvalidRequest if the local conda environment is for a platform that the workers cannot run.

    `matches_workers` says whether this machine runs Linux on the workers' architecture.
    """
    if not matches_workers or conda.platform not in ("", f"linux-{platform.machine().removeprefix('x86_')}"):
        raise InvalidRequest(
            f"the conda environment {path} is for {conda.platform or sys.platform}, and cannot run on the "
            "workers: submit from one of them, or run `conda deactivate` and list the packages in "
            "requirements.txt"
        )


def _has_readable_list(project: Project) -> bool:
    """Whether the project lists its packages in a file that uv can read."""
    if project.lock is not None:
        return True
    return project.manifest is not None and not unresolvable_reason(project)


def _read_environment(
    project: Project, path: Path, conda: CondaEnvironment | None, *, provides_packages: bool
) -> LocalEnvironment:
    """List the packages of the environment at `path`, grouped by origin: conda, the project, or anywhere else.

    With `provides_packages`, tasks get all of these packages. Otherwise the environment only supplies the versions of
    those that the project declares.
    """
    python = _read_python_version(path)
    root = Path(project.sent_root if provides_packages or path.is_relative_to(project.root) else project.root)
    environment = LocalEnvironment(
        path, python, provides_packages, directories={}, packages={}, from_conda={}, conda=conda
    )
    latest: dict[str, InstalledPackage] = {}
    for site in _site_directories(path, python, is_conda=conda is not None):
        # An interrupted upgrade leaves the metadata of two versions, and so does `python setup.py install`.
        for package, info in sorted(_packages_in(site), key=lambda it: (it[0].name, _installed_ns(it[1]))):
            if conda is not None and conda.owns_package(info):
                environment.from_conda[package.name] = package.version
            else:
                latest[package.name] = package._replace(info=info)

    for name, package in latest.items():
        environment.from_conda.pop(name, None)
        source = _directory_in_project(package.url, root, path)
        if source is None:
            environment.packages[name] = _with_clone_origin(package, path)
        elif source in environment.directories:  # A worker builds only one package from a directory.
            environment.packages[name] = package._replace(url=source.as_uri())
        else:
            environment.directories[source] = package
    return environment


def _with_clone_origin(package: InstalledPackage, environment: Path) -> InstalledPackage:
    """Give a package from `pip install -e git+URL` the URL and the commit of its repository, for workers to use.

    pip records only the path of its clone in the environment. A package whose clone was edited is returned unchanged,
    and so is any other package.
    """
    clone = path_of_url(package.url).resolve()
    if not package.url.startswith("file:") or not clone.is_relative_to(environment.resolve() / "src"):
        return package

    def git(*arguments: str) -> str:
        command = ["git", *arguments]
        variables = {**os.environ, "GIT_CEILING_DIRECTORIES": str(environment.resolve())}
        return subprocess.check_output(
            command, cwd=clone, env=variables, stderr=subprocess.DEVNULL, text=True, timeout=GIT_TIMEOUT_S
        ).strip()

    with contextlib.suppress(OSError, subprocess.SubprocessError):
        remote = git("remote", "get-url", "origin")
        if "://" in remote and not git("status", "--porcelain", "--untracked-files=no"):
            commit = git("rev-parse", "HEAD")
            url = f"git+{normalize_url(remote) if remote.startswith('http') else remote}@{commit}"
            if subdirectory := git("rev-parse", "--show-prefix"):
                url += f"#subdirectory={subdirectory.rstrip('/')}"
            return package._replace(url=url, commit=commit, is_editable=False)
    return package


def _directory_in_project(url: str, root: Path, environment: Path) -> Path | None:
    """Return the directory below `root` that a URL points to, or None for any other URL."""
    if not url.startswith("file:"):
        return None
    source = path_of_url(url).resolve()
    is_pip_clone = source.is_relative_to(environment.resolve())
    if source.is_dir() and source.is_relative_to(root.resolve()) and not is_pip_clone:
        return root / source.relative_to(root.resolve())
    return None


def _site_directories(environment: Path, python: str, *, is_conda: bool) -> list[Path]:
    """Return an environment's site-packages directories. Packages in later ones shadow those in earlier ones.

    Conda's Python also sees packages installed with `pip install --user`.
    """
    patterns = ("lib/*/site-packages", "Lib/site-packages")
    sites = [site for pattern in patterns for site in environment.glob(pattern) if not site.parent.is_symlink()]
    if is_conda and not os.environ.get("PYTHONNOUSERSITE"):
        user_base = os.environ.get("PYTHONUSERBASE") or os.path.expanduser("~/.local")
        sites.append(Path(user_base, f"lib/python{python}/site-packages"))
    return sites


def _read_python_version(environment: Path) -> str:
    """Return the environment's minor Python version, or "" if it has no Python 3."""
    if (settings := environment / "pyvenv.cfg").is_file():
        text = settings.read_text("utf-8", "replace")
    else:
        text = "\n".join(path.name for path in environment.glob("conda-meta/python-3*"))
    match = re.search(r"^(?:version\w* *= *|python-)(3\.[0-9]+)", text, re.MULTILINE)
    return match[1] if match else ""


def _packages_in(site_packages: Path) -> Iterator[tuple[InstalledPackage, Path]]:
    """Yield each package with the path of its metadata."""
    # NAME-VERSION.dist-info, NAME-VERSION-py3.11.egg-info, or NAME-VERSION-py3.11.egg
    for path in (*site_packages.glob("*-*.*-info"), *site_packages.glob("*-*.egg")):
        if match := re.fullmatch(r"([A-Za-z0-9][\w.-]*?)-([0-9][^-]*)(?:-py.+)?", path.stem):
            with contextlib.suppress(InvalidVersion):
                yield _with_origin(InstalledPackage(canonicalize_name(match[1]), str(Version(match[2]))), path), path
    for path in site_packages.glob("*.egg-link"):  # Older versions of pip write this for a setup.py.
        directory = Path(*path.read_text("utf-8", "replace").splitlines()).absolute()
        yield InstalledPackage(canonicalize_name(path.stem), "", directory.as_uri(), is_editable=True), path


def _recorded_module_sizes(record: Path) -> dict[str, int]:
    """Return the sizes in bytes of the Python files in a RECORD, by digest."""
    text = record.read_text("utf-8", "replace") if record.is_file() else ""
    modules = re.findall(r"^\w.*\.py,(sha256=[\w-]+),([1-9][0-9]*)$", text, re.MULTILINE)
    return {digest: int(size) for digest, size in modules}


def _installed_ns(info: Path) -> int:
    """Return when a package was installed, or 0 if only an empty directory is left of it."""
    if info.is_dir() and not os.listdir(info):
        return 0
    return info.lstat().st_mtime_ns


def _with_origin(package: InstalledPackage, info: Path) -> InstalledPackage:
    """Return the package with the origin from its direct_url.json; unchanged if that file is missing or corrupt.

    See "Recording the Direct URL Origin of installed distributions" in the Python Packaging User Guide.
    """
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        origin = json.loads((info / "direct_url.json").read_bytes())
        url = re.sub(r"(?<=\?).*", "", origin["url"])  # A query may be a token.
        url = normalize_url(url) if url.startswith("http") else url
        if commit := str(origin.get("vcs_info", {}).get("commit_id", "")):
            url = f"{origin['vcs_info'].get('vcs', 'git')}+{url}@{commit}"
        if subdirectory := origin.get("subdirectory"):
            url += f"#subdirectory={subdirectory}"
        return package._replace(
            url=url,
            is_editable=bool(origin.get("dir_info", {}).get("editable")),
            commit=commit,
            archive_hash=str(origin.get("archive_info", {}).get("hashes", {}).get("sha256", "")),
        )
    return package
