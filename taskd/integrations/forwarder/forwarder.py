"""Reads tasks from the outbox table, submits them, and deletes their rows.

A row's ID is also its task ID, so submission is idempotent: resending a row after a crash creates no duplicate, and
several forwarders can run concurrently.
"""

import asyncio
import json
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from uuid import UUID

import msgspec
from asyncpg import Connection, Record

from taskd.client import endpoints
from taskd.client.async_transport import AsyncTransport
from taskd.client.errors import ApiError
from taskd.errors import ConfigError, TaskdError
from taskd.integrations.forwarder.database import connect_database
from taskd.schema.tasks import Submission

POLL_S = 0.5
RETRY_S = 2.0  # Delay after an error, and before resending rows whose tasks are not replicated yet.
REPORT_INTERVAL_S = 10.0  # How often to log the number of submitted tasks.
BUILT_IN_TYPES = ("command", "http", "python")
REASONS_MAX = 20

# taskd accepts a batch within these limits atomically.
BATCH_ROWS_MAX = 500
BATCH_BYTES_MAX = 5_000_000

_READ = f"""
SELECT id, task FROM (
    SELECT id, (task || jsonb_build_object('id', id))::text AS task,
        sum(octet_length(task::text)) OVER (ORDER BY id) AS bytes
    FROM (
        SELECT * FROM taskd_outbox.tasks WHERE refused IS NULL AND id > $1 ORDER BY id LIMIT {BATCH_ROWS_MAX}
    ) AS oldest
) AS batch WHERE bytes <= {BATCH_BYTES_MAX} ORDER BY id"""  # noqa: S608 - constants
_DELETE = "DELETE FROM taskd_outbox.tasks WHERE id = ANY($1::uuid[])"
_REJECT = "UPDATE taskd_outbox.tasks SET refused = $2 WHERE id = ANY($1::uuid[])"
_STATUS = """
SELECT refused, count(*) AS count, min(id::text) AS oldest FROM taskd_outbox.tasks
GROUP BY refused ORDER BY refused IS NOT NULL, count(*) DESC LIMIT $1"""

_decode_task = msgspec.json.Decoder(Submission).decode


