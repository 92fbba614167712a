"""Enforces `[api.restricted_users]`: users who may use only the task types that match their patterns.

Everything is denied by default. There are four allowlists: routes (`Route.allows_restricted`), submission fields, task
spec fields, and task service methods. The receiving node relays its patterns with each request, so the leader enforces
both its own table and that node's.
"""

import os
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from fnmatch import fnmatchcase
from typing import Any, NoReturn, cast

from msgspec import Struct
from msgspec.structs import astuple, replace

from taskd.api.service import Caller, Receipt, Service, TaskService, Watch
from taskd.config.services import ServiceDeclaration
from taskd.core.events import NewTask
from taskd.core.tasks.id_times import list_position
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import TaskSpec
from taskd.errors import Forbidden
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import RetryRequest, Submission
from taskd.store.base import Query
from taskd.util.formats.limits import BUILT_IN_TYPES

RestrictedUsers = Mapping[str, tuple[str, ...]]  # type patterns by user

ROW_BATCH_SIZE = 200

SUBMISSION_FIELDS = frozenset(
    {
        "type",
        "params",
        "many",
        "array",
        "id",
        "name",
        "labels",
        "after",
        "queue",
        "priority",
        "limits",
        "constraints",
        "delay",
        "at",
        "deadline",
        "timeout",
        "grace",
        "retries",
        "backoff",
        "on_lost",
        # The CLI sends these with every task. They apply only to built-in types.
        "submit_dir",
        "umask",
    }
)
_RETRY_FIELDS = frozenset(
    {
        "ids",
        "states",
        "queues",
        "types",
        "owners",
        "names",
        "labels",
        "within",
        "ended_within",
        "cursor",
        "timeout",
        "constraints",
    }
)
_SPEC_FIELDS = frozenset(
    {
        "type",
        "params",
        "many",
        "array",
        "name",
        "labels",
        "after",
        "queue",
        "priority",
        "limits",
        "constraints",
        "not_before_utc",
        "delay_s",
        "deadline_utc",
        "timeout_s",
        "disables_timeout",
        "grace_s",
        "retries",
        "inherits_retries",
        "backoff",
        "on_lost",
        "owner",
        "origin",
        "submitted_s",
        "retry_of",
        "key_source",
        "is_from_schedule",
    }
)

# Stricter than any URL parser, so that no parser can find another host in a URL that matches. A resolver would look up
# an invalid address such as 127.0.0.999 as a name.
_OCTET = r"(?:25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_LOOPBACK_URL = re.compile(
    rf"https?://(?:[\w.~%!$&'()*+,;=:-]*@)?(?:127(?:\.{_OCTET}){{3}}|\[::1\]|localhost)(?::[0-9]+)?(?:[/?].*)?",
    re.ASCII,
)

_DEFAULT_SUBMISSION = Submission()
_DEFAULT_RETRY = RetryRequest()
_DEFAULT_SPEC = TaskSpec(type="")


def allowed_type_patterns(caller: Caller, restricted_users: RestrictedUsers) -> tuple[str, ...] | None:
    """Return the type patterns that this table restricts a caller to, or None if the caller is unrestricted.

    While any user is restricted, an unlisted UID without a name gets no types, unless it is the daemon's own. A
    restricted user can switch to such a UID in a user namespace (subuid) and keep all groups, including taskd-admin. A
    failed name lookup also yields such a UID.
    """
    if caller.user in restricted_users:
        return restricted_users[caller.user]
    is_daemon_user = caller.is_admin and caller.user == str(os.geteuid())
    return () if restricted_users and caller.user.isdecimal() and not is_daemon_user else None


def with_restrictions(caller: Caller, service: Service) -> Caller:
    """Apply this node's `[api.restricted_users]` to a caller.

    A listed user is never an administrator, whatever their groups or token.
    """
    patterns = allowed_type_patterns(caller, service.restricted_users)
    if patterns is None:
        return caller
    allowlists = caller.allowlists if patterns in caller.allowlists else (*caller.allowlists, patterns)
    return replace(caller, is_admin=False, may_pause=False, allowlists=allowlists)


def may_use_type(caller: Caller, type: str) -> bool:
    """Whether all of the caller's allowlists permit this type. True for a caller without restrictions."""
    return all(_matches(type, patterns) for patterns in caller.allowlists)


def _matches(type: str, patterns: tuple[str, ...]) -> bool:
    # Built-in types can run any program or reach any server. A hidden task's type is empty (visibility.py).
    return bool(type) and type not in BUILT_IN_TYPES and any(fnmatchcase(type, pattern) for pattern in patterns)


def restriction_error(caller: Caller, action: str, field: str | None = None) -> Forbidden:
    """Build the error for a restricted user. `action` follows the words "may not"."""
    patterns = " and to ".join(", ".join(patterns) or "none" for patterns in caller.allowlists)
    problem = f"{caller.user} may not {action}: [api.restricted_users] restricts this user to the types {patterns}"
    is_unnamed = caller.user.isdecimal() and () in caller.allowlists
    return Forbidden(problem, field=field, advice="give this uid a name, or list it there" if is_unnamed else "")


def check_submission(caller: Caller, submission: Submission) -> None:
    """Raise Forbidden unless this restricted caller may submit this task."""
    if not may_use_type(caller, submission.type):
        raise restriction_error(caller, f"submit a task of type {submission.type!r}", "type")
    if field := _first_disallowed_field(SUBMISSION_FIELDS, submission, _DEFAULT_SUBMISSION):
        raise restriction_error(caller, "set this field", field)


def check_retry(caller: Caller, retry: RetryRequest) -> None:
    """Raise Forbidden unless this restricted caller may use the options of this retry."""
    if field := _first_disallowed_field(_RETRY_FIELDS, retry, _DEFAULT_RETRY):
        raise restriction_error(caller, "set this field", field)


