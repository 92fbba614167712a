"""The guarantees that the outbox schema gives an application, without a forwarder."""

import json
import time

import asyncpg
import pytest

from taskd.api.ids import parse_client_id
from taskd.integrations.forwarder.schema import outbox_sql
from tests.support.postgres_server import APPLICATION, FORWARDER, OUTSIDER, Server

ADD = '{"type": "add", "params": {"left": 1}}'
SUBMIT = f"SELECT taskd_outbox.submit('{ADD}')"


async def test_generated_ids_are_valid_and_ordered(database: Server) -> None:
    application = await database.connect(APPLICATION)
    async with application.transaction():
        ids = [str(await application.fetchval(SUBMIT)) for _ in range(200)]
    for task_id in ids:
        assert abs(int.from_bytes(parse_client_id(task_id, time.time(), "id")[:6]) / 1000 - time.time()) < 60
    assert ids == sorted(set(ids))
    await application.close()


def test_rollback_discards_submitted_task(database: Server) -> None:
    database.psql(f"BEGIN; {SUBMIT}; ROLLBACK;", APPLICATION)
    assert database.psql("SELECT count(*) FROM taskd_outbox.tasks") == "0"
    kept = database.psql(f"BEGIN; {SUBMIT}; SAVEPOINT a; {SUBMIT}; ROLLBACK TO a; COMMIT;", APPLICATION).split()[0]
    assert database.psql("SELECT id, made_by FROM taskd_outbox.tasks") == f"{kept}|{APPLICATION}"


@pytest.mark.parametrize(
    ("role", "sql"),
    [
        (APPLICATION, "SELECT * FROM taskd_outbox.tasks"),
        (APPLICATION, "DELETE FROM taskd_outbox.tasks"),
        (APPLICATION, "UPDATE taskd_outbox.tasks SET refused = NULL"),
        (APPLICATION, f"INSERT INTO taskd_outbox.tasks (id, task) VALUES (gen_random_uuid(), '{ADD}')"),
        (OUTSIDER, SUBMIT),
        (OUTSIDER, "SELECT * FROM taskd_outbox.tasks"),
        (FORWARDER, SUBMIT),
        (FORWARDER, f"INSERT INTO taskd_outbox.tasks (id, task) VALUES (gen_random_uuid(), '{ADD}')"),
        (FORWARDER, "UPDATE taskd_outbox.tasks SET task = '{}'"),
        (FORWARDER, "SELECT * FROM orders"),
    ],
)
async def test_roles_have_no_extra_privileges(database: Server, role: str, sql: str) -> None:
    connection = await database.connect(role)
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        await connection.execute(sql)
    await connection.close()


@pytest.mark.parametrize(
    "task",
    ["[]", "null", "{}", '{"type": "add", "id": "x"}', '{"type": "add", "array": {"numbers": "1-9"}}', None],
)
async def test_submitting_invalid_task_to_outbox_raises_sql_error(database: Server, task: str | None) -> None:
    application = await database.connect(APPLICATION)
    with pytest.raises(asyncpg.RaiseError, match='a task is an object with a "type"'):
        await application.execute("SELECT taskd_outbox.submit($1)", task)
    with pytest.raises(asyncpg.CheckViolationError, match="task_has_at_most_1_mib"):
        await application.execute("SELECT taskd_outbox.submit($1)", json.dumps({"type": "x" * (1 << 20)}))
    await application.close()


def test_schema_can_be_reinstalled_for_another_application(database: Server) -> None:
    database.psql(SUBMIT, APPLICATION)
    database.psql('CREATE ROLE "the ""web"" shop" LOGIN')
    database.psql(outbox_sql('the "web" shop', FORWARDER))
    database.psql(SUBMIT, 'the "web" shop')
    assert database.psql("SELECT count(*) FROM taskd_outbox.tasks") == "2"
