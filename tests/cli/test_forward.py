"""Tests of `taskd forward` that need no database. The rest are in tests/postgres."""

import sys

import pytest

from tests.cli.conftest import Taskd


def test_sql_option_prints_outbox_grants_with_quoted_role_names(taskd: Taskd) -> None:
    out = taskd("forward", "--sql", 'my"shop').out
    assert 'GRANT EXECUTE ON FUNCTION taskd_outbox.submit TO "my""shop";' in out
    assert 'ON taskd_outbox.tasks TO "taskd-forward";' in out
    assert 'ON taskd_outbox.tasks TO "anna";' in taskd("forward", "--sql", "shop", "postgresql://anna@/shop").out


def test_missing_database_url_task_type_or_asyncpg_is_reported(taskd: Taskd, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "taskd forward postgresql:///shop" in taskd("forward", "--type", "confirm").err
    assert "--type is missing" in taskd("forward", "postgresql:///shop").err
    for name in [name for name in sys.modules if name.startswith("taskd.integrations.forwarder")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    assert "-m pip install asyncpg" in taskd("forward", "postgresql:///shop", "--status").err
