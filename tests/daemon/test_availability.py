"""A worker pause expires automatically, and a corrupt pause file does not prevent startup."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from taskd.daemon.worker import availability as closing_module
from taskd.daemon.worker.availability import Availability
from taskd.protocol.messages import Offer

OFFER = Offer(4, {"cpus": 4000}, {}, ("command",))


def paused(path: Path, for_s: float) -> Availability:
    path.write_text(f'{{"user": "alice", "until_s": {time.time() + for_s}}}')
    path.chmod(0o600)
    return Availability(path)


async def test_paused_worker_becomes_available_when_pause_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    availability = paused(tmp_path / "pause.json", 3600)
    first = availability.apply_to(OFFER, ())
    assert (first.slots, first.capacity) == (0, OFFER.capacity)
    assert first.unavailable_reason.startswith("paused by alice until ")
    events = []
    shell = SimpleNamespace(post_event=events.append)
    await availability.run_once(shell, lambda: availability.apply_to(OFFER, ()))
    assert events == []

    later_utc = time.time() + 3601
    monkeypatch.setattr(time, "time", lambda: later_utc)
    await availability.run_once(shell, lambda: availability.apply_to(OFFER, ()))
    assert [event.offer for event in events] == [OFFER]


async def test_corrupt_pause_file_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "pause.json").write_text("{")
    (tmp_path / "pause.json").chmod(0o600)
    assert Availability(tmp_path / "pause.json").apply_to(OFFER, ()) == OFFER


async def test_worker_stays_unavailable_outside_configured_hours_after_pause_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(closing_module, "minutes_until_available", lambda hours, local: 3 * 24 * 60)
    assert (
        "paused by alice until " in paused(tmp_path / "pause.json", 3600).apply_to(OFFER, ("Sat",)).unavailable_reason
    )
    assert (
        paused(tmp_path / "pause.json", -1)
        .apply_to(OFFER, ("Sat",))
        .unavailable_reason.startswith("outside its hours until")
    )
