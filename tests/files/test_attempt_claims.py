"""Only an assigned attempt lets a machine with the worker key exceed its quota, a quarter of the store."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskd.core.tasks.checkpoints import SnapshotId
from taskd.core.tasks.spec import Attempt, FilesSpec, Outcome, Record, TaskSpec, TaskState, encode
from taskd.files.keys import task_key
from taskd.files.upload import SNAPSHOT_HEADER
from taskd.protocol.messages import AttemptKey, TaskRow, Term
from tests.support.file_nodes import KEY, SECRET, Node, sha256_hex
from tests.support.store_samples import task_row

pytestmark = pytest.mark.slow

ATTEMPT = Attempt(1, Term(1, 2, 1), 1, 11, 1.0, signature=b"s" * 16)  # Assigned by another scheduler.
SPEC = TaskSpec("command", files=FilesSpec(resume=True), origin="scheduler")
ROW = task_row(1, TaskState.RUNNING, spec=encode(SPEC), record=encode(Record([ATTEMPT])))
WORKER_SUBMITTED_ROW = replace(ROW, spec=encode(replace(SPEC, origin="worker")))
ATTEMPT_KEY = ATTEMPT.key(ROW.id)
RESULT = SnapshotId(ROW.id.hex(), ATTEMPT_KEY.fence, 0)

Nodes = tuple[Node, Node]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    both = Node(tmp_path, 1, "scheduler", files_max=400_000), Node(tmp_path, 11, "worker", key=KEY.worker_key)
    for node in both:
        node.send_cluster_state(both[0], both[0])
    yield both
    for node in both:
        node.stop()


def put(
    nodes: Nodes, size: int, row: TaskRow, key: AttemptKey | None = ATTEMPT_KEY, snapshot_id: SnapshotId = RESULT
) -> int:
    """Upload `size` bytes while the leader has `row`, and return the HTTP status."""
    leader, worker = nodes
    content = os.urandom(size)
    headers = {
        "Authorization": f"Bearer {task_key(SECRET, ROW.owner, 'scheduler', key)}",
        SNAPSHOT_HEADER: snapshot_id.text,
    }
    with ThreadPoolExecutor() as pool:
        response = pool.submit(worker.request, "PUT", sha256_hex(content), content, at=None, **headers)
        if key is not None:
            leader.respond_to_claim(row)
        return response.result()[0]


def row_with(attempt: Attempt) -> TaskRow:
    return replace(ROW, record=encode(Record([attempt])))


def test_result_upload_is_charged_to_task_owner_quota_even_if_attempt_was_lost(nodes: Nodes) -> None:
    lost = row_with(replace(ATTEMPT, outcome=Outcome.LOST))
    assert [put(nodes, 140_000, row) for row in (ROW, lost, ROW)] == [200, 200, 507]


def test_uploads_without_valid_attempt_are_limited_to_machine_quota(nodes: Nodes) -> None:
    finished = row_with(replace(ATTEMPT, outcome=Outcome.EXIT_NONZERO))
    for row in (WORKER_SUBMITTED_ROW, finished, replace(ROW, owner="bob"), replace(ROW, state=TaskState.SUCCEEDED)):
        assert put(nodes, 140_000, row) == 413
    assert put(nodes, 140_000, ROW, key=None) == 413
    assert put(nodes, 140_000, ROW, snapshot_id=RESULT._replace(chain="a" * 32)) == 413
    assert put(nodes, 140_000, ROW, key=ATTEMPT_KEY.without_signature) == 507
    assert put(nodes, 140_000, row_with(replace(ATTEMPT, worker=12))) == 507


def test_large_result_upload_is_rejected_until_new_leader_has_record_of_attempt(nodes: Nodes) -> None:
    queued = task_row(1, spec=ROW.spec)
    assert [put(nodes, 1000, queued), put(nodes, 140_000, queued), put(nodes, 140_000, ROW)] == [200, 507, 200]


def test_spoofed_result_upload_cannot_evict_snapshots(nodes: Nodes) -> None:
    assert put(nodes, 60_000, WORKER_SUBMITTED_ROW, snapshot_id=RESULT._replace(number=1)) == 200
    assert [put(nodes, 60_000, WORKER_SUBMITTED_ROW, key) for key in (None, ATTEMPT_KEY, ATTEMPT_KEY)] == [
        507,
        200,
        507,
    ]
