"""Human-readable log output when taskd runs in a terminal."""

import logging
from typing import Any

import pytest

from taskd.daemon.console_log import ConsoleFormatter

FORMATTER = ConsoleFormatter("lab1", "default")


def formatted(level: int, event: str, **fields: Any) -> str | None:
    record = logging.makeLogRecord({"levelno": level, "levelname": logging.getLevelName(level), "msg": event})
    record.fields = fields
    return FORMATTER.format(record) if FORMATTER.filter(record) else None


@pytest.mark.parametrize(
    ("event", "fields", "words"),
    [
        ("leading", {"term": 3}, ['lab1 leads cluster "default"', "taskd run -- hostname", "taskd key import"]),
        ("joined", {"leader": "lab2"}, ["joined lab2"]),
        ("another cluster runs on this network", {"address": "10.0.0.7"}, ["10.0.0.7", "taskd key import --force"]),
        ("another cluster runs on this machine", {"address": "10.0.0.5"}, ["docs/how-to/users-and-permissions.md"]),
        ("looking for other schedulers", {"seconds": 10}, ["looking for other schedulers", "10 s"]),
        ("waiting for the cluster key", {"path": "/k"}, ["taskd key show --role worker", "taskd key import"]),
    ],
)
def test_important_events_get_friendly_messages(event: str, fields: dict[str, Any], words: list[str]) -> None:
    text = formatted(logging.INFO, event, **fields)
    assert text is not None
    assert all(word in text for word in words)
    assert all(len(line) <= 80 for line in text.splitlines())


def test_other_events_are_shown_only_at_warning_level() -> None:
    assert formatted(logging.INFO, "peer connected", node=7) is None
    assert formatted(logging.WARNING, "peer refused", reason="has another\x1b key", before=0) == (
        "warning: peer refused (reason has another\\x1b key)"
    )
