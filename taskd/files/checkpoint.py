"""The round trip of `resume`: an attempt finds the fetched files as the attempt before it has left them.

Results are made for the user: they have content in place of links, and only what has changed. So the archive also has
notes, as members below NOTES, with names that start at the attempt's private directory. A link is to be a link again,
a directory has the mode and the time to restore, and an empty file stands for something that was sent and then removed.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import shutil
import stat
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import BinaryIO

from msgspec.structs import replace

from taskd.files.archive import Member, leads_out, read_headers, read_members
from taskd.files.patterns import from_root, matches, may_contain_match, with_plain_parents
from taskd.files.results import NOTES, FoundLink, ResultSearch, SentTree, result_name, state_of
from taskd.files.tar import PERMISSIONS, Header
from taskd.files.writing import OnBytes, replace_by_link, replace_file

# A checkpoint in which nothing is left has only this member. Without it, an older checkpoint would be the newest.
NOTHING_LEFT = Member(NOTES, stat.S_IFDIR | 0o755)
ORDERED_MAX = 100  # So many of the newest names each get a tick of the clock of their own.
TICK_S = 0.01
CHAIN_MAX = 4  # Links that do not match, and lead to each other. A longer chain ends with copies.


class RoundTrip:
    """Makes and restores the checkpoints of one attempt. Methods raise OSError.

    Args:
        root: The private directory of the attempt.
        start: The directory in which the command starts, relative to `root`.
        patterns: Those of `fetch`.
    """

    def __init__(self, root: str, start: str, patterns: Sequence[str], sent: SentTree) -> None:
        self._root = os.path.realpath(root)
        self._start = start
        self._patterns = [from_root(start, pattern) for pattern in with_plain_parents(patterns)]
        self._sent = sent
        self._restored: dict[str, int] = {}  # the modification time of each restored path

    # -- At the end of an attempt --------------------------------------------------------------------------------------

    def notes(self, found: ResultSearch) -> list[Member]:
        """The members that the archive of these results needs in addition."""
        removed = (Member(name, stat.S_IFREG | 0o644) for name in self._sent.states if self._is_removed(name))
        links = filter(None, (self._as_link_again(link, found) for link in found.links))
        return [replace(note, name=f"{NOTES}/{note.name}") for note in (*removed, *links, *found.directories)]

    def _is_removed(self, name: str) -> bool:
        """Whether something that was sent is gone, or has become something else."""
        if not self._may_remove(name):
            return False
        path = f"{self._root}/{name}"
        if not self._is_in_real_directory(name) or not os.path.lexists(path):
            return True
        if name in self._sent.links:
            return not os.path.islink(path) or os.readlink(path) != self._sent.links[name].target
        return stat.S_IFMT(os.lstat(path).st_mode) != stat.S_IFMT(self._sent.states[name][0])

    def _as_link_again(self, link: FoundLink, found: ResultSearch) -> Member | None:
        """The link, if the next attempt will have all that was returned through it. Otherwise the copies are better."""
        name = link.member.name
        target = link.member.target
        if leads_out(name, target):  # An absolute link may still lead into the directory, which will have another path.
            target = os.path.relpath(os.path.realpath(link.member.path), os.path.dirname(f"{self._root}/{name}"))
        if leads_out(name, target) or not (link.behind or matches(name, self._patterns)):
            return None
        sent = self._sent.links.get(name)
        is_as_sent = sent is not None and (sent.target, sent.modified_ns) == (target, link.member.modified_ns)
        if is_as_sent and found.changed.keys().isdisjoint(link.behind):
            return None  # The next attempt gets this link anyway, or a newer one.
        originals = (os.path.relpath(os.path.realpath(f"{self._root}/{inner}"), self._root) for inner in link.behind)
        if all(other in found.changed or self._is_as_sent(other) for other in originals):
            return replace(link.member, target=target)
        return None

    def _is_as_sent(self, name: str) -> bool:
        with contextlib.suppress(OSError):
            return state_of(os.stat(f"{self._root}/{name}")) == self._sent.states.get(name)
        return False

    # -- At the start of the next one ----------------------------------------------------------------------------------

    def restore(self, archive: BinaryIO, on_bytes: OnBytes) -> bool:
        """Put a checkpoint over the files that were sent, and return whether it has any member. Raises ProtocolError.

        Another worker has made the archive. So it only gets to write names that match the patterns, and links to them.
        """
        notes = []
        has_members = False
        for header in read_headers(archive):
            has_members = True
            if header.name.startswith(f"{NOTES}/"):
                notes.append(replace(header, name=header.name.removeprefix(f"{NOTES}/")))
        links = {note.name: note for note in notes if note.is_link}
        for name in sorted((note.name for note in notes if note.is_file), reverse=True):
            self._remove(name)
        start = archive.tell()
        self._restore_files(archive, lambda name: links.keys().isdisjoint(_with_parents(name)), on_bytes)
        directories = [note for note in notes if note.is_directory]
        for note in directories:
            if matches(note.name, self._patterns):
                os.makedirs(f"{self._root}/{note.name}", exist_ok=True)
        # A retry may have sent other files. Where a link cannot be made or leads nowhere, the copies take its place.
        if broken := self._restore_links(links):
            archive.seek(start)
            self._restore_files(archive, lambda name: self._make_room(name, broken), on_bytes)
        for note in directories:  # Inner ones come first, so their parents can still be entered.
            self._restore_directory(note)
        _order_change_times(self._restored)
        return has_members

    def _remove(self, name: str) -> None:
        """A directory stays if it has files that no note names."""
        path = f"{self._root}/{name}"
        if not (self._may_remove(name) and self._is_in_real_directory(name) and os.path.lexists(path)):
            return
        if not _is_real_directory(path):
            os.unlink(path)
        elif not os.listdir(path):
            os.rmdir(path)

    def _restore_files(self, archive: BinaryIO, is_wanted: Callable[[str], bool], on_bytes: OnBytes) -> None:
        """All links stay inside the directory. Results were read through those that were sent."""
        for header, content in read_members(archive):
            name = posixpath.normpath(posixpath.join(self._start, result_name(header.name)))
            if not result_name(header.name) or name.split("/")[0] in ("..", "."):
                continue
            if not (matches(name, self._patterns) and is_wanted(name)):
                continue
            path = f"{self._root}/{name}"
            if header.is_directory:
                os.makedirs(path, exist_ok=True)
            elif header.is_file:
                if _is_real_directory(path):
                    shutil.rmtree(path)
                replace_file(path, header, content, on_bytes)
                os.chmod(path, header.mode & PERMISSIONS)
                self._restored[path] = header.modified_ns

    def _restore_links(self, links: Mapping[str, Header]) -> set[str]:
        """Returns the names of those that were not made, or lead nowhere."""
        others = []
        for name, link in sorted(links.items()):
            if leads_out(name, link.target) or not self._is_in_real_directory(name):
                continue
            if not matches(name, self._patterns):
                others.append(name)
                continue
            if _is_real_directory(f"{self._root}/{name}"):  # A retry sends the user's copy of the link.
                shutil.rmtree(f"{self._root}/{name}")
            replace_by_link(f"{self._root}/{name}", link)
        for _ in range(CHAIN_MAX):
            for name in others:
                if self._leads_only_to_matches(name, links[name].target):
                    replace_by_link(f"{self._root}/{name}", links[name])
        return {name for name in links if not os.path.exists(f"{self._root}/{name}") or not self._is_link(name)}

    def _leads_only_to_matches(self, name: str, target: str) -> bool:
        """Whether a new link that does not match itself is like `latest` for `*/model.pt`.

        With any other file behind it, the link could be a package that the program imports.
        """
        path = f"{self._root}/{name}"
        if os.path.lexists(path) or not (may_contain_match(name, self._patterns) and self._is_in_real_directory(name)):
            return False
        top = os.path.realpath(os.path.join(os.path.dirname(path), target))
        behind = (f"{parent}/{file}".removeprefix(top) for parent, _, files in os.walk(top) for file in files)
        return os.path.isdir(top) and all(matches(name + inner, self._patterns) for inner in behind)

    def _make_room(self, name: str, broken: set[str]) -> bool:
        """Whether a name is behind one of these links. If so, and the link leads nowhere, it is removed."""
        link = next((parent for parent in _with_parents(name) if parent in broken), None)
        if link is None or not self._is_in_real_directory(link):
            return False
        if self._is_link(link) and not os.path.exists(f"{self._root}/{link}"):
            os.unlink(f"{self._root}/{link}")
        return self._is_in_real_directory(name)

    def _is_link(self, name: str) -> bool:
        return os.path.islink(f"{self._root}/{name}")

    def _restore_directory(self, note: Header) -> None:
        path = f"{self._root}/{note.name}"
        is_for_results = matches(note.name, self._patterns) or may_contain_match(note.name, self._patterns)
        if is_for_results and os.path.realpath(path) == path and os.path.isdir(path):
            os.utime(path, ns=(note.modified_ns,) * 2)
            os.chmod(path, note.mode & PERMISSIONS)
            self._restored[path] = note.modified_ns

    # -- For both ------------------------------------------------------------------------------------------------------

    def _may_remove(self, name: str) -> bool:
        """Whether this was sent, and matches, or is a directory with possible matches or a link to one."""
        if name not in self._sent.states:
            return False
        is_directory = stat.S_ISDIR(self._sent.states[name][0])
        return matches(name, self._patterns) or (is_directory and may_contain_match(name, self._patterns))

    def _is_in_real_directory(self, name: str) -> bool:
        """Whether no parent of a name is a link."""
        parent = os.path.dirname(f"{self._root}/{name}")
        return os.path.realpath(parent) == parent


def _order_change_times(modified_ns: Mapping[str, int]) -> None:
    """Many programs load `max(paths, key=os.path.getctime)`. That time cannot be set, but its order can."""
    changed_ns = 0
    for path in sorted(modified_ns, key=modified_ns.__getitem__)[-ORDERED_MAX:]:
        with contextlib.suppress(OSError):  # Its directory may be closed.
            os.utime(path, ns=(modified_ns[path],) * 2, follow_symlinks=False)
            if os.lstat(path).st_ctime_ns == changed_ns:
                time.sleep(TICK_S)
                os.utime(path, ns=(modified_ns[path],) * 2, follow_symlinks=False)
            changed_ns = os.lstat(path).st_ctime_ns


def _is_real_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _with_parents(name: str) -> Iterator[str]:
    while name:
        yield name
        name = name.rpartition("/")[0]
