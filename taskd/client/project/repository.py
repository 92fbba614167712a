"""Decides whether to send the git repository around a project, so that paths such as `../data` work on the worker.

Nothing in the rest of the repository causes a task to be rejected. The project is instead sent alone, with a note.
"""

import os
import stat
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from taskd.client.files.file_sets import is_never_sent
from taskd.client.files.ignore_rules import IgnoreRules
from taskd.client.project.discovery import Project, directories_upwards
from taskd.client.project.environment import check_settings
from taskd.client.project.notes import ProjectNote
from taskd.errors import InvalidRequest
from taskd.files.archive import DEPTH_MAX, link_may_escape

EXTRA_BYTES_MAX = 100 * 10**6
EXTRA_NAMES_MAX = 50_000  # Each submission scans up to this many, which takes about a second.


def with_repository(
    project: Project, explicit_paths: Iterable[str], args: Iterable[str]
) -> tuple[Project, list[ProjectNote]]:
    """Set the project's `repository` if a git repository around it can be sent too. Raises OSError.

    Returns the project, and a note with the reason if there is such a repository but it is not sent.

    Args:
        project: The project.
        explicit_paths: The absolute paths of `send` and `data`. They are always sent, so they do not count.
        args: The command's arguments, and the paths and patterns of its options.
    """
    root = Path(project.root)
    repository_root = directories_upwards(root)[-1]
    # The search stops below the home directory, but a repository there deserves a note too.
    if repository_root.parent == Path.home() and not (repository_root / ".git").exists():
        repository_root = repository_root.parent
    if repository_root == root or not (repository_root / ".git").exists():
        return project, []
    project_with_repository = project._replace(repository=str(repository_root))
    try:
        _check_repository(repository_root, root, {Path(os.path.normpath(path)) for path in explicit_paths})
        if project_with_repository.settings_directory != root:
            check_settings(project_with_repository)
    except InvalidRequest as error:
        reason = error.message
    except OSError as error:
        reason = f"{error.filename} cannot be read. Exclude it in .taskdignore"
    else:
        return project_with_repository, []
    text = f"only {root} is sent, not the git repository around it: {reason}"
    return project, [ProjectNote(text, is_repeated=any("../" in arg for arg in args))]


def _check_repository(repository_root: Path, root: Path, explicit_paths: Collection[Path]) -> None:
    """Raise InvalidRequest or OSError if the enclosing git repository should not be sent with the project.

    The project at `root` and the `explicit_paths` are sent anyway, so they do not count toward the size limits.
    """
    if repository_root == Path.home():
        raise InvalidRequest("the repository is your home directory")
    rules = IgnoreRules.for_source(str(repository_root), is_explicit=False, lists_untracked=False)
    if not _is_included(root, repository_root, rules):
        raise InvalidRequest("the repository ignores this directory")
    advice = "Pass large directories to --data, or exclude them in .taskdignore"
    total_bytes = 0
    for count, size_bytes in enumerate(
        _walk_sizes(repository_root, repository_root, rules, {root, *explicit_paths}), 1
    ):
        total_bytes += size_bytes
        if total_bytes > EXTRA_BYTES_MAX:
            raise InvalidRequest(f"the rest of the repository has more than {EXTRA_BYTES_MAX // 10**6} MB. {advice}")
        if count > EXTRA_NAMES_MAX:
            raise InvalidRequest(f"the rest of the repository has more than {EXTRA_NAMES_MAX:,} files. {advice}")


def _is_included(root: Path, directory: Path, rules: IgnoreRules) -> bool:
    """Whether sending `directory` would include `root` below it: nothing on the way is ignored or a symlink."""
    for name in root.relative_to(directory).parts:
        directory /= name
        if directory.is_symlink() or is_never_sent(str(directory)) or rules.is_excluded(name, is_directory=True):
            return False
        rules = rules.for_subdirectory(str(directory))
    return not rules.is_ignored


def _walk_sizes(directory: Path, repository_root: Path, rules: IgnoreRules, skipped: Collection[Path]) -> Iterator[int]:
    """Yield the upload size in bytes of each entry under a directory: 0 unless it is a file that would be sent.

    Raises InvalidRequest or OSError for a file that could not be sent.
    """
    if len(directory.parts) - len(repository_root.parts) + 2 >= DEPTH_MAX:
        raise InvalidRequest(f"the repository has more than {DEPTH_MAX} levels of directories")
    for path in sorted(directory.iterdir()):
        try:
            status = path.lstat()
        except FileNotFoundError:
            continue  # The file was removed concurrently.
        is_file = stat.S_ISREG(status.st_mode)
        is_directory = stat.S_ISDIR(status.st_mode)
        is_sent = not (
            path in skipped
            or is_never_sent(str(path), may_be_directory=not is_file)
            or rules.is_excluded(path.name, is_directory=is_directory)
        )
        yield status.st_size if is_sent and is_file else 0
        if not is_sent:
            continue
        if is_directory:
            yield from _walk_sizes(path, repository_root, rules.for_subdirectory(str(path)), skipped)
        elif is_file:
            os.close(os.open(path, os.O_RDONLY))  # Raises if the file cannot be read.
        elif stat.S_ISLNK(status.st_mode) and link_may_escape(
            path.relative_to(repository_root).as_posix(), path.readlink().as_posix()
        ):
            raise InvalidRequest(
                f"the symlink {path} points outside the repository. Pass it to --data, or exclude it in .taskdignore"
            )
