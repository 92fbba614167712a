"""Decides which files are excluded by git or by `.taskdignore`, which uses gitignore(5) syntax.

`.taskdignore` takes precedence. Otherwise git decides. We evaluate `.gitignore` ourselves only where git cannot:
without git or a repository, for directories in which git lists nothing, in an ignored directory that is sent anyway,
and for untracked files of a nested repository.
"""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from pathspec import GitIgnoreSpec

from taskd.client.project.discovery import directories_upwards
from taskd.client.windows import fold_path
from taskd.errors import InvalidRequest
from taskd.files.patterns import expand_character_classes

TASKDIGNORE_NAME = ".taskdignore"
GITIGNORE_NAME = ".gitignore"
GIT_TIMEOUT_S = 120.0  # Git hangs forever if a .gitignore is a pipe.
# Paths are checked with one of these impossible file names appended: see `_to_exact_match_rule`.
_DIRECTORY = "\0d"
_FILE = "\0f"
_ANY_NAME = "any-name-8f3a"  # A rule that matches this name matches all files of a directory.
# Repository config must not be able to make git run a program. `ls-files` would run the configured fsmonitor, and the
# command that fetches missing objects.
_GIT_OPTIONS = ("-c", "core.fsmonitor=")
_GIT_ENV = {"GIT_ALLOW_PROTOCOL": "none"}
_OTHER_REPOSITORY_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")  # Git sets these for its hooks.


class IgnoreRules(NamedTuple):
    """The exclusion rules for one directory."""

    git_patterns: _Patterns
    taskd_patterns: _Patterns
    # The tree of names that git listed: each name maps to a similar mapping of its children.
    listed: Mapping[str, Any]
    lists_all: bool = False  # whether `listed` has all files that git does not ignore, or only tracked ones
    is_ignored: bool = False  # Git's patterns exclude this directory, so only its tracked files are sent.
    ignores_case: bool = False  # Git may list a file with a different case or Unicode normalization than the disk.

    @classmethod
    def for_source(cls, directory: str, *, is_explicit: bool, lists_untracked: bool = True) -> IgnoreRules:
        """Build the rules for a directory that is sent, from its own ignore files and those of its parents.

        Parents are included up to the root of the git repository, together with git's global rules. Without a
        repository, they are included up to the outermost of the user's directories that has a `.taskdignore`.

        Inherited rules are dropped if they exclude this directory itself. If the user specified it explicitly
        (`is_explicit`), they are also dropped if they exclude everything in it, as `data/*` does. Without
        `lists_untracked`, git does not search the directory, and the patterns decide about untracked files. Raises
        OSError.
        """
        path = PurePath(directory)
        no_rules = cls(_Patterns(), _Patterns(), {})
        if repository := _find_repository(path):
            root = repository
            rules = no_rules._replace(
                git_patterns=_Patterns().with_files([_global_ignore_file(), str(root / ".git/info/exclude")])
            )
        else:
            root = _first_containing(TASKDIGNORE_NAME, reversed(directories_upwards(Path(path)))) or path
            rules = no_rules
        is_ignored = False  # whether .gitignore or .taskdignore excludes this directory or a parent
        for name in path.relative_to(root).parts:
            rules = rules._with_ignore_files(str(root))
            is_directory_excluded = rules.is_excluded(name, is_directory=True)
            is_ignored = is_ignored or is_directory_excluded or bool(rules.git_patterns.decide(name, is_directory=True))
            rules = no_rules if is_directory_excluded else rules._inherited_by(name)
            root /= name
        if is_explicit and rules.is_excluded(_ANY_NAME, is_directory=False):
            is_ignored = True
            rules = no_rules
        if repository is not None:
            rules = rules._with_git_listing(directory, lists_all=lists_untracked and not is_ignored)
        return rules._with_ignore_files(directory)

    def for_subdirectory(self, directory: str) -> IgnoreRules:
        """Return the rules for a non-excluded subdirectory, given its path. Raises OSError."""
        rules = self._inherited_by(os.path.basename(directory))
        if os.path.exists(os.path.join(directory, ".git")):
            # Git ignores rules from outside this repository, but they apply to its untracked files too.
            rules = rules._with_git_listing(directory, lists_all=not rules.git_patterns.levels)
        return rules._with_ignore_files(directory)

    def is_excluded(self, name: str, *, is_directory: bool) -> bool:
        """Whether an entry of this directory is left out of uploads. `.taskdignore` takes precedence over git."""
        is_listed = self._listing_key(name) in self.listed
        if self.is_ignored and not is_listed:
            return True  # As in git, `!` cannot re-include a file in an ignored directory.
        if (decision := self.taskd_patterns.decide(name, is_directory=is_directory)) is not None:
            return decision
        if is_listed:
            return False
        if self.lists_all and not is_directory:
            return True
        return bool(self.git_patterns.decide(name, is_directory=is_directory))

    def _inherited_by(self, name: str) -> IgnoreRules:
        """Return the rules that the subdirectory `name` inherits, before its own ignore files are read."""
        is_ignored = self.is_ignored or bool(self.git_patterns.decide(name, is_directory=True))
        is_sent_anyway = is_ignored and self.taskd_patterns.decide(name, is_directory=True) is False
        listed = self.listed.get(self._listing_key(name))
        is_submodule = listed == {}  # Git lists it as if it were a file.
        return self._replace(
            git_patterns=self.git_patterns.for_subdirectory(name),
            taskd_patterns=self.taskd_patterns.for_subdirectory(name),
            listed=listed or {},
            lists_all=self.lists_all and not (is_sent_anyway or is_submodule),
            is_ignored=is_ignored and not is_sent_anyway,
        )

    def _listing_key(self, name: str) -> str:
        return fold_path(name) if self.ignores_case else name

    def _with_ignore_files(self, directory: str) -> IgnoreRules:
        return self._replace(
            git_patterns=self.git_patterns.with_files([os.path.join(directory, GITIGNORE_NAME)]),
            taskd_patterns=self.taskd_patterns.with_files([os.path.join(directory, TASKDIGNORE_NAME)]),
        )

    def _with_git_listing(self, directory: str, *, lists_all: bool) -> IgnoreRules:
        """Return these rules with `listed` set to the file tree that `git ls-files` reports for the directory.

        `lists_all` adds untracked files that are not ignored. If git lists nothing, fall back to the patterns, because
        git may be missing or may have rejected the repository.
        """
        listed: dict[str, Any] = {}
        options = ["--cached", "--others", "--exclude-standard"] if lists_all else []
        paths = _git("-C", directory, "ls-files", "-z", *options)
        ignores_case = sys.platform != "linux" or "true" in _git("-C", directory, "config", "--bool", "core.ignoreCase")
        for path in (fold_path(paths) if ignores_case else paths).split("\0"):
            subtree = listed
            for name in path.split("/"):
                if name not in ("", "."):  # Inside a submodule that is not checked out, git lists only "./".
                    subtree = subtree.setdefault(name, {})
        return self._replace(listed=listed, lists_all=lists_all and bool(listed), ignores_case=ignores_case)


