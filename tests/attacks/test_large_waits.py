"""A client that requests large results repeatedly and never reads them."""

import contextlib
import json
from pathlib import Path

from tests.support.cluster import Cluster, UnixConnection

RESULT_BYTES = 1_000_000
TASKS = 30


def resident_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmRSS:")[2].split()[0]) >> 10


def test_unread_result_streams_use_little_memory(tmp_path: Path) -> None:
    with contextlib.closing(Cluster(tmp_path)) as cluster, contextlib.ExitStack() as stack:
        head = cluster.start().head
        assert head.process is not None
        script = f"(printf '\"'; head -c {RESULT_BYTES} /dev/zero | tr '\\0' x; printf '\"') > $TASKD_RESULT_FILE"
        ids = head.submit(*[{"shell": script}] * TASKS)
        assert {len(outcome["result"]) for outcome in head.wait(ids).values()} == {RESULT_BYTES}
        before_mib = resident_mib(head.process.pid)
        responses = []
        for _ in range(10):
            connection = stack.enter_context(contextlib.closing(UnixConnection(head.socket, 60)))
            connection.request("POST", "/v1/tasks/wait", json.dumps({"ids": ids, "stream": True}))
            responses.append(stack.enter_context(connection.getresponse()))
            responses[-1].peek(1)
        assert resident_mib(head.process.pid) - before_mib < 200
        assert [len(json.loads(line)["result"]) for line in responses[0]] == [RESULT_BYTES] * TASKS
