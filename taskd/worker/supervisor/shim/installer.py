"""Runs uv and micromamba for one attempt from its shim, and converts their failures to attempt errors.

uv is tried offline first. Only the attempt that holds the environments lock lets uv use the network, so attempts that
start together download each package once.
"""

import contextlib
import errno
import fcntl
import glob
import hashlib
import os
import re
import shutil
import signal
import string
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.files import environment_archive
from taskd.util.formats.urls import strip_url_credentials
from taskd.util.system import linux
from taskd.util.system.file_status import path_exists
from taskd.util.system.uv_program import uv_config_files, uv_variables
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, check_disk
from taskd.worker.supervisor.shim import cached_directory
from taskd.worker.supervisor.shim.command import SETUP_FAILED_STATUS, NotStarted
from taskd.worker.supervisor.shim.task_files import AttemptDirectory, read_if_possible
from taskd.worker.supervisor.shim_messages import SetupStep

_CACHE_TAG = b"Signature: 8a477f597d28d172789f06886806bc55"  # from the Cache Directory Tagging Specification
TOOL_S_MAX = 2 * 3600.0  # Time limit for all uv runs in an attempt. The task's time limit does not apply to them.
FAILURE_CACHE_S = 60.0  # For this long after a failed build, other tasks of the same array fail without rebuilding.
MESSAGE_BYTES_MAX = 3000  # of uv's output, in an error
BUILD_BYTES_MAX = 10 << 30  # A build of the project is not expected to fill more of the disk.
# In the home; may hold credentials.
_CONDA_SETTINGS = (".condarc", ".mambarc", ".config", ".netrc", ".mamba", ".continuum")
_EXTRA_INDEX_VARIABLES = ("UV_INDEX", "UV_EXTRA_INDEX_URL", "UV_FIND_LINKS")
_CONFIG_BYTES_MAX = 1 << 20
# uv searches upward for settings and a workspace, and stops at a project that has settings, even empty ones. If this
# one were managed, uv would treat it as the root of a project without a pyproject.toml, and skip that project's
# uv.toml.
_SENTINEL_PYPROJECT = '[project]\nname = "taskd-attempt"\nversion = "0"\n[tool.uv]\nmanaged = false\n'


class ToolResult(NamedTuple):
    """The exit status and CPU time of a tool run."""

    status: int  # the exit code, or negated signal number
    cpu_s: float


class SetupHost(Protocol):
    """The shim services that setup needs. `pause` and `run_tool` raise if the attempt must stop."""

    def report_step(self, step: SetupStep) -> None:
        """Report the current setup step to the user."""

    def warn(self, text: str) -> None:
        """Add a warning to the attempt's report."""

    def pause(self) -> None:
        """Wait briefly."""

    def close_at_end(self, descriptor: int) -> None:
        """Keep a descriptor open until the attempt finishes."""

    def run_tool(
        self, argv: Sequence[str], variables: dict[str, str], files: Sequence[int], *, has_limits: bool
    ) -> ToolResult:
        """Run a program with `files` as descriptors 0, 1, and so on, under the task's limits if `has_limits`."""


class UvPaths(NamedTuple):
    """The paths that uv uses."""

    program: str
    environments: str  # the cache directory that holds the environments
    downloads: str  # the directory with uv's own cache
    attempt: AttemptDirectory
    list_directory: str  # see ProjectSpec


class _Invocation(NamedTuple):
    step: SetupStep
    arguments: Sequence[str]
    directory: str
    variables: Mapping[str, str]
    is_user_code: bool = False  # The task's limits apply, and a failure says nothing about other tasks.
    is_uv: bool = True  # If False, `arguments` starts with the program.
    stdout: int | None = None  # a descriptor, or None for the log, which becomes the failure message

    @property
    def program(self) -> str:
        return "uv" if self.is_uv else os.path.basename(self.arguments[0])


class _BuildFailure(Struct, frozen=True):
    message: str
    failed_utc: float = msgspec.field(name="failed_s")
    array: str  # the array ID of the failed task; empty if it is not an array task


