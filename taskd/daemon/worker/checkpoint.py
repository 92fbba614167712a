"""Gets the archive with which an attempt of a task with `resume` starts."""

from __future__ import annotations

import os

import msgspec

from taskd.api.service import ApiRequest, Caller
from taskd.daemon.files import Files, OnBytes
from taskd.daemon.logs import log
from taskd.daemon.relay.calls import Answer
from taskd.daemon.relay.outputs import error_of
from taskd.errors import NotFound
from taskd.files import tar
from taskd.files.archive import decompress
from taskd.protocol.messages import id_text
from taskd.schema.tasks import Checkpoint, FilesView
from taskd.system import linux


async def open_checkpoint(task_id: bytes, owner: str, ask: Answer, archives: Files, on_bytes: OnBytes) -> int:
    """Open the newest checkpoint of an earlier attempt, or else an empty archive. Raises OSError, TaskdError."""
    caller = Caller(owner, is_admin=False, may_change=False)
    response = await ask(ApiRequest("GET", f"/v1/tasks/{id_text(task_id)}/checkpoint", {}, caller))
    if response.status != 200:
        error = error_of(response)
        raise error if response.status in (429, 503) else NotFound(error.message)
    checkpoint = msgspec.json.decode(response.body, type=Checkpoint)
    try:
        return await _open(checkpoint.files, archives, on_bytes)
    except NotFound as error:
        if checkpoint.earlier is None:
            raise
        log("warning", "a task resumes from the copy before its newest", task=id_text(task_id), reason=error.message)
        return await _open(checkpoint.earlier, archives, on_bytes)


async def _open(files: FilesView | None, archives: Files, on_bytes: OnBytes) -> int:
    if files is None:
        return _in_memory(tar.END)
    if files.data is not None:
        return _in_memory(decompress(files.data))
    return await archives.open(files.name, on_bytes, verifies=True)


def _in_memory(content: bytes) -> int:
    with open(linux.memfd_create("checkpoint"), "w+b") as file:
        file.write(content)
        file.seek(0)
        return os.dup(file.fileno())
