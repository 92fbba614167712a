"""The SQL that a database administrator runs once per application to set up the outbox."""

TASK_BYTES_MAX = 1 << 20

# An ID consists of milliseconds, the version (7), microseconds and 62 random bits. Tasks of one transaction therefore
# keep their order, and each can depend on earlier ones.
_SQL = """\
-- Lets an application submit tasks to taskd in its own transactions. For PostgreSQL 13 or newer.
BEGIN;
DO $$ BEGIN
    CREATE ROLE {forwarder} LOGIN;
EXCEPTION WHEN duplicate_object THEN NULL;
END $$;
CREATE SCHEMA IF NOT EXISTS taskd_outbox;
CREATE TABLE IF NOT EXISTS taskd_outbox.tasks (
    id      uuid PRIMARY KEY,                        -- also the id of the task
    task    jsonb NOT NULL CONSTRAINT task_has_at_most_1_mib CHECK (octet_length(task::text) <= {task_bytes_max}),
    made_by name NOT NULL DEFAULT session_user,
    refused text                                     -- why it was not submitted; NULL: it will be
);
CREATE INDEX IF NOT EXISTS waiting ON taskd_outbox.tasks (id) WHERE refused IS NULL;
CREATE OR REPLACE FUNCTION taskd_outbox.submit(task jsonb) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    now_us bigint := extract(epoch FROM clock_timestamp()) * 1000000;
    version_7 CONSTANT bigint := 7 << 12;
    made uuid := encode(int8send((now_us / 1000 << 16) | version_7 | now_us % 1000)
        || substring(uuid_send(gen_random_uuid()) FROM 9), 'hex')::uuid;
BEGIN
    IF jsonb_typeof(task) IS DISTINCT FROM 'object' OR NOT task ? 'type' OR task ?| '{{id,array}}' THEN
        RAISE EXCEPTION 'taskd: a task is an object with a "type", and without an "id" or an "array"';
    END IF;
    -- Otherwise a crash could lose the task, or lose the rest of the transaction after the task has run.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'local', true);
    END IF;
    INSERT INTO taskd_outbox.tasks (id, task) VALUES (made, task);
    RETURN made;
END $$;
REVOKE ALL ON FUNCTION taskd_outbox.submit FROM PUBLIC;
GRANT USAGE ON SCHEMA taskd_outbox TO {application}, {forwarder};
GRANT EXECUTE ON FUNCTION taskd_outbox.submit TO {application};
GRANT SELECT, DELETE, UPDATE (refused) ON taskd_outbox.tasks TO {forwarder};
COMMIT;
"""


def outbox_sql(application: str, forwarder: str) -> str:
    """Return the setup SQL for these two roles. It is safe to rerun, for another application or after an upgrade."""
    return _SQL.format(
        task_bytes_max=TASK_BYTES_MAX,
        application=_quote_identifier(application),
        forwarder=_quote_identifier(forwarder),
    )


def _quote_identifier(role: str) -> str:
    return '"' + role.replace('"', '""') + '"'
