"""Archives: the files that travel with a task, and the results that come back.

An archive is a tar file, in the pax or the GNU format. Its name is the SHA-256 of its bytes. The same files give the
same bytes, so they are sent once. Hostile archives are read here too. So `tarfile` only decodes single headers:
extracting files with it is not safe before Python 3.11.5, and we support 3.11.0.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import io
import os
import re
import shlex
import stat
import sys
import tarfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import BinaryIO, NamedTuple, Protocol

from taskd.errors import InvalidRequest, ProtocolError
from taskd.files.patterns import matches, may_contain_match

SIZE_CHECK_NAME = "f" * 64  # An upload with this name only asks whether the store has room for its size.
NAMES_MAX = 100_000  # Files and directories in one archive.
DEPTH_MAX = 200  # Levels of nested directories in one archive.
PATH_BYTES_MAX = 4096  # Linux rejects longer paths.
INLINE_BYTES_MAX = 64 << 10  # An archive up to this size may travel inside the report of its attempt, compressed.
GZIP = 16 + 15  # The `wbits` with which zlib reads and writes the format of gzip.
READ_BYTES = 256 << 10
NS_PER_S = 10**9
EXTENSION_BYTES_MAX = 16 << 10  # Size of one pax header, or of one long name in GNU tar.
TIME_S_MAX = 1 << 33  # Later modification times are reduced to this value, because setting them would fail.
OURS = ".taskd-"  # The prefix of a file's temporary name, until the file is complete.
PAX_KEYS_MAX = 100  # Keys in the pax headers of one archive member.
_TOO_MANY = f"there are more than {NAMES_MAX} files: pack them into one"
_LINK_ADVICE = "name it with --data or --send, or leave it out in .taskdignore"
PROGRAM_STARTS = (b"#!", b"\x7fELF")  # The first bytes of the files that Linux can run.

# Errors that a command can cause. After any other error, the results would be incomplete by a fault of the machine.
_ERRNOS_OF_ONE_FILE = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENOTDIR, errno.ENAMETOOLONG)

# GNU header types, with the pax key that has the same meaning.
_GNU_KEYS = {tarfile.GNUTYPE_LONGNAME: "path", tarfile.GNUTYPE_LONGLINK: "linkpath"}
_PAX_RECORD = re.compile(rb"([0-9]{1,8}) ([^=]+)=")
_NUMBER = re.compile(r"-?[0-9]{1,20}(\.[0-9]{0,30})?")

State = tuple[int, int, int, int]
OnProblem = Callable[[Exception], object]


class Member(NamedTuple):
    """A file, directory or link that goes into an archive."""

    top: str  # the name in the archive of the tree that has this member; empty for the archive's root
    inner_name: str  # its name inside that tree, which a link must not leave; empty for the tree itself
    path: str
    status: os.stat_result

    @property
    def name(self) -> str:
        """The name in the archive."""
        return f"{self.top}/{self.inner_name}".strip("/")


class Sink(Protocol):
    """Takes bytes, as a file does."""

    def write(self, data: bytes, /) -> object: ...


class HashingWriter:
    """Computes the name and the size of an archive, and passes its bytes on to a file, if one is given."""

    def __init__(self, file: Sink | None = None) -> None:
        self.bytes = 0
        self._file = file
        self._hash = hashlib.sha256()

    @property
    def name(self) -> str:
        """The name of the archive so far: its SHA-256, as 64 hexadecimal digits."""
        return self._hash.hexdigest()

    def write(self, data: bytes, /) -> None:
        """Take the next bytes."""
        self._hash.update(data)
        self.bytes += len(data)
        if self._file is not None:
            self._file.write(data)


# -- Packing -----------------------------------------------------------------------------------------------------------


def write(members: Iterable[Member], file: Sink) -> None:
    """Write an archive of these files, directories and links, without the contents of the directories.

    Pass a HashingWriter to compute the archive's name. Files may change, so compare the name if you write the archive a
    second time. Raises InvalidRequest, OSError.
    """
    _pack((member._replace(status=os.lstat(member.path)) for member in members), file, _raise)


def write_contents(contents: Mapping[str, bytes], file: Sink) -> None:
    """Write an archive of files that are in memory, by name."""
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w", format=tarfile.PAX_FORMAT) as writer:
        for name, content in sorted(contents.items()):
            info = tarfile.TarInfo(name)
            info.size = len(content)
            writer.addfile(info, io.BytesIO(content))
    file.write(archive.getvalue())


def find_results(
    directory: str, patterns: Sequence[str], skip: Mapping[str, State], warn: Callable[[str], object]
) -> list[Member]:
    """The files that match the patterns. Links are followed.

    Files that are still in the state that `skip` names are left out. `warn` gets a sentence for each file that cannot
    be returned, and for each pattern that matches nothing. Raises InvalidRequest, OSError.
    """
    unmatched = dict.fromkeys(patterns)
    found: list[Member] = []
    for name, path, status in _results(directory, "", patterns, lambda error: warn(f"not returned: {error}"), ()):
        for pattern in [pattern for pattern in unmatched if matches(name, [pattern])]:
            del unmatched[pattern]
        if state_of(status) != skip.get(name):
            found.append(Member("", name, path, status))
        if len(found) > NAMES_MAX:
            raise InvalidRequest(_TOO_MANY)
    if unmatched:
        warn(f"no file matches --fetch {', '.join(map(shlex.quote, unmatched))}")
    return found


def pack_results(found: Sequence[Member], file: Sink, warn: Callable[[str], object]) -> int:
    """Write the archive of the files that `find_results` has found, and return how many it has.

    `warn` gets a sentence for each file that cannot be read. Raises InvalidRequest, OSError.
    """
    return _pack(found, file, lambda error: warn(f"not returned: {error}"))


def _results(
    path: str, name: str, patterns: Sequence[str], on_problem: OnProblem, parents: tuple[os.stat_result, ...]
) -> Iterator[tuple[str, str, os.stat_result]]:
    """The files and empty directories below a directory that match: name, path without links, and status."""
    parents = (*parents, os.stat(path))
    entries = sorted(os.listdir(path))
    if name and not entries and matches(name, patterns):
        yield name, path, parents[-1]
    for entry in entries:
        inner_name = f"{name}/{entry}" if name else entry
        is_match = matches(inner_name, patterns)
        if not is_match and not may_contain_match(inner_name, patterns):
            continue
        inner = f"{path}/{entry}"
        try:
            # Resolve the text of the link. Otherwise a link in /proc/self/fd could lead to files that the task cannot
            # reach.
            inner = os.path.realpath(inner, strict=True) if os.path.islink(inner) else inner
            status = os.lstat(inner)
            if not stat.S_ISDIR(status.st_mode):
                if is_match and stat.S_ISREG(status.st_mode):
                    yield inner_name, inner, status
                elif is_match:
                    raise InvalidRequest(f"{inner_name!r} is neither a file nor a directory")
            elif any(os.path.samestat(status, parent) for parent in parents):
                raise InvalidRequest(f"{inner_name!r} is a link to a directory that contains it")
            elif len(parents) + 1 >= DEPTH_MAX:
                raise InvalidRequest(f"{name.partition('/')[0]!r} has more than {DEPTH_MAX} levels of directories")
            else:
                yield from _results(inner, inner_name, patterns, on_problem, parents)
        except InvalidRequest as error:
            on_problem(error)
        except OSError as error:
            if error.errno not in _ERRNOS_OF_ONE_FILE:
                raise
            if is_match or error.errno != errno.ENOENT:
                on_problem(InvalidRequest(f"{inner_name!r} cannot be read: {error.strerror}"))


def _raise(error: Exception) -> None:
    raise error


def state_of(status: os.stat_result) -> State:
    """A value that changes with the content or the mode of a file, even if a program restores its modification time."""
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _pack(found: Iterable[Member], file: Sink, on_problem: OnProblem) -> int:
    """Write an archive, and return how many members it has."""
    names = set[str]()
    for top, name, path, status in found:
        info = tarfile.TarInfo(f"{top}/{name}".strip("/"))
        if info.name in names:
            raise InvalidRequest(f"two of these files would have the name {info.name!r}: rename one")
        if len(names) == NAMES_MAX:
            raise InvalidRequest(_TOO_MANY)
        try:
            if info.name:
                _add(info, name, path, status, file)
                names.add(info.name)
        except (FileNotFoundError, PermissionError, InvalidRequest) as error:
            on_problem(error)
    file.write(bytes(2 * tarfile.BLOCKSIZE))
    return len(names)


def _add(info: tarfile.TarInfo, name: str, path: str, status: os.stat_result, file: Sink) -> None:
    if stat.S_ISLNK(status.st_mode):
        info.type = tarfile.SYMTYPE
        info.linkname = os.readlink(path).replace(os.sep, "/")
        if _leads_out(name, info.linkname):
            raise InvalidRequest(f"{path!r} is a link that leads out of the directory: {_LINK_ADVICE}")
    elif stat.S_ISDIR(status.st_mode):
        # A directory's modification time is not stored, because files that are not packed change it too.
        info.type = tarfile.DIRTYPE
        info.mode = 0o755
    else:
        info.size = status.st_size
        info.mode = _mode_by_content(path) if sys.platform == "win32" else status.st_mode & 0o777
        seconds, nanoseconds = divmod(max(0, status.st_mtime_ns), NS_PER_S)
        info.mtime = seconds
        info.pax_headers = {"mtime": f"{seconds}.{nanoseconds:09}"}  # `make` compares fractions of seconds too.
    with open(path, "rb", opener=_open_regular) if info.isreg() else io.BytesIO() as source:
        file.write(info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape"))
        for start in range(0, info.size, READ_BYTES):
            size = min(READ_BYTES, info.size - start)
            file.write(source.read(size).ljust(size, b"\0"))  # The file may be shorter by now.
        file.write(bytes(-info.size % tarfile.BLOCKSIZE))


def _mode_by_content(path: str) -> int:
    """The mode for a file from Windows, which has no execute bit: scripts and programs get one."""
    with open(path, "rb") as file:
        return 0o755 if file.read(4).startswith(PROGRAM_STARTS) else 0o644


def _open_regular(path: str, flags: int) -> int:
    """Open a file that may have been replaced by now: do not follow a link, and do not wait for a pipe."""
    if sys.platform != "win32":
        flags |= os.O_NOFOLLOW | os.O_NONBLOCK
    return os.open(path, flags)


def _leads_out(name: str, target: str) -> bool:
    """Whether a link may lead out of the directory that `name` is relative to. `..` is only fine at the beginning of
    the target: after the name of another link it could lead anywhere."""
    parts = [part for part in target.split("/") if part not in ("", ".")]
    climbs = parts.count("..")
    return target.startswith("/") or climbs > name.count("/") or ".." in parts[climbs:]


# -- Unpacking ---------------------------------------------------------------------------------------------------------


def decompress(data: bytes) -> bytes:
    """A small archive from the report of an attempt. Raises ProtocolError."""
    try:
        return zlib.decompressobj(GZIP).decompress(data, INLINE_BYTES_MAX)
    except zlib.error as error:
        raise ProtocolError(f"the files of the task are damaged: {error}") from None


def unpack(
    file: BinaryIO,
    directory_fd: int,
    wanted: Callable[[tarfile.TarInfo], bool] = bool,
    *,
    follows_links: bool = False,
    on_bytes: Callable[[int], object] = bool,
) -> list[str]:
    """Write the files of an archive into a directory, and return their names.

    Older files are replaced. Devices, owners and set-user bits are dropped. A file that can seek is checked before
    anything is written. Nothing is written through a link, unless `follows_links` allows those to directories that are
    already there. `on_bytes` is called with the size of each part that is written. Raises ProtocolError, and
    OSError with the name in the archive.
    """
    written: list[str] = []
    links: list[tarfile.TarInfo] = []
    for member, content in read_members(file):
        if not wanted(member):
            continue
        if member.issym() and not _leads_out(member.name, member.linkname):
            links.append(member)
        elif member.isdir():
            with _place(directory_fd, f"{member.name}/", follows_links):
                pass
        elif member.isreg():
            with _place(directory_fd, member.name, follows_links) as (name, parent_fd):
                _write_file(name, parent_fd, member, _counted(content, on_bytes))
            written.append(member.name)
    for link in links:  # Links come last, so that no file of this archive is written through one of them.
        with _place(directory_fd, link.name, follows_links) as (name, parent_fd):
            os.symlink(link.linkname, name, dir_fd=parent_fd)
        written.append(link.name)
    return written


def _counted(parts: Iterable[bytes], on_bytes: Callable[[int], object]) -> Iterator[bytes]:
    for part in parts:
        yield part
        on_bytes(len(part))


def read_members(file: BinaryIO) -> Iterator[tuple[tarfile.TarInfo, Iterator[bytes]]]:
    """Each member of an archive, with its content, which can be read until the next member is taken.

    Names are relative and have no `..`. A file that can seek is checked before the first member. Raises ProtocolError.
    """
    if file.seekable():
        start = file.tell()
        for member in _members(file):
            file.seek(member.size + -member.size % tarfile.BLOCKSIZE, os.SEEK_CUR)
        file.seek(start)
    for member in _members(file):
        content = _content(file, member.size)
        if member.name:
            yield member, content
        for _ in content:
            pass


def modified_ns(member: tarfile.TarInfo) -> int:
    """The modification time of a member, in nanoseconds since 1970, within the range that can be set."""
    seconds, _, fraction = member.pax_headers.get("mtime", str(member.mtime)).partition(".")
    return max(0, min(int(seconds), TIME_S_MAX) * NS_PER_S + int(fraction.ljust(9, "0")[:9]))


@contextlib.contextmanager
def _place(directory_fd: int, path: str, follows_links: bool) -> Iterator[tuple[str, int]]:
    """Yield a temporary name and an open directory for a new file, and rename the file to `path` afterwards.

    Missing directories are created.
    """
    *parents, last = path.split("/")
    name = f"{OURS}{os.urandom(8).hex()}"
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | (0 if follows_links else os.O_NOFOLLOW)
    fd = os.dup(directory_fd)
    try:
        for parent in parents:
            with contextlib.suppress(FileExistsError):
                os.mkdir(parent, dir_fd=fd)
            inner = os.open(parent, flags, dir_fd=fd)
            os.close(fd)
            fd = inner
        yield name, fd
        if last:
            os.rename(name, last, src_dir_fd=fd, dst_dir_fd=fd)
    except BaseException as error:
        with contextlib.suppress(OSError):
            os.unlink(name, dir_fd=fd)
        if isinstance(error, OSError):
            error.filename = path
            error.filename2 = None
        raise
    finally:
        os.close(fd)


def _write_file(name: str, directory_fd: int, member: tarfile.TarInfo, content: Iterable[bytes]) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with open(os.open(name, flags, member.mode & 0o777, dir_fd=directory_fd), "wb") as file:
        file.writelines(content)
        file.flush()
        os.utime(file.fileno(), ns=(modified_ns(member),) * 2)


def _members(file: BinaryIO) -> Iterator[tarfile.TarInfo]:
    """The members of an archive. The caller reads the content of each, or seeks behind it. Raises ProtocolError."""
    # Hashes of the names of all parent directories. They count as files, because unpacking creates them even if they
    # are not members.
    directories: set[int] = set()
    for count, member in enumerate(_headers(file), 1):
        name = member.name
        parts = [part for part in name.split("/") if part not in ("", ".")]
        if len(parts) > DEPTH_MAX:
            raise ProtocolError(f"the archive has more than {DEPTH_MAX} levels of directories")
        directories.update(hash(tuple(parts[:depth])) for depth in range(1, len(parts)))
        if max(count, len(directories)) > NAMES_MAX:
            raise ProtocolError(f"the archive has more than {NAMES_MAX} files")
        is_sparse = member.type == tarfile.GNUTYPE_SPARSE or any("sparse" in key for key in member.pax_headers)
        if is_sparse or member.islnk():
            raise ProtocolError("the archive has hard links or sparse files: use `tar --hard-dereference`, without -S")
        if name.startswith("/") or ".." in name.split("/"):
            raise ProtocolError(f"the archive has a file for another directory: {name!r}")
        member.name = "/".join(parts)
        yield member


def _headers(file: BinaryIO) -> Iterator[tarfile.TarInfo]:
    """The header of each member, with what the extension headers before it say. Raises ProtocolError."""
    extended: dict[str, str] = {}
    while any(header := _read(file, tarfile.BLOCKSIZE)):
        try:
            member = tarfile.TarInfo.frombuf(header, "utf-8", "surrogateescape")
        except tarfile.HeaderError as error:
            raise ProtocolError(f"this is not a tar archive: {error}") from None
        if member.type == tarfile.XHDTYPE or member.type in _GNU_KEYS:
            if not 0 <= member.size <= EXTENSION_BYTES_MAX or len(extended) > PAX_KEYS_MAX:
                raise ProtocolError("the archive is damaged: a size in it is impossible")
            data = b"".join(_content(file, member.size))
            is_gnu = member.type in _GNU_KEYS
            extended |= {_GNU_KEYS[member.type]: _text(data.partition(b"\0")[0])} if is_gnu else _pax_records(data)
            continue
        if not all(_NUMBER.fullmatch(extended.get(key, "0")) for key in ("size", "mtime")):
            raise ProtocolError("the archive is damaged: a size or a time in it is not a number")
        member.name = extended.get("path", member.name)
        member.linkname = extended.get("linkpath", member.linkname)
        member.size = int(float(extended.get("size", member.size)))
        member.pax_headers = extended
        extended = {}
        if not 0 <= member.size <= 1 << 50 or max(len(member.name), len(member.linkname)) > PATH_BYTES_MAX:
            raise ProtocolError("the archive is damaged: a size in it is impossible")
        if "\0" in member.name + member.linkname:
            raise ProtocolError("the archive is damaged: a name in it contains a NUL character")
        yield member


def _pax_records(data: bytes) -> dict[str, str]:
    """The records `LENGTH KEY=VALUE` of a pax header: see pax(1p). Raises ProtocolError."""
    records = {}
    while data:
        start = _PAX_RECORD.match(data)
        if start is None or not start.end() < int(start[1]) <= len(data):
            raise ProtocolError("the archive is damaged: a pax header in it cannot be read")
        length = int(start[1])
        records[_text(start[2])] = _text(data[start.end() : length - 1])
        data = data[length:]
    return records


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _content(file: BinaryIO, size: int) -> Iterator[bytes]:
    """The content of a member. Afterwards the file is at the next header."""
    for start in range(0, size, READ_BYTES):
        yield _read(file, min(READ_BYTES, size - start))
    _read(file, -size % tarfile.BLOCKSIZE)


def _read(file: BinaryIO, size: int) -> bytes:
    if len(data := file.read(size)) < size:
        raise ProtocolError("the archive is incomplete")
    return data