class _Patterns(NamedTuple):
    """The patterns that apply in one directory: its own and its parents'."""

    # (path from there to this directory, patterns) for each directory that has patterns, outermost first
    levels: tuple[tuple[str, GitIgnoreSpec], ...] = ()

    def with_files(self, paths: list[str]) -> _Patterns:
        """Return these patterns plus those in the ignore files at `paths`, skipping missing ones. Raises OSError."""
        lines: list[str] = []
        for path in filter(os.path.isfile, paths):
            with open(path, encoding="utf-8-sig", errors="surrogateescape") as file:
                lines += filter(None, map(_to_exact_match_rule, file.read().splitlines()))
        return _Patterns((*self.levels, ("", GitIgnoreSpec.from_lines(lines)))) if lines else self

    def for_subdirectory(self, name: str) -> _Patterns:
        return _Patterns(tuple((f"{prefix}{name}/", spec) for prefix, spec in self.levels))

    def decide(self, name: str, *, is_directory: bool) -> bool | None:
        """Whether a name is excluded; None if no pattern matches. The innermost file with a match decides."""
        for prefix, spec in reversed(self.levels):
            decision = spec.check_file(f"{prefix}{name}/{_DIRECTORY if is_directory else _FILE}").include
            if decision is not None:
                return decision
        return None


def _find_repository(path: PurePath) -> PurePath | None:
    """Return the root of the enclosing git repository, ignoring one that another user created (as in /tmp)."""
    root = _first_containing(".git", [path, *path.parents])
    if root is None or os.name != "posix":
        return root
    return root if os.lstat(root / ".git").st_uid in (0, os.geteuid(), os.stat(path).st_uid) else None


def _first_containing(name: str, directories: Iterable[PurePath]) -> PurePath | None:
    return next((directory for directory in directories if os.path.exists(directory / name)), None)


def _git(*arguments: str) -> str:
    """Run git and return its stdout, or "" if it fails or is not installed. Raises InvalidRequest on timeout."""
    env = {name: value for name, value in os.environ.items() if name not in _OTHER_REPOSITORY_VARIABLES}
    command = ["git", *_GIT_OPTIONS, *arguments]
    try:
        completed = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=env | _GIT_ENV,
            check=True,
            timeout=GIT_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        raise InvalidRequest(
            f"git did not respond within {GIT_TIMEOUT_S:g} s. Try running it manually: {shlex.join(command)}"
        ) from None
    except OSError, subprocess.CalledProcessError:
        return ""
    return os.fsdecode(completed.stdout)


def _global_ignore_file() -> str:
    if configured := _git("config", "--global", "--includes", "--path", "--get", "core.excludesFile").strip():
        return configured
    return os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git", "ignore")


def _to_exact_match_rule(line: str) -> str:
    """Rewrite a line of an ignore file so that it matches only a path itself, and nothing below that path.

    In git, `!logs` keeps the directory `logs`, and other rules still apply to its files. In pathspec, a rule that
    matches a directory also decides about everything in it.

    So the rule gets a last component that matches only _DIRECTORY or _FILE, which `decide` appends to each path. The
    result is empty for a comment, a blank line or an invalid rule.
    """
    negation = "!" if line.startswith("!") else ""
    pattern = re.sub(r"(?<!\\) +$", "", line.removeprefix("!"))
    if line.startswith("#") or not pattern.strip("/"):
        return ""
    pattern = expand_character_classes(pattern)  # Git supports POSIX character classes, but pathspec does not.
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
