"""Which files `.gitignore` and `.taskdignore` exclude. Both have the syntax of gitignore(5).

As in git, the rules of git do not apply to a file that git tracks. Those of `.taskdignore` do.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from pathspec import GitIgnoreSpec

from taskd.client.project.discovery import directories_upwards

OWN_FILE_NAME = ".taskdignore"
# Later lines win. So `!name` in .taskdignore sends a file that git ignores.
FILE_NAMES = (".gitignore", OWN_FILE_NAME)
# A path is checked with one of these names appended, which no file can have: see `_for_the_entry_itself`.
_DIRECTORY = "\0d"
_FILE = "\0f"
_ANY_NAME = "any-name-8f3a"  # A rule that matches this name matches all files of a directory.


class IgnoreRules(NamedTuple):
    """What is excluded in one directory."""

    patterns: _Patterns  # of all ignore files
    own_patterns: _Patterns  # only those of .taskdignore
    # The entries that git tracks, or in which it tracks files. Each has such a mapping of its own entries.
    tracked: Mapping[str, Any]
    is_ignored: bool = False  # The patterns exclude this directory, so only its tracked files are sent.

    @classmethod
    def above(cls, directory: str, *, is_named: bool) -> IgnoreRules:
        """The rules from above a directory, up to the root of its git repository, and git's rules outside of that.
        Without a repository, the root is the outermost of the user's directories above that has a `.taskdignore`.

        They do not count if they exclude this directory. If the user has typed its name (`is_named`), they do not count
        either if they exclude everything in it, as `data/*` does. Raises OSError.
        """
        path = PurePath(directory)
        none = cls(_Patterns(), _Patterns(), {})
        if root := _repository_of(path):
            rules = none._replace(patterns=_Patterns().with_files([_global_file(), str(root / ".git/info/exclude")]))
            tracked = {} if root == path else _tracked_in(directory)  # In a root, `with_files_of` asks git.
        else:
            rules = none
            root = _first_with(OWN_FILE_NAME, reversed(directories_upwards(Path(path)))) or path
            tracked = {}
        for name in path.relative_to(root).parts:
            rules = rules._with_patterns_of(str(root))
            rules = none if rules.exclude(name, is_directory=True) else rules.inside(name)
            root /= name
        return none if is_named and rules.exclude(_ANY_NAME, is_directory=False) else rules._replace(tracked=tracked)

    def with_files_of(self, directory: str) -> IgnoreRules:
        """These rules, and those in the files of the directory to which they apply. Raises OSError."""
        rules = self._with_patterns_of(directory)
        is_repository = os.path.exists(os.path.join(directory, ".git"))
        return rules._replace(tracked=_tracked_in(directory)) if is_repository else rules

    def _with_patterns_of(self, directory: str) -> IgnoreRules:
        return self._replace(
            patterns=self.patterns.with_files([os.path.join(directory, name) for name in FILE_NAMES]),
            own_patterns=self.own_patterns.with_files([os.path.join(directory, OWN_FILE_NAME)]),
        )

    def inside(self, name: str) -> IgnoreRules:
        """The same rules, for a subdirectory."""
        return IgnoreRules(
            self.patterns.inside(name),
            self.own_patterns.inside(name),
            self.tracked.get(name, {}),
            is_ignored=self.is_ignored or self.patterns.exclude(name, is_directory=True),
        )

    def exclude(self, name: str, *, is_directory: bool) -> bool:
        """Whether an entry of the directory is excluded."""
        if name in self.tracked:
            return self.own_patterns.exclude(name, is_directory=is_directory)
        return self.is_ignored or self.patterns.exclude(name, is_directory=is_directory)


class _Patterns(NamedTuple):
    """The patterns that apply in one directory: its own, and those of the directories above it."""

    # For each directory that has any, the outermost first: the path from there to this directory, and its patterns.
    levels: tuple[tuple[str, GitIgnoreSpec], ...] = ()

    def with_files(self, paths: list[str]) -> _Patterns:
        """These patterns, and those in the files that exist. Raises OSError."""
        lines: list[str] = []
        for path in filter(os.path.isfile, paths):
            with open(path, encoding="utf-8-sig", errors="surrogateescape") as file:
                lines += filter(None, map(_for_the_entry_itself, file.read().splitlines()))
        return _Patterns((*self.levels, ("", GitIgnoreSpec.from_lines(lines)))) if lines else self

    def inside(self, name: str) -> _Patterns:
        return _Patterns(tuple((f"{prefix}{name}/", spec) for prefix, spec in self.levels))

    def exclude(self, name: str, *, is_directory: bool) -> bool:
        """The innermost file with a matching pattern decides."""
        for prefix, spec in reversed(self.levels):
            decision = spec.check_file(f"{prefix}{name}/{_DIRECTORY if is_directory else _FILE}").include
            if decision is not None:
                return decision
        return False


def _repository_of(path: PurePath) -> PurePath | None:
    """The root of the git repository around a directory. One that another user has made, as in /tmp, does not count."""
    root = _first_with(".git", [path, *path.parents])
    if root is None or os.name != "posix":
        return root
    return root if os.lstat(root / ".git").st_uid in (0, os.geteuid(), os.stat(path).st_uid) else None


def _first_with(name: str, directories: Iterable[PurePath]) -> PurePath | None:
    return next((directory for directory in directories if os.path.exists(directory / name)), None)


def _tracked_in(directory: str) -> dict[str, Any]:
    """The value of `IgnoreRules.tracked`. Empty if git is not installed, or refuses the repository."""
    tree: dict[str, Any] = {}
    # With core.fsmonitor, the settings of a repository would name a program that `ls-files` runs.
    for path in filter(None, _git("-C", directory, "-c", "core.fsmonitor=", "ls-files", "-z").split("\0")):
        entries = tree
        for name in path.split("/"):
            entries = entries.setdefault(name, {})
    return tree


def _git(*arguments: str) -> str:
    """What git prints; nothing if it is not installed."""
    command = ["git", *arguments]
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except OSError:
        return ""
    return os.fsdecode(done.stdout)


def _global_file() -> str:
    """The file with the rules that git applies to all repositories of this user."""
    if configured := _git("config", "--global", "--includes", "--path", "--get", "core.excludesFile").strip():
        return configured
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
