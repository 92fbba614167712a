"""Migrations interpolate constants from the code, but existing databases have already run them."""

import hashlib
import re

import pytest

from taskd.store.migrations import Migrations
from taskd.store.postgres.schema import MIGRATIONS as POSTGRES
from taskd.store.sqlite.schema import MIGRATIONS as SQLITE


def checksum(sql: str) -> str:
    without_comments_and_whitespace = re.sub(r"--.*|\s", "", sql)
    return hashlib.sha256(without_comments_and_whitespace.encode()).hexdigest()[:12]


@pytest.mark.parametrize(
    ("migrations", "expected"),
    [
        pytest.param(SQLITE, {13: "ca95d5233e8c", 14: "624102d71c64", 15: "8b76e83a30bb"}, id="sqlite"),
        pytest.param(POSTGRES, {9: "b018a4e28bfc", 10: "ebfa02622a3f", 11: "3bfcaf985d21"}, id="postgres"),
    ],
)
def test_existing_migrations_never_change(migrations: Migrations, expected: dict[int, str]) -> None:
    assert {version: checksum(sql) for version, sql in migrations.steps.items()} == expected
