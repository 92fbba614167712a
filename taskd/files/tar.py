"""Encodes tar headers in the pax format, and parses the pax, ustar and GNU formats. See pax(1p).

For small files, Python's `tarfile` spends more time on the headers than the kernel does on storing the file. Tests
compare this module with `tarfile` and GNU tar.
"""

import re
import stat
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import BinaryIO

from msgspec import Struct

from taskd.errors import ProtocolError

BLOCK_BYTES = 512
END = bytes(2 * BLOCK_BYTES)  # The end-of-archive marker, which by itself is an empty archive.
NS_PER_S = 10**9
PATH_BYTES_MAX = 4096  # Linux rejects longer paths.
EXTENSION_BYTES_MAX = 16 << 10  # Limit for one pax header, or one GNU long name.
PAX_KEYS_MAX = 100  # Keys in the pax headers of one member.
FILE_BYTES_MAX = 1 << 50
PERMISSIONS = 0o777  # The mode bits that are transferred: not setuid, setgid or sticky.
READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH

# Name, mode, UID, GID, size, mtime, checksum, type flag, link target, magic, and name prefix.
_FIELDS = struct.Struct("100s8s8s8s12s12s8sc100s8s80x155s12x")
_CHECKSUM = slice(148, 156)
_NO_CHECKSUM = b" " * 8
_NO_OWNER = b"0000000"
_USTAR = b"ustar\x0000"
_NAME_BYTES = 100
_NUMBER_MAX = 8**11 - 1  # The largest size or time that fits in its field. Later times are clamped to this.
_PAX = b"x"
_FLAGS = {stat.S_IFREG: b"0", stat.S_IFLNK: b"2", stat.S_IFDIR: b"5"}
_TYPES = {flag: kind for kind, flag in _FLAGS.items()} | {b"\0": stat.S_IFREG, b"7": stat.S_IFREG}
_GNU_KEYS = {b"L": b"path", b"K": b"linkpath"}  # GNU header types and their equivalent pax keys.
_UNSUPPORTED_FLAGS = (b"1", b"S")  # hard links and sparse files
_PAX_RECORD = re.compile(rb"([0-9]{1,8}) ([^=]+)=")
_PAX_NUMBER = re.compile(rb"(-?[0-9]{1,20})(?:\.([0-9]{0,30}))?")


class Header(Struct, gc=False):
    """The metadata of a file, directory or symlink in an archive."""

    name: str
    mode: int  # type and permissions, as in `st_mode`; devices and FIFOs have no type
    size: int = 0  # of the content, in bytes
    modified_ns: int = 0  # since the epoch
    target: str = ""  # symlink target

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.mode)


def padding(size: int) -> bytes:
    """Return the padding between content of this size and the next header."""
    return bytes(-size % BLOCK_BYTES)


def name_bytes(name: str) -> bytes:
    """Encode a name for an archive. Non-UTF-8 names keep their original bytes."""
    return name.encode("utf-8", "surrogateescape")


def name_text(name: bytes) -> str:
    """Decode a name from an archive. The inverse of `name_bytes`."""
    return name.decode("utf-8", "surrogateescape")


def encode(header: Header) -> bytes:
    """Encode the header blocks for a file, directory or symlink."""
    name = name_bytes(header.name)
    target = name_bytes(header.target)
    seconds, nanoseconds = divmod(max(0, header.modified_ns), NS_PER_S)
    seconds = min(seconds, _NUMBER_MAX)
    records = b""
    if nanoseconds:  # `make` compares subsecond timestamps.
        records += _pax_record(b"mtime", b"%d.%09d" % (seconds, nanoseconds))
    if len(name) > _NAME_BYTES or not name.isascii():
        records += _pax_record(b"path", name)
    if len(target) > _NAME_BYTES or not target.isascii():
        records += _pax_record(b"linkpath", target)
    size = header.size
    if size > _NUMBER_MAX:
        records += _pax_record(b"size", b"%d" % size)
        size = 0
    block = _encode_block(name, header.mode & PERMISSIONS, size, seconds, _FLAGS[stat.S_IFMT(header.mode)], target)
    if not records:
        return block
    return _pax_block(len(records)) + records + padding(len(records)) + block


@lru_cache(maxsize=256)
def _pax_block(size: int) -> bytes:
    """Encode the header block that precedes `size` bytes of pax records."""
    return _encode_block(b"././@PaxHeader", mode=0, size=size, seconds=0, flag=_PAX, target=b"")


def _encode_block(name: bytes, mode: int, size: int, seconds: int, flag: bytes, target: bytes) -> bytes:
    """Encode one ustar header block. Its checksum is computed with spaces in the checksum field."""
    numbers = (b"%07o" % mode, _NO_OWNER, _NO_OWNER, b"%011o" % size, b"%011o" % seconds)
    block = _FIELDS.pack(name, *numbers, _NO_CHECKSUM, flag, target, _USTAR, b"")
    return b"%s%06o\0 %s" % (block[: _CHECKSUM.start], _byte_sum(block), block[_CHECKSUM.stop :])


def _byte_sum(block: bytes) -> int:
    """Sum a block's bytes for its checksum. Most are zero, and dropping those first is faster."""
    return sum(block.translate(None, b"\0"))


