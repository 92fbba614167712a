"""Task IDs derived from a request are stable across resends and never overlap with another request's."""

from uuid import RFC_4122, UUID

import pytest

from taskd.api.ids import RequestIds
from taskd.daemon.ids import IdSource
from taskd.errors import InvalidRequest

NOW_UTC = 1_800_000_000.0


def test_task_ids_of_request_are_ordered_and_derived_only_from_its_first_id() -> None:
    first = IdSource().next(NOW_UTC)
    ids = [RequestIds(first, NOW_UTC).id(position) for position in range(1000)]
    assert ids[0] == first
    assert ids == [RequestIds(first, NOW_UTC + 60).id(position) for position in range(1000)]
    assert ids == sorted(set(ids))
    assert all((UUID(bytes=task_id).version, UUID(bytes=task_id).variant) == (7, RFC_4122) for task_id in ids)


def test_ids_of_two_requests_do_not_overlap() -> None:
    source = IdSource()
    for _ in range(1000):
        one, other = source.next(NOW_UTC), source.next(NOW_UTC)
        assert RequestIds(one, NOW_UTC).id(100_000) < other


def test_id_with_maximum_random_bits_has_valid_successor() -> None:
    first = bytes.fromhex("01a31812c0007fffbfffffffffffffff")
    request_ids = RequestIds(first, NOW_UTC)
    assert UUID(bytes=request_ids.id(1)).variant == RFC_4122


@pytest.mark.parametrize(
    "first",
    [b"", b"x", bytes(16), IdSource().next(NOW_UTC)[:15], IdSource().next(NOW_UTC + 7200)],
    ids=["none", "short", "no version", "cut", "future timestamp"],
)
def test_malformed_or_future_first_task_id_of_request_is_rejected(first: bytes) -> None:
    with pytest.raises(InvalidRequest):
        RequestIds(first, NOW_UTC)