def _first_disallowed_field[Fields: Struct](allowed: frozenset[str], value: Fields, default: Fields) -> str:
    """Return the first field of `value` that is set (differs from `default`) but is not in `allowed`, or ""."""
    for field, actual, unset in zip(value.__struct_fields__, astuple(value), astuple(default), strict=True):
        if field not in allowed and actual != unset:
            return field
    return ""


def check_registration(user: str, declaration: ServiceDeclaration, restricted_users: RestrictedUsers) -> None:
    """Raise Forbidden unless this non-administrator may register this service.

    A service receives the params of all tasks of its types, and controls their results.
    """
    if user not in restricted_users:
        raise registration_forbidden_error(user)
    caller = Caller(user, is_admin=False, allowlists=(restricted_users[user],))
    for type in declaration.types:
        if not may_use_type(caller, type):
            raise restriction_error(caller, f"register the type {type!r}", "types")
    if _LOOPBACK_URL.fullmatch(declaration.url) is None:
        problem = f"{user} may register only a loopback address: 127.0.0.1, [::1] or localhost"
        raise Forbidden(problem, field="url", advice="publish a container's port there, or ask an administrator")


def registration_forbidden_error(user: str) -> Forbidden:
    """Build the error for a user who is neither an administrator nor a restricted user."""
    return Forbidden(f"only administrators and the users in [api.restricted_users] may register services, not {user}")


def restricted_tasks(caller: Caller, tasks: TaskService) -> TaskService:
    """Wrap the task service for one request from a restricted caller."""
    return cast(TaskService, _RestrictedTasks(caller, tasks))


class _RestrictedTasks:
    """A task service proxy that enforces a caller's type restrictions.

    Searches omit tasks of other types. Accessing such a task raises Forbidden, as does any unlisted method.
    """

    def __init__(self, caller: Caller, tasks: TaskService) -> None:
        self._caller = caller
        self._tasks = tasks
        self._checked_ids: set[bytes] = set()
        # These are called only for tasks that `rows`, `scan`, `list` or `watch` has permitted.
        self.cancel = tasks.cancel
        self.progress = tasks.progress
        self.count = tasks.count
        self.reported_progress = tasks.reported_progress
        self.uploading_archive = tasks.uploading_archive
        self.delayed_tasks = tasks.delayed_tasks
        self.is_provisional = tasks.is_provisional
        # These resolve a reference, whose row is read next.
        self.ids_with_suffix = tasks.ids_with_suffix
        self.jobs = tasks.jobs
        self.newest = tasks.newest
        self.states = tasks.states
        self.stored_ids = tasks.stored_ids

    def __getattr__(self, name: str) -> NoReturn:
        raise restriction_error(self._caller, "do this")

    async def submit(
        self, tasks: list[NewTask], run: ScheduledRun | None = None, *, may_use_reserve: bool = False
    ) -> Receipt:
        """Submit tasks for a restricted user. Raises Forbidden for a type or field that the user may not use.

        The specs are checked here because a retry may repeat a task that was submitted before its owner was restricted.
        """
        for task in tasks:
            if not may_use_type(self._caller, task.spec.type):
                raise restriction_error(self._caller, f"submit a task of type {task.spec.type!r}")
            if field := _first_disallowed_field(_SPEC_FIELDS, task.spec, _DEFAULT_SPEC):
                raise restriction_error(self._caller, f"submit a task with `{field}`")
        receipt = await self._tasks.submit(tasks, run, may_use_reserve=may_use_reserve)
        self._checked_ids.update(task.id for task in tasks if task.id not in receipt.known)
        return receipt

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        """Return these tasks' rows. Raises Forbidden if one has a type that the caller may not use."""
        rows = await self._tasks.rows(ids)
        for row in rows:
            if not row.type:
                raise Forbidden(f"the task {id_text(row.id)} belongs to another user, so this token may not read it")
            if not may_use_type(self._caller, row.type):
                raise restriction_error(self._caller, f"read the task {id_text(row.id)}")
        return rows

    async def watch(self, ids: list[bytes]) -> Watch:
        """Subscribe to these tasks' completion. Raises Forbidden if one has a type that the caller may not use."""
        # Subscribe first, so that a task that is created in between cannot escape the check.
        watch = await self._tasks.watch(ids)
        try:
            unchecked = [task_id for task_id in ids if task_id not in self._checked_ids]
            for start in range(0, len(unchecked), ROW_BATCH_SIZE):
                await self.rows(unchecked[start : start + ROW_BATCH_SIZE])
        except BaseException:
            watch.close()
            raise
        return watch

    async def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        """Stream a task's output. Raises Forbidden if the caller may not use its type."""
        await self.rows([id])
        async with aclosing(cast(Any, self._tasks.output(id, attempt, worker, stream, offset, follow))) as chunks:
            async for chunk in chunks:
                yield chunk

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Return the next page of rows whose type the caller may use, and its cursor.

        A cursor is the position of the page's last row, so a page never ends on a hidden row: that would leak its ID.
        """
        while True:
            rows, before = await self._tasks.scan(query)
            visible = [row for row in rows if may_use_type(self._caller, row.type)]
            if before is None or not rows or before != _position(rows[-1], query):
                return visible, before
            if visible:
                return visible, _position(visible[-1], query)
            query = replace(query, before=before)

    # `list` must be the last method, because it shadows the built-in type.

    async def list(self, query: Query) -> list[TaskRow]:
        return [row for row in await self._tasks.list(query) if may_use_type(self._caller, row.type)]


def _position(row: TaskRow, query: Query) -> bytes:
    return list_position(row) if query.by_position else row.id