class Forwarder:
    """Forwards tasks from one database.

    `types` lists the names and patterns of the task types to forward. With `is_replicated`, rows are kept until their
    tasks are on two disks. `log` is called with each log line.
    """

    def __init__(
        self,
        url: str,
        taskd: AsyncTransport,
        types: Sequence[str],
        max_age_s: float,
        is_replicated: bool,
        log: Callable[[str], None],
    ) -> None:
        self._url = url
        self._transport = taskd
        self._types = types
        self._max_age_s = max_age_s
        self._is_replicated = is_replicated
        self._log = log
        self._submitted_count = 0
        self._next_report_at = 0.0

    async def run(self) -> None:
        """Forward tasks until SIGTERM or Ctrl-C. Raises ConfigError for a problem that needs an administrator."""
        running = asyncio.ensure_future(self._run())
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signal_number, running.cancel)
        try:
            await running
        except asyncio.CancelledError:
            self._log("stopped; new tasks wait in the database")
        finally:
            await self._transport.close()

    async def _run(self) -> None:
        """Poll the application's outbox table forever, and submit its rows as tasks.

        Reconnects after any error but ConfigError, and logs each state change once.
        """
        is_healthy = False  # The last poll succeeded.
        last_error = ""
        is_awaiting_replication = False  # Some rows are being kept until their tasks are on a second disk.
        while True:
            try:
                async with connect_database(self._url) as database:
                    while True:
                        was_awaiting_replication = is_awaiting_replication
                        is_awaiting_replication = not await self._forward(database)
                        if is_awaiting_replication and not was_awaiting_replication:
                            self._log("tasks are on one disk only, so their rows are kept: see `taskd cluster status`")
                        if not is_healthy:
                            self._log(f"forwarding tasks of these types: {', '.join(self._types)}")
                            is_healthy = True
                        self._log_count_if_due()
                        await asyncio.sleep(RETRY_S if is_awaiting_replication else POLL_S)
            except ConfigError:
                raise
            except TaskdError as error:
                if is_healthy or error.message != last_error:
                    self._log(f"{error.message.rstrip('.')}; retrying")
                is_healthy = False
                last_error = error.message
            await asyncio.sleep(RETRY_S)

    def _log_count_if_due(self) -> None:
        if self._submitted_count and time.monotonic() >= self._next_report_at:
            self._log(f"submitted tasks: {self._submitted_count}")
            self._submitted_count = 0
            self._next_report_at = time.monotonic() + REPORT_INTERVAL_S

    async def _forward(self, database: Connection) -> bool:
        """Submit all tasks in the table. Return False if some rows are kept until their tasks are replicated."""
        last_kept_id = UUID(int=0)
        while rows := await database.fetch(_READ, last_kept_id):
            accepted: list[Record] = []
            rejected_by_reason: dict[str, list[Record]] = defaultdict(list)
            for row in rows:
                reason = await self._rejection_reason(row)
                (rejected_by_reason[reason] if reason else accepted).append(row)
            for reason, rejected in rejected_by_reason.items():
                await self._reject(database, rejected, reason)
            if accepted and not await self._submit(database, accepted):
                last_kept_id = rows[-1]["id"]
        return last_kept_id.int == 0

    async def _rejection_reason(self, row: Record) -> str:
        """Return the reason to reject this row's task, or "" if it may be submitted."""
        try:
            task = _decode_task(row["task"])  # Decode it like the API, which infers a missing type from other fields.
        except msgspec.DecodeError, RecursionError:
            return await self._validation_error(row)
        name = task.type
        if not self._is_allowed_type(name):
            return f"tasks of type {name} are not forwarded: start `taskd forward` with --type {name}"
        # A task that sets PATH could make a handler run other programs.
        sets_environment = task.env or task.cwd or task.secrets
        if sets_environment and name not in BUILT_IN_TYPES:
            return "env, cwd and secrets are only for commands: use params"
        if task.notify:  # A notification address would let the sender reach any server.
            return "notify is not forwarded: submit a task that sends the message, with `after`"
        created_ms = row["id"].int >> 80  # The first 48 bits of a UUIDv7 are its timestamp.
        if created_ms / 1000 < time.time() - self._max_age_s:
            return "the task is older than --max-age, so taskd may already have run and purged it"
        return ""

    def _is_allowed_type(self, task_type: str) -> bool:
        """Whether `--type` allows this type, by name or by pattern."""
        if task_type in self._types:
            return True
        # A pattern such as * never matches the built-in types, because they let the sender run any program or reach any
        # server.
        if task_type in BUILT_IN_TYPES:
            return False
        return any(fnmatchcase(task_type, pattern) for pattern in self._types)

    async def _validation_error(self, row: Record) -> str:
        """Return why a row that cannot be decoded here is invalid, according to a dry run in the API."""
        try:
            await self._transport.request(endpoints.plan(f"[{row['task']}]".encode()))
        except ApiError as error:
            if not _is_task_error(error):
                raise
            return _reason_from_error(error)
        return "the task requires a newer version of `taskd forward`"

    async def _reject(self, database: Connection, rows: Sequence[Record], reason: str) -> None:
        await database.execute(_REJECT, [row["id"] for row in rows], reason)
        self._log(f"rejected tasks: {len(rows)}, starting at {rows[0]['id']}: {reason}")

    async def _submit(self, database: Connection, rows: Sequence[Record]) -> bool:
        """Submit the tasks in these rows and delete the rows. Return False if some are kept until replicated.

        taskd accepts or rejects a request as a whole, so a rejected batch is bisected to find the invalid task.
        """
        body = f"[{','.join(row['task'] for row in rows)}]"
        try:
            response = json.loads(await self._transport.request(endpoints.submit(body.encode())))
        except ApiError as error:
            if not _is_task_error(error):
                raise
            if len(rows) == 1:
                await self._reject(database, rows, _reason_from_error(error))
                return True
            half = len(rows) // 2
            halves = [await self._submit(database, part) for part in (rows[:half], rows[half:])]
            return all(halves)
        for warning in response.get("warnings", ()):
            self._log(warning)
        if self._is_replicated and response["durability"] != "replicated":
            return False
        await database.execute(_DELETE, [row["id"] for row in rows])
        self._submitted_count += len(rows)
        return True


def _is_task_error(error: ApiError) -> bool:
    """Whether the error is caused by an invalid task. Others, such as a full disk, are transient or affect all tasks.

    A field such as `[3].params` points to one task of the submitted batch.
    """
    return error.status in (400, 404, 409, 413) or (error.field or "").startswith("[")


def _reason_from_error(error: ApiError) -> str:
    """Format the API error for a single-task batch as a rejection reason."""
    field = (error.field or "").removeprefix("[0]").lstrip(".")
    return f"{field}: {error.message}" if field else error.message


async def status(url: str) -> list[Record]:
    """Count pending (`refused` is None) and rejected tasks, by reason. Raises Unavailable, ConfigError."""
    async with connect_database(url) as database:
        rows: list[Record] = await database.fetch(_STATUS, REASONS_MAX)
    return rows
