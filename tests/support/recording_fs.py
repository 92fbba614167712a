"""A FUSE file system that records the user behind each access, to check that root never resolves a task's paths.

It is served by a thread. Nothing is cached, so the kernel looks up every path component and reports the caller's UID.
"""

import ctypes
import errno
import os
import stat
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

_LOOKUP, _FORGET, _GETATTR, _READLINK, _OPEN, _READ = 1, 2, 3, 5, 14, 15
_RELEASE, _FLUSH, _INIT, _OPENDIR, _RELEASEDIR, _ACCESS, _INTERRUPT, _FORGET_MANY = 18, 25, 26, 27, 29, 34, 36, 42
_NO_RESPONSE = (_FORGET, _FORGET_MANY, _INTERRUPT)
_EMPTY = (_RELEASE, _FLUSH, _RELEASEDIR, _ACCESS)
_REQUEST = struct.Struct("<IIQQIIII")  # length, operation, number, node, user, group, process, padding
_RESPONSE = struct.Struct("<IiQ")
_ATTRIBUTES = struct.Struct("<6Q10I")
_VERSION = struct.pack("<4I2H2I36x", 7, 31, 0, 0, 0, 0, 1 << 16, 1)
_REQUEST_BYTES_MAX = 1 << 20
_ROOT = 1
_FORCE, _DETACH = 1, 2

_libc = ctypes.CDLL(None, use_errno=True)


class RecordingFileSystem:
    """Serves the same `files` in every directory: bytes for an executable, str for a symlink, None for a directory.

    `requests` records the UID and name of each request. `on_request` is called with the UID, PID and name before the
    response is sent, and may modify `files`.
    """

    def __init__(self, path: Path, files: dict[str, bytes | str | None]) -> None:
        self.path = path
        self.files = files
        self.requests: list[tuple[int, str]] = []
        self.on_request: Callable[[int, int, str], None] = lambda user, process, name: None
        self.is_responding = threading.Event()  # Clear it to make requests hang.
        self.is_responding.set()
        self._names = ["", "", *files]  # by node
        self._fd = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
        options = f"fd={self._fd},rootmode=40755,user_id=0,group_id=0,allow_other"
        if _libc.mount(b"taskd-test", bytes(path), b"fuse", 0, options.encode()) != 0:
            os.close(self._fd)
            pytest.skip(f"cannot mount FUSE: {os.strerror(ctypes.get_errno())}")
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def close(self) -> None:
        self.is_responding.set()
        _libc.umount2(bytes(self.path), _FORCE | _DETACH)
        self._thread.join()

    def accessed_as_root(self) -> list[str]:
        """Return the names that root accessed."""
        return [name for user, name in self.requests if user == 0]

    def _serve(self) -> None:
        # Always close the device, or a requesting process would hang forever.
        with suppress(OSError), open(self._fd, "rb", buffering=0):  # ENODEV when it is no longer mounted.
            while True:
                request = os.read(self._fd, _REQUEST_BYTES_MAX)
                _, operation, number, node, user, _, process, _ = _REQUEST.unpack_from(request)
                if operation in _NO_RESPONSE:
                    continue
                body = request[_REQUEST.size :]
                name = body.rstrip(b"\0").decode() if operation == _LOOKUP else self._names[node]
                if operation not in (_INIT, *_EMPTY[:3]):  # These refer to an earlier lookup.
                    self.requests.append((user, name))
                    self.on_request(user, process, name)
                if operation != _INIT:
                    self.is_responding.wait()
                response = self._respond(operation, node, name, body)
                code, content = (response, b"") if isinstance(response, int) else (0, response)
                with suppress(FileNotFoundError):  # The process was killed meanwhile.
                    os.write(self._fd, _RESPONSE.pack(_RESPONSE.size + len(content), -code, number) + content)

    def _respond(self, operation: int, node: int, name: str, body: bytes) -> bytes | int:
        """Return the response body, or an errno."""
        if operation == _INIT:
            return _VERSION
        if operation == _LOOKUP:
            if name not in self.files:
                return errno.ENOENT
            found = self._names.index(name, 2)
            return struct.pack("<4Q2I", found, 0, 0, 0, 0, 0) + self._attributes(found)
        if operation == _GETATTR:
            return struct.pack("<Q2I", 0, 0, 0) + self._attributes(node)
        content = self.files.get(name)
        if operation == _READLINK and isinstance(content, str):
            return content.encode()
        if operation in (_OPEN, _OPENDIR):
            return bytes(16)
        if operation == _READ and isinstance(content, bytes):
            _, offset, size = struct.unpack_from("<QQI", body)
            return content[offset : offset + size]
        return b"" if operation in _EMPTY else errno.ENOSYS

    def _attributes(self, node: int) -> bytes:
        content = None if node == _ROOT else self.files[self._names[node]]
        kind = {bytes: stat.S_IFREG, str: stat.S_IFLNK}.get(type(content), stat.S_IFDIR)
        size = len(content or "")
        return _ATTRIBUTES.pack(node, size, 1, 0, 0, 0, 0, 0, 0, kind | 0o755, 1, 0, 0, 0, 4096, 0)


@contextmanager
def recording_fs(path: Path, **files: bytes | str | None) -> Iterator[RecordingFileSystem]:
    """Create `path` and mount a RecordingFileSystem on it."""
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("needs /dev/fuse")
    path.mkdir()
    file_system = RecordingFileSystem(path, files)
    try:
        yield file_system
    finally:
        file_system.close()
        path.rmdir()