class Installer:
    """Runs uv for one attempt. Methods raise OSError, NotStarted, and anything the host raises.

    Args:
        variables: The task's environment, including the worker's variables. uv and its builds get it, as in a manual
            run.
        is_offline: Never let uv use the network.
    """

    def __init__(self, host: SetupHost, paths: UvPaths, variables: Mapping[str, str], *, is_offline: bool) -> None:
        self.environments = paths.environments
        self.activation: dict[str, str] = {}  # the variables of a conda environment, whose compilers builds may need
        self.root = paths.attempt.work
        self.scratch = paths.attempt.path  # for taskd's files, which the task does not see
        self._list_directory = os.path.join(self.root, paths.list_directory)
        self._host = host
        self._paths = paths
        self._cache = f"{paths.downloads}/{_uv_cache_name(variables)}"
        self._variables = {
            **uv_variables(),
            "UV_LOCK_TIMEOUT": f"{TOOL_S_MAX:.0f}",  # Another attempt may build the same package for a long time.
            "UV_LINK_MODE": "hardlink",  # Symbolic links would break when the cache is cleaned.
            **variables,
            **_cache_variables(paths.downloads),
            "UV_CACHE_DIR": self._cache,
            "UV_PYTHON_INSTALL_DIR": f"{paths.environments}/python",
        }
        self._is_offline = is_offline
        self._log = f"{self.scratch}/uv.log"
        self._inherited_fds: list[int] = []
        self._has_downloaded = False
        self._had_cache = bool(os.listdir(paths.downloads))
        self._started_utc = time.time()

    @contextlib.contextmanager
    def session(self, lock: int) -> Iterator[None]:
        """Prepare for running uv in the block: hide settings above the attempt's directory, and drop a bad cache.

        uv inherits the environment's `lock`, so if the shim is killed, no other attempt gets that environment until uv
        has exited too.
        """
        self._inherited_fds = [lock]
        sentinel = Path(self._paths.attempt.sandbox_root, "pyproject.toml")
        sentinel.write_text(_SENTINEL_PYPROJECT, "utf-8")
        try:
            self._discard_untrusted_cache()
            yield
        finally:
            sentinel.unlink(missing_ok=True)  # pytest and other tools of the task would find it too.

    def _discard_untrusted_cache(self) -> None:
        """Delete the uv and conda downloads if a crash interrupted them or a run found them corrupt."""
        downloads = self._paths.downloads
        if not cached_directory.abandoned_markers(downloads):
            return
        step = SetupStep("installing", "removes downloads that were interrupted")
        with self._lock(downloads, step):
            if markers := cached_directory.abandoned_markers(downloads):
                for cache in Path(downloads).glob("uv*"):
                    self._clean_uv_cache(step, cache)
                shutil.rmtree(f"{downloads}/conda", ignore_errors=True)
                if cached_directory.recorded_usage(self.environments) is None:
                    shutil.rmtree(f"{self.environments}/python", ignore_errors=True)
                for marker in markers:
                    os.unlink(marker)

    def _clean_uv_cache(self, step: SetupStep, cache: Path) -> None:
        """Empty a uv cache that an interrupted download may have corrupted. A failure counts as a machine error."""
        with contextlib.suppress(FileNotFoundError):  # A power loss can empty the tag, and uv then refuses to clean.
            (cache / "CACHEDIR.TAG").write_bytes(_CACHE_TAG)
        if self._run(
            _Invocation(step, ["cache", "clean"], self._paths.attempt.sandbox_root, {"UV_CACHE_DIR": str(cache)})
        ).status:
            raise _machine_error(self._read_log())

    def make_venv(self, step: SetupStep, arguments: Sequence[str]) -> None:
        """Run `uv venv` outside the project, whose settings for choosing a Python are meant for the user's machine."""
        self._run_offline_first(_Invocation(step, arguments, self._paths.attempt.sandbox_root, {}))

    def create_with_conda(self, step: SetupStep, command: Sequence[str]) -> None:
        """Run `micromamba create` with a temporary home. It cannot share its cache, so the downloads are locked."""
        home = Path(self.scratch, "home")  # micromamba would register each environment in the real home, or fail.
        home.mkdir()
        for name in _CONDA_SETTINGS:
            if os.path.exists(path := os.path.join(self._variables.get("HOME", "/"), name)):
                (home / name).symlink_to(path)
        with self._lock(self._paths.downloads, step), open(os.devnull, "wb") as devnull:
            variables = {"HOME": str(home)}
            self._run_online(_Invocation(step, command, self.root, variables, is_uv=False, stdout=devnull.fileno()))

    def purge_conda_packages(self, step: SetupStep) -> None:
        """Delete the unpacked packages in micromamba's cache, so that it unpacks its downloads again.

        Called before a modified conda environment is rebuilt, since the cached files may have been modified too.
        micromamba's own checks would not detect that a task changed a file's mode.
        """
        with self._lock(self._paths.downloads, step):
            for parent, directories, _ in os.walk(f"{self._paths.downloads}/conda/pkgs"):
                if os.path.exists(f"{parent}/info/index.json"):
                    directories.clear()
                    shutil.rmtree(parent, ignore_errors=True)

    def capture_output(self, step: SetupStep, command: Sequence[str]) -> bytes:
        """Run a program that downloads nothing, under the task's limits, and return its stdout."""
        with open(linux.memfd_create("output"), "w+b") as output:  # In memory, because it may contain secrets.
            invocation = _Invocation(
                step, command, self._list_directory, {}, is_user_code=True, is_uv=False, stdout=output.fileno()
            )
            if (result := self._run(invocation)).status:
                raise self._diagnose_failure(invocation, result)
            output.seek(0)
            return output.read()

    def install(self, step: SetupStep, arguments: Sequence[str]) -> None:
        """Run uv in the project's copy to install the listed packages."""
        self._run_offline_first(_Invocation(step, arguments, self._list_directory, {}))
        if self._has_downloaded:
            self._prune_cache(step)

    def purge_packages(self, step: SetupStep, packages: Sequence[str]) -> None:
        """Remove corrupt packages from uv's cache, even while another uv uses it."""
        self._run(_Invocation(step, ["cache", "clean", "--force", *packages], self._paths.attempt.sandbox_root, {}))
        self._unlink_shared_files()

    def build(self, step: SetupStep, arguments: Sequence[str], variables: Mapping[str, str]) -> float:
        """Build the project's own packages with uv, under the task's limits. Return the build's CPU seconds."""
        cpu_s = self._run_offline_first(
            _Invocation(step, arguments, self._list_directory, variables, is_user_code=True)
        )
        self._prune_cache(step)
        return cpu_s

    def record_sizes(self, step: SetupStep, new_directory: str) -> None:
        """Mark the environments and downloads as complete, and record their sizes for the supervisor.

        Only the environment in `new_directory` is measured. The other numbered environments have the same packages and
        are assumed to be the same size.
        """
        sizes = {
            self.environments: cached_directory.measure(new_directory).times(
                len(glob.glob("[0-9]*", root_dir=self.environments))
            )
        }
        if self._has_downloaded or cached_directory.recorded_usage(self._paths.downloads) is None:
            sizes[self._paths.downloads] = cached_directory.measure(self._paths.downloads)
        self._host.report_step(replace(step, text=f"{step.text}: writes to the disk", activity="disk"))
        for cached_path, usage in sizes.items():
            cached_directory.mark_complete(cached_path, usage)

    def _run_offline_first(self, invocation: _Invocation) -> float:
        """Run uv from its cache, falling back to the network. Return the CPU seconds of the successful run.

        Network runs hold a lock, so attempts that start together download each package only once.
        """
        result = self._run(invocation, "--offline")
        if result.status and self._is_offline:
            return self._run_without_cache(invocation, result, "--offline")
        if result.status == 0:
            return result.cpu_s
        with self._lock(self.environments, invocation.step) as has_waited:
            if not has_waited:
                return self._run_online(invocation)
        # Another attempt downloaded something in the meantime. Builds that use it need not wait for each other.
        if (result := self._run(invocation, "--offline")).status == 0:
            return result.cpu_s
        with self._lock(self.environments, invocation.step):
            return self._run_online(invocation)

    def _run_online(self, invocation: _Invocation) -> float:
        """Run a tool with network access, and retry with an empty cache if it fails. Returns its CPU seconds."""
        self._has_downloaded = True
        with cached_directory.filling(self._paths.downloads):
            result = self._run(invocation)
            self._host.report_step(
                replace(invocation.step, text=f"{invocation.step.text}: writes to the disk", activity="disk")
            )
        return self._run_without_cache(invocation, result) if result.status else result.cpu_s

    def _run_without_cache(self, invocation: _Invocation, failed_result: ToolResult, *options: str) -> float:
        """Retry a failed uv run with an empty cache, in case the cache is corrupt. Return its CPU seconds.

        If that helps, the next installation discards the old cache. Otherwise the original failure is raised.
        """
        failure = self._diagnose_failure(invocation, failed_result)
        if failure.error.type == MACHINE_ERROR or not self._had_cache:
            raise failure
        empty_cache = f"{self.scratch}/empty-cache"
        try:
            result = self._run(
                invocation._replace(variables={**invocation.variables, **_cache_variables(empty_cache)}),
                *options,
            )
        finally:
            shutil.rmtree(empty_cache, ignore_errors=True)
        if result.status:
            raise failure
        Path(self.environments, "failure").unlink(missing_ok=True)
        cached_directory.mark_untrusted(self._paths.downloads)
        return result.cpu_s

    @contextlib.contextmanager
    def _lock(self, cached_path: str, step: SetupStep) -> Iterator[bool]:
        """Lock a shared cache directory against other attempts, and yield whether this one had to wait.

        The wait shows in the task's status, but does not count as progress. Raises NotStarted if the same installation
        just failed for another task of the array.
        """
        has_waited = False

        def wait() -> None:
            nonlocal has_waited
            if not has_waited:
                self._host.report_step(replace(step, text=f"{step.text} for another task first", activity="none"))
            has_waited = True
            self._host.pause()

        with cached_directory.locked(cached_path, wait):
            self._raise_recent_failure()
            yield has_waited

    def _run(self, invocation: _Invocation, *options: str) -> ToolResult:
        """Run a tool once, sending its messages to the log file.

        Raises NotStarted if it is killed, but not if it exits with an error.
        """
        self._host.report_step(replace(invocation.step, activity="tool"))
        os.chdir(invocation.directory)
        with open(self._log, "wb") as log:
            result = self._host.run_tool(
                [self._paths.program, "--quiet", *options, *invocation.arguments]
                if invocation.is_uv
                else invocation.arguments,
                {**self._variables, **self.activation, **invocation.variables},
                [
                    0,
                    log.fileno() if invocation.stdout is None else invocation.stdout,
                    log.fileno(),
                    *self._inherited_fds,
                ],
                has_limits=invocation.is_user_code,
            )
        self._host.report_step(invocation.step)
        if -result.status in (signal.SIGKILL, signal.SIGTERM):  # This says nothing about the project.
            raise _machine_error(f"{invocation.program} was killed by signal {-result.status}")
        return result

    def _prune_cache(self, step: SetupStep) -> None:
        """Free space in uv's cache, and prevent files that a task modified from reaching new installations.

        If another uv is using the cache, locking fails and the cleanup is left to a later attempt.
        """
        with contextlib.suppress(OSError):
            with open(f"{self._cache}/.lock", "rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._remove_attempt_builds()
                self._unlink_shared_files()  # A task may have changed them through its hard links.
            # Pruning removes what killed runs left behind. uv takes the same lock, so release ours first.
            self._run(_Invocation(step, ["cache", "prune"], self._paths.attempt.sandbox_root, {"UV_LOCK_TIMEOUT": "0"}))

    def _remove_attempt_builds(self) -> None:
        """Remove cached builds whose sources were in attempt directories. uv has no command for this."""
        for kind in ("editable", "path"):
            for name in glob.glob(f"sdists-v*/{kind}", root_dir=self._cache):
                shutil.rmtree(f"{self._cache}/{name}")

    def _unlink_shared_files(self) -> None:
        """Remove uv's index of unpacked files, so that a changed file cannot get into a new installation.

        Since 0.14, uv keeps a hard link to each unpacked file, named by its hash, and uses it in place of a newly
        downloaded file without a check. A task may have changed that file. Packages keep their own links.
        """
        for path in Path(self._cache).glob("files-v*/*/*"):
            with contextlib.suppress(OSError):
                path.unlink()

    def _diagnose_failure(self, invocation: _Invocation, result: ToolResult) -> NotStarted:
        """Build the error for a failed run, blaming the machine's disk, the project's code, or its package list.

        A package list failure is also written to a file, so that the other tasks of the array fail without retrying.
        """
        output = (
            self._redact_credentials(self._read_log()) or f"{invocation.program} exited with status {result.status}"
        )
        problem = check_disk(self.environments, "Python environments", margin=1)
        # A project build can print anything. That must not make a worker with a healthy disk unavailable to others.
        is_credible = not invocation.is_user_code or shutil.disk_usage(self.environments).free < BUILD_BYTES_MAX
        cause = _find_disk_full_error(output) if is_credible else ""
        if not cause and problem is not None:
            cause = problem.text
        if cause:
            return _machine_error(cause, is_out_of_space=cause == os.strerror(errno.ENOSPC))
        if "Failed to read `--find-links` directory" in output:
            output = (
                f"{output.rstrip()}\nThe worker does not have that directory. "
                "Remove it from `find-links` in uv's settings"
            )
        if invocation.is_user_code:
            summary = "the project cannot be built" if invocation.is_uv else "the conda environment cannot be activated"
            if invocation.is_uv and "No module named" in output:
                output += "\nIf you build it with --no-build-isolation by hand, add --env UV_NO_BUILD_ISOLATION=1"
            return environment_error(f"{summary}:\n{output}")
        message = f"the project's packages cannot be installed:\n{output}"
        failure = _BuildFailure(message, time.time(), self._variables.get("TASKD_ARRAY_ID", ""))
        Path(self.environments, "failure").write_bytes(msgspec.json.encode(failure))
        return environment_error(message)

    def _read_log(self) -> str:
        """Return the log of the last run.

        A long log is truncated to its head, which identifies the package, and its tail, which has the cause.
        """
        if os.path.getsize(self._log) <= MESSAGE_BYTES_MAX:
            return read_if_possible(self._log, MESSAGE_BYTES_MAX).decode(errors="replace")
        head = read_if_possible(self._log, MESSAGE_BYTES_MAX // 3)
        tail = read_if_possible(self._log, MESSAGE_BYTES_MAX * 2 // 3, from_end=True)
        # A credential cut in half would not be redacted.
        whole_lines = head.rpartition(b"\n")[0], tail.partition(b"\n")[2]
        return "\n…\n".join(part.decode(errors="replace") for part in whole_lines)

    def _redact_credentials(self, output: str) -> str:
        """Remove credentials from a tool's output, because uv itself hides only well-formed passwords.

        The value of each variable that can be part of a package URL is replaced with `${NAME}`.
        """
        package_list = Path(self._variables[environment_archive.ROOT_VARIABLE], environment_archive.PACKAGES)
        in_urls = set(re.findall(r"\$\{(\w+)\}", package_list.read_text("utf-8", "replace")))
        for name, value in self._variables.items():
            if name in in_urls or re.fullmatch(r"UV_\w*(INDEX|URL|LINKS|PASSWORD)", name):
                for word in value.split():
                    output = output.replace(re.sub(r"^[\w-]+=(?=http)", "", word).rstrip("/") or word, f"${{{name}}}")
        return strip_url_credentials(output)

    def _raise_recent_failure(self) -> None:
        """Raise NotStarted if the installation just failed for another task of the same array.

        A first attempt accepts a failure from up to FAILURE_CACHE_S before its start; a retry accepts only one since
        its start. Tasks outside the array always install for themselves, because their variables may differ.
        """
        with contextlib.suppress(msgspec.DecodeError):
            text = read_if_possible(f"{self.environments}/failure", 10 * MESSAGE_BYTES_MAX)
            failure = msgspec.json.decode(text, type=_BuildFailure)
            max_age_s = FAILURE_CACHE_S if self._variables.get("TASKD_ATTEMPT") == "1" else 0.0
            if (
                failure.array == self._variables.get("TASKD_ARRAY_ID")
                and self._started_utc < failure.failed_utc + max_age_s
            ):
                raise environment_error(failure.message)


def _uv_cache_name(variables: Mapping[str, str]) -> str:
    """Return the directory name of the uv cache for this task's extra indexes and uv's configuration files.

    With --offline, uv skips an index whose page is not cached. In a shared cache, an unpinned build dependency would
    then resolve to the default index's package of the same name.
    """
    listed = Path(variables[environment_archive.ROOT_VARIABLE], environment_archive.INDEXES)
    texts = [variables.get(name, "") for name in _EXTRA_INDEX_VARIABLES]
    if path_exists(listed):
        texts.append(string.Template(listed.read_text("utf-8", "replace")).safe_substitute(variables))
    for config_file in uv_config_files(variables):
        texts.append(read_if_possible(os.path.realpath(config_file), _CONFIG_BYTES_MAX).decode(errors="replace"))
    key = [strip_url_credentials(word) for text in texts for word in text.split()]
    return f"uv-{hashlib.sha256(ascii(key).encode()).hexdigest()[:16]}" if key else "uv"


def _cache_variables(directory: str) -> dict[str, str]:
    conda = f"{directory}/conda"
    return {"UV_CACHE_DIR": f"{directory}/uv", "MAMBA_ROOT_PREFIX": conda, "CONDA_PKGS_DIRS": f"{conda}/pkgs"}


def environment_error(message: str) -> NotStarted:
    """Build the error for an environment that cannot be built for a reason other than the machine."""
    return NotStarted("EnvironmentFailed", message, SETUP_FAILED_STATUS)


def _machine_error(cause: str, *, is_out_of_space: bool = False) -> NotStarted:
    """Build the error for a package installation that failed because of this worker, not because of the task."""
    return NotStarted(
        MACHINE_ERROR,
        f"the task's packages cannot be installed: {cause}",
        SETUP_FAILED_STATUS,
        is_out_of_space=is_out_of_space,
    )


def _find_disk_full_error(output: str) -> str:
    """Return the disk-full error in uv's output, or "". The disk may not show it: uv frees its space on failure."""
    return next((text for text in map(os.strerror, (errno.ENOSPC, errno.EDQUOT)) if text in output), "")
