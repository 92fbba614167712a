"""Task IDs are unique, ordered and timestamped."""

import copy
from uuid import RFC_4122, UUID

from taskd.daemon.ids import NO_ID, IdSource
from taskd.protocol.messages import id_text

NOW_UTC = 1_767_225_600.123


def test_id_is_uuid7_with_millisecond_timestamp() -> None:
    task_id = UUID(bytes=IdSource().next(NOW_UTC))
    assert (task_id.version, task_id.variant) == (7, RFC_4122)
    assert task_id.int >> 80 == int(NOW_UTC * 1000)


def test_ids_increase_despite_small_backward_clock_step() -> None:
    source = IdSource()
    times_s = [NOW_UTC] * 5000 + [NOW_UTC - 3599, NOW_UTC - 1, NOW_UTC + 0.001, NOW_UTC + 1] + [NOW_UTC + 1] * 5000
    ids = [source.next(now_utc) for now_utc in times_s]
    assert ids == sorted(ids)
    assert len(set(ids)) == len(ids)
    assert all(UUID(bytes=task_id).version == 7 for task_id in ids)
    assert min(ids) > NO_ID


def test_ids_follow_clock_after_large_backward_correction() -> None:
    source = IdSource()
    source.next(NOW_UTC + 365 * 86_400)
    assert int.from_bytes(source.next(NOW_UTC)[:6]) == int(NOW_UTC * 1000)


def test_ids_from_two_generators_do_not_collide() -> None:
    one, other = IdSource(), IdSource()
    assert not {one.next(NOW_UTC) for _ in range(5000)} & {other.next(NOW_UTC) for _ in range(5000)}


def test_id_text_is_canonical_uuid_form() -> None:
    task_id = IdSource().next(NOW_UTC)
    assert id_text(task_id) == str(UUID(bytes=task_id))


def test_next_id_is_not_predictable_from_generator_state() -> None:
    """Otherwise a user who reconstructed that state could claim the ID of another user's next task."""
    source = IdSource()
    assert copy.deepcopy(source).next(NOW_UTC) != copy.deepcopy(source).next(NOW_UTC)
    assert all(isinstance(value, int | float) for value in vars(source).values())
