"""Replication invariants, checked with real file servers and random histories. The simulator does not model files.

1. A response never reports more replicas than there are disks with the archive.
2. Once all schedulers are reconnected, each gets every archive that is still on any disk, along with its sender.
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from taskd.fileserver.blob_store import UPLOADER_SUFFIX, Uploader, parse_uploader
from taskd.fileserver.main import uploader_headers
from tests.support.cluster import eventually
from tests.support.file_nodes import Node, sha256_hex

NODE_IDS = (1, 2, 3)
STEPS = 25


class History:
    """Three schedulers, the faults injected into them, and the archives uploaded so far."""

    def __init__(self, home: Path, random: Random) -> None:
        self._home = home
        self._random = random
        self._nodes = {node_id: Node(home, node_id, "scheduler") for node_id in NODE_IDS}
        self._senders: dict[bytes, Uploader] = {}  # by content
        self._connect(list(NODE_IDS))

    def close(self) -> None:
        for node in self._nodes.values():
            node.stop()

    def step(self) -> None:
        steps = (
            self._upload,
            self._upload,
            self._submit,
            self._submit,
            self._partition,
            self._restart,
            self._lose_disk,
        )
        self._random.choice(steps)()

    def heal(self) -> None:
        """Reconnect all schedulers and check invariant 2."""
        surviving = [content for content in self._senders if self._disks_with(content)]
        self._connect(list(NODE_IDS))
        for content in surviving:
            eventually(lambda content=content: self._disks_with(content) == len(NODE_IDS))
            for node in self._nodes.values():
                text = (node.files / f"{sha256_hex(content)}{UPLOADER_SUFFIX}").read_text()
                assert parse_uploader(text) == self._senders[content]

    def _upload(self) -> None:
        content = self._random.randbytes(100)
        sender = self._senders[content] = Uploader(self._random.choice(("ana", "bob")))
        node = self._nodes[self._random.choice(self._connected)]
        self._check(content, *node.request("PUT", sha256_hex(content), content, **uploader_headers(sender)))

    def _submit(self) -> None:
        """Query the replica count of an earlier archive, as the leader does to decide if a new task is `replicated`."""
        if self._senders:
            content = self._random.choice(list(self._senders))
            self._check(content, *self._nodes[self._connected[0]].request("POST", sha256_hex(content)))

    def _check(self, content: bytes, status: int, response: bytes) -> None:
        assert status in (200, 404, 503), response
        if status == 200:
            assert 1 <= json.loads(response)["copies"] <= self._disks_with(content)

    def _partition(self) -> None:
        self._connect(self._random.sample(NODE_IDS, self._random.randint(1, len(NODE_IDS))))

    def _restart(self, *, loses_disk: bool = False) -> None:
        """Restart a random scheduler. The others do not notice: they keep its old port until the next partition."""
        node_id = self._random.choice(NODE_IDS)
        self._nodes[node_id].stop()
        if loses_disk:
            shutil.rmtree(self._nodes[node_id].files)
        self._nodes[node_id] = Node(self._home, node_id, "scheduler")
        self._send_cluster_view(node_id)

    def _lose_disk(self) -> None:
        self._restart(loses_disk=True)

    def _connect(self, node_ids: list[int]) -> None:
        """Connect these schedulers, with the first as leader, and isolate each of the others."""
        self._connected = node_ids
        for node_id in NODE_IDS:
            self._send_cluster_view(node_id)

    def _send_cluster_view(self, node_id: int) -> None:
        group = self._connected if node_id in self._connected else [node_id]
        nodes = [self._nodes[each] for each in group]
        self._nodes[node_id].send_cluster_state(nodes[0], *nodes)

    def _disks_with(self, content: bytes) -> int:
        return sum(node.has(content) for node in self._nodes.values())


@pytest.fixture(params=range(3))
def history(request: pytest.FixtureRequest, tmp_path: Path, scale_time) -> Iterator[History]:
    scale_time(0, floor_s=0.2)  # The file servers inherit it.
    with closing(History(tmp_path, Random(request.param))) as new_history:
        yield new_history


def test_replica_counts_are_accurate_and_replicas_are_repaired(history: History) -> None:
    for _ in range(STEPS):
        history.step()
    history.heal()
