"""Reads the calls that the pool sends to a handler process, along with descriptors for upstream results.

A call reads such a file through /proc, so its path is not a secret: only this process's user can open it.
"""

import array
import errno
import os
import socket
import weakref
from collections import deque

from msgspec.structs import replace

from taskd.util.ipc.frames import READ_BYTES, pop_frames
from taskd.worker.runner.handlers.messages import FRAME_FILES_MAX, Call, decode_calls
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

_ANCILLARY_BYTES = socket.CMSG_SPACE(FRAME_FILES_MAX * array.array("i").itemsize)


class _OpenInputs:
    """An open inputs file, closed once no call references it."""

    def __init__(self, descriptor: int) -> None:
        self.path = f"/proc/{os.getpid()}/fd/{descriptor}"
        weakref.finalize(self, os.close, descriptor).atexit = False


class _VariablesWithInputs(dict[str, str]):
    """A call's variables. They keep its inputs file open, whether the call is run, dropped or requeued."""

    def __init__(self, variables: dict[str, str], inputs: _OpenInputs) -> None:
        super().__init__(variables | {INPUTS_VARIABLE: inputs.path})
        self._inputs = inputs


class CallReader:
    """Reads calls from the pool's stream, after the Setup message."""

    def __init__(self, stream: socket.socket) -> None:
        self._stream = stream
        self._received = bytearray()
        self._descriptors: deque[int] = deque()
        self._open_inputs = weakref.WeakValueDictionary[str, _OpenInputs]()  # by the worker's path

    def read(self) -> list[Call] | None:
        """Block until data arrives and return the complete calls, or None at EOF. Raises OSError."""
        data, ancillary, flags, _ = self._stream.recvmsg(READ_BYTES, _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC)
        if flags & socket.MSG_CTRUNC:
            raise OSError(errno.EMFILE, "this process has too many open files to receive a call's inputs")
        if not data:
            return None
        for _, _, content in ancillary:
            self._descriptors.extend(array.array("i", content))
        self._received += data
        calls = [call for body in pop_frames(self._received) for call in decode_calls(body)]
        return [self._with_inputs(call) for call in calls] if self._descriptors else calls

    def _with_inputs(self, call: Call) -> Call:
        """Point a call's TASKD_INPUTS, the file with its dependencies' results, at the descriptor we received.

        Calls with the same path share one open file. Only the first of them in a frame carries a descriptor.
        """
        path = call.env.get(INPUTS_VARIABLE, "")
        inputs = self._open_inputs.get(path)
        if call.has_inputs_descriptor:
            received = _OpenInputs(self._descriptors.popleft())
            inputs = self._open_inputs.setdefault(path, received)
        return call if inputs is None else replace(call, env=_VariablesWithInputs(call.env, inputs))
