"""Task ids: unique, in order, and carrying their time."""

from __future__ import annotations

import copy
from uuid import RFC_4122, UUID

from taskd.daemon.ids import NO_ID, IdSource
from taskd.protocol.messages import id_text

NOW_S = 1_767_225_600.123


def test_an_id_is_a_uuid_of_version_7_with_its_millisecond() -> None:
    made = UUID(bytes=IdSource().next(NOW_S))
    assert (made.version, made.variant) == (7, RFC_4122)
    assert made.int >> 80 == int(NOW_S * 1000)


def test_ids_of_one_source_rise_even_if_the_clock_is_set_back_a_little() -> None:
    source = IdSource()
    times_s = [NOW_S] * 5000 + [NOW_S - 3599, NOW_S - 1, NOW_S + 0.001, NOW_S + 1] + [NOW_S + 1] * 5000
    ids = [source.next(now_s) for now_s in times_s]
    assert ids == sorted(ids)
    assert len(set(ids)) == len(ids)
    assert all(UUID(bytes=made).version == 7 for made in ids)
    assert min(ids) > NO_ID


def test_ids_return_to_the_present_with_the_clock() -> None:
    source = IdSource()
    source.next(NOW_S + 365 * 86_400)
    assert int.from_bytes(source.next(NOW_S)[:6]) == int(NOW_S * 1000)


def test_ids_of_two_sources_do_not_collide() -> None:
    one, other = IdSource(), IdSource()
    assert not {one.next(NOW_S) for _ in range(5000)} & {other.next(NOW_S) for _ in range(5000)}


def test_users_see_the_usual_form() -> None:
    made = IdSource().next(NOW_S)
    assert id_text(made) == str(UUID(bytes=made))


def test_the_next_id_does_not_follow_from_the_state_of_its_source() -> None:
    """A user who had computed that state could submit a task with the id that the next user's task will get."""
    source = IdSource()
    assert copy.deepcopy(source).next(NOW_S) != copy.deepcopy(source).next(NOW_S)
    assert all(isinstance(value, int | float) for value in vars(source).values())
