"""Builds and activates an attempt's conda environment with micromamba, from the shim."""

import os
import re
import shutil
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.files import environment_archive
from taskd.files.environment_archive import CondaList
from taskd.util.formats.urls import strip_url_credentials
from taskd.util.system.programs import default_shell
from taskd.worker.supervisor.shim.checked_copy import metadata_checksum
from taskd.worker.supervisor.shim.installer import Installer, environment_error
from taskd.worker.supervisor.shim_messages import SetupStep

ANACONDA_ORG = "https://conda.anaconda.org"
DEFAULTS = "https://repo.anaconda.com/pkgs"
# Package scripts may print output and may overwrite the positional arguments.
_ACTIVATE_SCRIPT = (
    'env -0; printf "\\0"; script=$("$0" shell activate -s posix -p "$1") || exit; eval "$script" >&2; env -0'
)
_SHELL_VARIABLES = ("_", "PWD", "OLDPWD", "PS1")
# Programs write their caches there.
_UNCHECKED_SUFFIXES = ("/__pycache__", "/var/cache", "/.cache")


class Mirrors(Struct):
    """The conda settings that redirect a machine's package downloads to other servers."""

    channel_alias: str = ANACONDA_ORG
    custom_channels: dict[str, str] | None = None
    mirrored_channels: dict[str, list[str]] | None = None
    default_channels: list[str] | None = None

    def rewrite_url(self, url: str) -> str:
        """Rewrite a package URL for this machine's mirrors. conda does not do this for URLs in an explicit list."""
        channel, subdir, file = url.rsplit("/", 2)
        is_public = channel.startswith(f"{ANACONDA_ORG}/")
        name = channel.removeprefix(f"{ANACONDA_ORG}/") if is_public else channel.rpartition("/")[2]
        if mirrored := (self.mirrored_channels or {}).get(name):
            channel = mirrored[0]
        elif server := (self.custom_channels or {}).get(name.partition("/")[0]):
            channel = f"{server.rstrip('/')}/{name}"
        elif channel.startswith(f"{DEFAULTS}/"):
            channel = next((it for it in self.default_channels or () if it.rstrip("/").endswith(f"/{name}")), channel)
        elif is_public or (name == "conda-forge" and self.channel_alias.rstrip("/") != ANACONDA_ORG):
            channel = f"{self.channel_alias.rstrip('/')}/{name}"
        return f"{strip_url_credentials(channel).rstrip('/')}/{subdir}/{file}"


class CondaPrefix:
    """One conda environment in `directory`. Methods raise OSError, NotStarted, and anything the shim raises.

    Args:
        package_list: The directory containing the files described in environment_archive.py.
    """

    def __init__(self, installer: Installer, directory: str, package_list: str) -> None:
        self.path = f"{directory}/conda"
        self._program = f"{directory}/micromamba"
        self._installer = installer
        self._package_list = package_list

    def create(self, step: SetupStep) -> None:
        """Install the packages and the user's custom activation scripts and variables."""
        shutil.copyfile(f"{self._package_list}/{environment_archive.MICROMAMBA}", self._program)
        os.chmod(self._program, 0o700)
        try:
            conda_list = msgspec.json.decode(
                Path(self._package_list, environment_archive.CONDA).read_bytes(), type=CondaList
            )
            settings = self._installer.capture_output(step, [self._program, "config", "list", "--json"])
            mirrors = msgspec.json.decode(settings, type=Mirrors | None) or Mirrors()
        except ValueError as error:
            raise environment_error(
                f"the list of conda packages, or the worker's .condarc, cannot be read: {error}"
            ) from None
        urls = (
            mirrors.rewrite_url(it) if "://" in it else f"file://{self._package_list}/{it}"
            for it in conda_list.packages
        )
        explicit = Path(self._installer.scratch, "conda.txt")
        explicit.write_text("\n".join(["@EXPLICIT", *urls, ""]), "utf-8")
        # Environments hard-link to the cache, so a task can corrupt it. These options verify each file's checksum.
        checks = ["--safety-checks", "enabled", "--extra-safety-checks"]
        create = [self._program, "create", "--yes", "--no-pyc", *checks, "--prefix", self.path, "--file", str(explicit)]
        self._installer.create_with_conda(step, create)

        def relocate(text: str) -> str:
            """Replace the path of the user's own environment with the path of this one."""
            return re.sub(rf"{re.escape(conda_list.prefix)}(?![\w.-])", lambda _: self.path, text)

        state = {"env_vars": {name: relocate(value) for name, value in conda_list.variables.items()}}
        Path(self.path, "conda-meta/state").write_bytes(msgspec.json.encode(state))
        scripts = Path(self.path, "etc/conda/activate.d")
        for name, script in conda_list.scripts.items():
            scripts.mkdir(parents=True, exist_ok=True)
            (scripts / name).write_text(relocate(script), "utf-8")

    def activate(self, step: SetupStep) -> dict[str, str]:
        """Return the variables that `conda activate` sets or changes."""
        output = self._installer.capture_output(
            step, [default_shell(), "-c", _ACTIVATE_SCRIPT, self._program, self.path]
        )
        before, _, after = map(_parse_env_output, output.partition(b"\0\0"))
        if "CONDA_PREFIX" not in after:
            raise environment_error("a script in etc/conda/activate.d of the conda environment exited its shell")
        return {name: value for name, value in after.items() - before.items() if name not in _SHELL_VARIABLES}

    def checksum(self, excluded_paths: Collection[str]) -> int:
        """Checksum the name, size, mode and mtime of every file except `excluded_paths`, to detect modifications."""
        total = os.stat(self._program).st_mtime_ns
        directories = [self.path]
        while directories:
            with os.scandir(directories.pop()) as dir_entries:
                for dir_entry in dir_entries:
                    if dir_entry.is_dir(follow_symlinks=False):
                        if not dir_entry.path.endswith(_UNCHECKED_SUFFIXES):
                            directories.append(dir_entry.path)
                    elif dir_entry.path not in excluded_paths:
                        total += metadata_checksum(dir_entry.path, dir_entry.stat(follow_symlinks=False))
        return total


def _parse_env_output(output: bytes) -> dict[str, str]:
    pairs = (os.fsdecode(line).partition("=") for line in output.split(b"\0") if line)
    return {name: value for name, _, value in pairs}
