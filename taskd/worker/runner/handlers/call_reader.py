"""Reads the calls that the pool sends to a handler process, and the open files with the results of earlier tasks.

A call reads such a file through /proc. So its path is not a secret: only the user of this process can open it.
"""

from __future__ import annotations

import array
import errno
import os
import socket
import weakref
from collections import deque

from msgspec.structs import replace

from taskd.util.ipc.frames import READ_BYTES, take_frames
from taskd.worker.runner.handlers.messages import FRAME_FILES_MAX, Call, decode_calls
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

_ANCILLARY_BYTES = socket.CMSG_SPACE(FRAME_FILES_MAX * array.array("i").itemsize)


class _OpenInputs:
    """A file of inputs, which is closed when no call refers to it any more."""

    def __init__(self, descriptor: int) -> None:
        self.path = f"/proc/{os.getpid()}/fd/{descriptor}"
        weakref.finalize(self, os.close, descriptor).atexit = False


class _VariablesWithInputs(dict[str, str]):
    """The variables of a call. They keep its file open, whether the call is made, dropped or given back."""

    def __init__(self, variables: dict[str, str], inputs: _OpenInputs) -> None:
        super().__init__(variables | {INPUTS_VARIABLE: inputs.path})
        self._inputs = inputs


class CallReader:
    """The stream from the pool, after its Setup."""

    def __init__(self, stream: socket.socket) -> None:
        self._stream = stream
        self._received = bytearray()
        self._descriptors: deque[int] = deque()
        self._open_inputs = weakref.WeakValueDictionary[str, _OpenInputs]()  # by the worker's path

    def read(self) -> list[Call] | None:
        """Wait for data, and return the calls that are complete. None at the end of the stream. Raises OSError."""
        data, ancillary, flags, _ = self._stream.recvmsg(READ_BYTES, _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC)
        if flags & socket.MSG_CTRUNC:
            raise OSError(errno.EMFILE, "this process has too many open files to take the inputs of a call")
        if not data:
            return None
        for _, _, content in ancillary:
            self._descriptors.extend(array.array("i", content))
        self._received += data
        calls = [call for body in take_frames(self._received) for call in decode_calls(body)]
        return [self._with_inputs(call) for call in calls] if self._descriptors else calls

    def _with_inputs(self, call: Call) -> Call:
        """The call with TASKD_INPUTS changed from the worker's path to that of our open copy, if it has inputs.

        Calls with the same path share one open file. Only the first of them in a frame brings a descriptor.
        """
        path = call.env.get(INPUTS_VARIABLE, "")
        inputs = self._open_inputs.get(path)
        if call.brings_inputs:
            brought = _OpenInputs(self._descriptors.popleft())
            inputs = self._open_inputs.setdefault(path, brought)
        return call if inputs is None else replace(call, env=_VariablesWithInputs(call.env, inputs))