def _pax_record(key: bytes, value: bytes) -> bytes:
    """Encode the line `LENGTH KEY=VALUE`. LENGTH counts the whole line, including its own digits."""
    rest = b" %s=%s\n" % (key, value)
    digits = len(str(len(rest) + len(str(len(rest)))))
    return b"%d%s" % (len(rest) + digits, rest)


def headers(file: BinaryIO) -> Iterator[Header]:
    """Yield each member's header. The caller must read the content and padding after each. Raises ProtocolError."""
    extended: dict[bytes, bytes] = {}  # values from pax or GNU extension headers, which override the next header
    while (block := read_exactly(file, BLOCK_BYTES)) != END[:BLOCK_BYTES]:
        flag, name, mode, size, seconds, target = _parse_block(block)
        if flag == _PAX or flag in _GNU_KEYS:
            if not 0 <= size <= EXTENSION_BYTES_MAX or len(extended) > PAX_KEYS_MAX:
                raise ProtocolError("the archive is corrupt: a header has an invalid size")
            data = read_exactly(file, size + -size % BLOCK_BYTES)[:size]
            extended |= _parse_pax_records(data) if flag == _PAX else {_GNU_KEYS[flag]: _until_nul(data)}
            continue
        if flag in _UNSUPPORTED_FLAGS or b"sparse" in b" ".join(extended):
            raise ProtocolError("the archive has hard links or sparse files: use `tar --hard-dereference`, without -S")

        name = extended.get(b"path", name)
        target = extended.get(b"linkpath", target)
        size = _parse_decimal_nanos(extended[b"size"]) // NS_PER_S if b"size" in extended else size
        modified_ns = _parse_decimal_nanos(extended[b"mtime"]) if b"mtime" in extended else seconds * NS_PER_S
        extended = {}

        if not 0 <= size <= FILE_BYTES_MAX or len(name) > PATH_BYTES_MAX or len(target) > PATH_BYTES_MAX:
            raise ProtocolError("the archive is corrupt: a header has an invalid size")
        if b"\0" in name + target:
            raise ProtocolError("the archive is corrupt: a name in it contains a NUL character")
        is_v7_directory = flag == b"\0" and name.endswith(b"/")  # The oldest format has no flag for directories.
        kind = stat.S_IFDIR if is_v7_directory else _TYPES.get(flag, 0)
        modified_ns = max(0, min(modified_ns, (_NUMBER_MAX + 1) * NS_PER_S - 1))
        yield Header(name_text(name), kind | mode & PERMISSIONS, size, modified_ns, name_text(target))


@lru_cache(maxsize=8)  # Most pax headers in an archive start with the same block.
def _parse_block(block: bytes) -> tuple[bytes, bytes, int, int, int, bytes]:
    """Parse a header block into (type flag, name, mode, size, mtime, link target). Raises ProtocolError."""
    name, mode, _, _, size, seconds, checksum, flag, target, magic, prefix = _FIELDS.unpack(block)
    if _parse_number(checksum) != _byte_sum(block) - sum(checksum) + sum(_NO_CHECKSUM):
        raise ProtocolError("not a tar archive: invalid header checksum")
    name = _until_nul(name)
    if magic == _USTAR and prefix[0]:
        name = _until_nul(prefix) + b"/" + name
    return flag, name, _parse_number(mode), _parse_number(size), _parse_number(seconds), _until_nul(target)


def read_exactly(file: BinaryIO, size: int) -> bytes:
    """Read exactly `size` bytes. Raises ProtocolError on a short read."""
    if len(data := file.read(size)) < size:
        raise ProtocolError("the archive is incomplete")
    return data


def _until_nul(field: bytes) -> bytes:
    return field.partition(b"\0")[0]


def _parse_number(field: bytes) -> int:
    """Parse an octal field, or the binary form that GNU tar uses for large values. Raises ProtocolError."""
    if field[0] >= 0x80:
        return int.from_bytes(field[1:]) if field[0] == 0x80 else int.from_bytes(field, signed=True)
    try:
        return int(field.strip(b"\0 ") or b"0", 8)
    except ValueError:
        raise ProtocolError("not a tar archive: invalid numeric field in a header") from None


def _parse_decimal_nanos(text: bytes) -> int:
    """Parse a decimal pax value and scale it by 10**9. Raises ProtocolError."""
    match = _PAX_NUMBER.fullmatch(text)
    if match is None:
        raise ProtocolError("the archive is corrupt: a size or a time in it is not a number")
    return int(match[1] + (match[2] or b"").ljust(9, b"0")[:9])


def _parse_pax_records(data: bytes) -> dict[bytes, bytes]:
    """Parse the `LENGTH KEY=VALUE` records of a pax header. Raises ProtocolError."""
    error_message = "the archive is corrupt: a pax header in it cannot be read"
    records = {}
    while data:
        start = _PAX_RECORD.match(data)
        if start is None:
            raise ProtocolError(error_message)
        digits, key = start.groups()
        length = int(digits)  # of the whole record, including its newline
        if not start.end() < length <= len(data):
            raise ProtocolError(error_message)
        records[key] = data[start.end() : length - 1]
        data = data[length:]
    return records
