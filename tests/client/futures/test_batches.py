"""Batching of calls into tasks, and cancellation of batched calls."""

import pickle

from msgspec.structs import replace

from taskd.client.futures import batches
from taskd.client.futures.batch_size import BatchSizer
from taskd.client.futures.batches import CallBatch, Future, PickledCall
from taskd.client.futures.blobs import Blob
from taskd.client.futures.main_program import NO_VARIABLES, VariableSnapshot
from taskd.client.futures.outcomes import Outcomes
from taskd.client.futures.serialization import Pickled

CALL = PickledCall("abs", Pickled(b"function"), Pickled(b"arguments"), NO_VARIABLES, 9)


def add_calls(batch: CallBatch, count: int, size_max: int = 8) -> list[Future]:
    """Add up to `count` calls and return the futures of those that the batch accepted."""
    futures = [Future() for _ in range(count)]
    return [future for future in futures if batch.add(CALL, size_max, future)]


def test_batch_accepts_calls_until_full_or_closed():
    batch = CallBatch(BatchSizer(2), print)
    assert len(add_calls(batch, 100)) == 8
    assert len(batch.close()) == 8
    assert add_calls(batch, 1, size_max=100) == []


def test_batch_requires_same_function_and_globals():
    batch = CallBatch(BatchSizer(2), print)
    add_calls(batch, 1)
    assert not batch.add(replace(CALL, function=Pickled(b"other")), 8)
    assert not batch.add(replace(CALL, variables=VariableSnapshot()), 8)


def test_batch_limits_total_argument_bytes_and_blob_count():
    batch = CallBatch(BatchSizer(2), print)
    large = replace(CALL, new_bytes=2 * batches.BYTES_MAX)
    assert [batch.add(large, 8), batch.add(CALL, 8)] == [True, False]

    batch = CallBatch(BatchSizer(2), print)
    calls = [replace(CALL, arguments=Pickled(Blob(str(number), b""))) for number in range(20)]
    assert sum(batch.add(call, 100) for call in calls) == batches.BLOBS_MAX
    assert batch.add(calls[0], 100), "this call needs no additional blob"


def test_cancelled_call_is_not_sent():
    cancelled = []
    batch = CallBatch(BatchSizer(1), cancelled.append)
    first, second = add_calls(batch, 2)
    assert first.cancel()
    assert first.cancel()
    assert len(batch.close()) == 1
    batch.finish(Outcomes("", 0.1, [(pickle.dumps(7), [])]))
    assert (second.result(), cancelled) == (7, [])


def test_cancelling_sole_call_in_batch_cancels_its_task():
    cancelled = []
    batch = CallBatch(BatchSizer(1), cancelled.append)
    [future] = add_calls(batch, 1)
    batch.close()
    assert future.cancel()
    assert cancelled == [batch]


def test_batch_task_is_cancelled_only_when_all_its_calls_are_cancelled():
    cancelled = []
    batch = CallBatch(BatchSizer(1), cancelled.append)
    first, second = add_calls(batch, 2)
    batch.close()
    assert first.cancel()
    assert first.cancel()
    assert cancelled == []
    assert second.cancel()
    assert cancelled == [batch]
