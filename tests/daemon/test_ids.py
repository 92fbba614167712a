"""Task IDs are unique, ordered and timestamped."""

from __future__ import annotations

import copy
from uuid import RFC_4122, UUID

from taskd.daemon.ids import NO_ID, IdSource
from taskd.protocol.messages import id_text

NOW_UTC = 1_767_225_600.123


def test_an_id_is_a_uuid_of_version_7_with_its_millisecond() -> None:
    made = UUID(bytes=IdSource().next(NOW_UTC))
    assert (made.version, made.variant) == (7, RFC_4122)
    assert made.int >> 80 == int(NOW_UTC * 1000)


def test_ids_of_one_source_rise_even_if_the_clock_is_set_back_a_little() -> None:
    source = IdSource()
    times_s = [NOW_UTC] * 5000 + [NOW_UTC - 3599, NOW_UTC - 1, NOW_UTC + 0.001, NOW_UTC + 1] + [NOW_UTC + 1] * 5000
    ids = [source.next(now_utc) for now_utc in times_s]
    assert ids == sorted(ids)
    assert len(set(ids)) == len(ids)
    assert all(UUID(bytes=made).version == 7 for made in ids)
    assert min(ids) > NO_ID


def test_ids_return_to_the_present_with_the_clock() -> None:
    source = IdSource()
    source.next(NOW_UTC + 365 * 86_400)
    assert int.from_bytes(source.next(NOW_UTC)[:6]) == int(NOW_UTC * 1000)


def test_ids_of_two_sources_do_not_collide() -> None:
    one, other = IdSource(), IdSource()
    assert not {one.next(NOW_UTC) for _ in range(5000)} & {other.next(NOW_UTC) for _ in range(5000)}


def test_users_see_the_usual_form() -> None:
    made = IdSource().next(NOW_UTC)
    assert id_text(made) == str(UUID(bytes=made))


def test_the_next_id_does_not_follow_from_the_state_of_its_source() -> None:
    """Otherwise a user who reconstructed that state could claim the ID of another user's next task."""
    source = IdSource()
    assert copy.deepcopy(source).next(NOW_UTC) != copy.deepcopy(source).next(NOW_UTC)
    assert all(isinstance(value, int | float) for value in vars(source).values())
