"""Worker secrets: small files that tasks cannot read directly, but can request by name.

`NAME` holds the value, and `NAME.access` is a TOML allowlist of the tasks that may use it:

    users = ["alice", "backup"]     # task owners; "*" for any
    types = ["command", "resize"]   # task types; default: all
    origin = "scheduler"            # only tasks submitted at a node with the scheduler key; default: all

Without an access file, no task gets the secret. A task carries only the name, so the value never appears in a spec, a
record, the database or a message between nodes. The worker substitutes the value when the attempt starts.
"""

import os
import re
import stat
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct, structs

from taskd.core.tasks.spec import TaskSpec
from taskd.util.system.path_executor import PathExecutor

VALUE_BYTES_MAX = 64 << 10
ACCESS_SUFFIX = ".access"
WILDCARD = "*"
# Group access is unsafe too, because every user who may submit tasks is in taskd's group.
_GROUP_AND_OTHER_BITS = 0o077
_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class _Access(Struct, forbid_unknown_fields=True):
    """The content of NAME.access."""

    users: tuple[str, ...]
    types: tuple[str, ...] = (WILDCARD,)
    origin: Literal["scheduler"] | None = None


class SecretRefused(Exception):
    """A secret is missing, invalid or not allowed for a task. The message never contains the value."""


class Secrets:
    """The secrets in one directory. Files are reread for each attempt, so changes take effect immediately."""

    def __init__(self, directory: Path) -> None:
        self.disk = PathExecutor(str(directory), "tasks with secrets do not start here")
        self._directory = directory

    async def resolve(self, spec: TaskSpec) -> TaskSpec:
        """Return `spec` with secret names replaced by their values. Raises SecretRefused, DiskUnresponsive or
        OSError.
        """
        if not spec.secrets:
            return spec
        return structs.replace(spec, secrets=await self.disk.run(partial(self.read_values, spec)))

    def read_values(self, spec: TaskSpec) -> dict[str, str]:
        """Return the values of the task's secret variables. Blocks if the disk hangs. Raises SecretRefused."""
        directory_fd = self._open_directory()
        try:
            return {variable: _read_secret(directory_fd, name, spec) for variable, name in spec.secrets.items()}
        finally:
            os.close(directory_fd)

    def _open_directory(self) -> int:
        """Open the secrets directory and validate its owner and mode. Raises SecretRefused."""
        try:
            directory_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise SecretRefused(f"this worker has no secrets: directory {self._directory} not found") from None
        except OSError as error:
            raise SecretRefused(f"the secrets of this worker cannot be read: {error.strerror}") from None
        try:
            _check_private(os.fstat(directory_fd), str(self._directory))
        except SecretRefused:
            os.close(directory_fd)
            raise
        return directory_fd


def _read_secret(directory_fd: int, name: str, spec: TaskSpec) -> str:
    """Return a secret's value without its trailing newline. Raises SecretRefused if the task cannot use it."""
    if _NAME_PATTERN.fullmatch(name) is None or name.endswith(ACCESS_SUFFIX):
        raise SecretRefused(f"{name!r} is not a valid secret name")
    raw = _read_private_file(directory_fd, name)
    if raw is None:
        raise SecretRefused(f"secret {name!r} not found on this worker")
    _check_access(directory_fd, name, spec)
    try:
        value = raw.decode().removesuffix("\n")
    except UnicodeDecodeError:
        raise SecretRefused(f"the secret {name!r} is not text: store it in base64") from None
    if "\0" in value:
        raise SecretRefused(f"the secret {name!r} contains a NUL character, which is not allowed in a variable")
    return value


def _check_access(directory_fd: int, name: str, spec: TaskSpec) -> None:
    """Raise SecretRefused unless NAME.access permits the owner, the type and the origin of this task."""
    raw = _read_private_file(directory_fd, name + ACCESS_SUFFIX)
    if raw is None:
        advice = f'add users = ["NAME"] to {name}{ACCESS_SUFFIX} and set its mode to 600'
        raise SecretRefused(f"no user may use the secret {name!r}: {advice}")
    try:
        access = msgspec.toml.decode(raw, type=_Access)
    except msgspec.DecodeError, ValueError:
        problem = 'must contain users = ["…"], may contain types = ["…"] and origin = "scheduler", and nothing else'
        raise SecretRefused(f"the secret {name!r} cannot be used: {name}{ACCESS_SUFFIX} {problem}") from None
    if spec.owner not in access.users and WILDCARD not in access.users:
        raise SecretRefused(f"tasks of {spec.owner!r} may not use the secret {name!r}")
    if spec.type not in access.types and WILDCARD not in access.types:
        raise SecretRefused(f"tasks of type {spec.type!r} may not use the secret {name!r}")
    if access.origin and spec.origin != "scheduler":
        raise SecretRefused(f"the secret {name!r} is only for tasks submitted on a scheduler's machine")


def _read_private_file(directory_fd: int, name: str) -> bytes | None:
    """Read a file after validating its owner and mode. Return None if it is missing. Raises SecretRefused."""
    try:
        # Only regular files are allowed: do not follow symlinks or block on a FIFO.
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory_fd)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise SecretRefused(f"the secret file {name!r} cannot be read: {error.strerror}") from None
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise SecretRefused(f"the secret file {name!r} is not a regular file")
        _check_private(status, name)
        raw = os.read(descriptor, VALUE_BYTES_MAX + 1)
    except OSError as error:
        raise SecretRefused(f"the secret file {name!r} cannot be read: {error.strerror}") from None
    finally:
        os.close(descriptor)
    if len(raw) > VALUE_BYTES_MAX:
        raise SecretRefused(f"the secret file {name!r} is larger than {VALUE_BYTES_MAX} bytes")
    return raw


def _check_private(status: os.stat_result, name: str) -> None:
    """Raise SecretRefused if other users could read or write this file or directory."""
    if status.st_uid not in (0, os.geteuid()) or status.st_mode & _GROUP_AND_OTHER_BITS:
        mode = "700" if stat.S_ISDIR(status.st_mode) else "600"
        raise SecretRefused(
            f"{name} must belong to root or taskd and be accessible only to its owner: "
            f"set its mode to {mode} (see docs/how-to/configuration.md)"
        )
