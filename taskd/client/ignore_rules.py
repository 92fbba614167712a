"""Which files `.gitignore` and `.taskdignore` exclude. Both have the syntax of gitignore(5)."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path, PurePath
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from taskd.client.project.discovery import directories_upwards

# Later lines win. So `!name` in .taskdignore sends a file that git ignores.
FILE_NAMES = (".gitignore", ".taskdignore")
# A path is checked with one of these names appended, which no file can have: see `_for_the_entry_itself`.
_DIRECTORY = "\0d"
_FILE = "\0f"
_ANY_NAME = "any-name-8f3a"  # A rule that matches this name matches all files of a directory.


class IgnoreRules(NamedTuple):
    """The rules that apply in one directory: its own, and those of the directories above it."""

    # For each directory that has rules, the outermost first: the path from there to this directory, and the rules.
    levels: tuple[tuple[str, GitIgnoreSpec], ...] = ()

    @classmethod
    def above(cls, directory: str, *, is_named: bool) -> IgnoreRules:
        """The rules from above a directory, up to the root of its git repository, and git's rules outside of that.
        Without a repository, the root is the outermost of the user's directories above that has a `.taskdignore`.

        They do not count if they exclude this directory. If the user has typed its name (`is_named`), they do not count
        either if they exclude everything in it, as `data/*` does. Raises OSError.
        """
        path = PurePath(directory)
        if root := _first_with(".git", [path, *path.parents]):
            rules = cls().with_files([_global_file(), str(root / ".git/info/exclude")])
        else:
            rules = cls()
            root = _first_with(".taskdignore", reversed(directories_upwards(Path(path)))) or path
        for name in path.relative_to(root).parts:
            rules = rules.with_files_of(str(root))
            if rules.exclude(name, is_directory=True):
                rules = cls()
            rules = rules.inside(name)
            root /= name
        return cls() if is_named and rules.exclude(_ANY_NAME, is_directory=False) else rules

    def with_files_of(self, directory: str) -> IgnoreRules:
        """These rules, and those in the files of the directory to which they apply. Raises OSError."""
        return self.with_files([os.path.join(directory, name) for name in FILE_NAMES])

    def with_files(self, paths: list[str]) -> IgnoreRules:
        """These rules, and those in the files that exist. Raises OSError."""
        lines: list[str] = []
        for path in filter(os.path.isfile, paths):
            with open(path, encoding="utf-8-sig", errors="surrogateescape") as file:
                lines += filter(None, map(_for_the_entry_itself, file.read().splitlines()))
        return IgnoreRules((*self.levels, ("", GitIgnoreSpec.from_lines(lines)))) if lines else self

    def inside(self, name: str) -> IgnoreRules:
        """The same rules, for a subdirectory."""
        return IgnoreRules(tuple((f"{prefix}{name}/", spec) for prefix, spec in self.levels))

    def exclude(self, name: str, *, is_directory: bool) -> bool:
        """Whether an entry of the directory is excluded. The innermost file with a matching rule decides."""
        for prefix, spec in reversed(self.levels):
            decision = spec.check_file(f"{prefix}{name}/{_DIRECTORY if is_directory else _FILE}").include
            if decision is not None:
                return decision
        return False


def _first_with(name: str, directories: Iterable[PurePath]) -> PurePath | None:
    return next((directory for directory in directories if os.path.exists(directory / name)), None)


def _global_file() -> str:
    """The file with the rules that git applies to all repositories of this user."""
    command = ["git", "config", "--global", "--includes", "--path", "--get", "core.excludesFile"]
    with contextlib.suppress(OSError):  # git is not installed.
        if configured := subprocess.run(command, capture_output=True, check=False).stdout.strip():
            return os.fsdecode(configured)
    return os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git", "ignore")


def _for_the_entry_itself(line: str) -> str:
    """Rewrite a rule so that it ends with _DIRECTORY or _FILE. Empty for a comment, and for a line that git skips.

    In git, `!logs` keeps the directory `logs`, and other rules still apply to its files. In pathspec, a rule that
    matches a directory also decides about everything in it.
    """
    negation = "!" if line.startswith("!") else ""
    pattern = re.sub(r"(?<!\\) +$", "", line.removeprefix("!"))
    if line.startswith("#") or not pattern.strip("/"):
        return ""
    last_name = _DIRECTORY if pattern.endswith("/") else "\0?"
    pattern = pattern.removesuffix("/")
    if "/" not in pattern:
        pattern = f"**/{pattern}"
    if pattern.endswith("/**"):
        pattern += "/*"
    rule = f"{negation}{pattern}/{last_name}"
    try:
        GitIgnoreSpec.from_lines([rule])
    except ValueError:
        return ""
    return rule
