"""A command's connection to a daemon, and the --socket and --access options."""

import functools
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import TYPE_CHECKING, Any

import click

from taskd.cli.output import warn
from taskd.client import endpoints
from taskd.client.arrays import is_array, may_select_several
from taskd.client.errors import ApiError
from taskd.client.request import NO_DEADLINE, Deadline, HttpRequest
from taskd.client.transport import Transport
from taskd.errors import ProtocolError, TaskdError
from taskd.util.formats.limits import PAGE_TASKS_MAX
from taskd.util.system.paths import ROLE_SOCKET_NAMES

if TYPE_CHECKING:
    from taskd.client.async_transport import AsyncTransport
    from taskd.schema.base import ResponseBody
    from taskd.schema.tasks import TaskView


# How long waiting commands retry a request, because a scheduler may restart in the meantime. Other commands fail
# immediately.
RETRY_TIMEOUT_S = 30.0
_FULL_ID = re.compile(r"[0-9a-fA-F-]{36}")


class Session:
    """One command's connection to one daemon."""

    def __init__(self, socket: str | None, access: str | None = None) -> None:
        """Prepare a CLI command's connection to a local daemon (`socket`) or a remote one (`access`)."""
        if socket and access:
            raise click.UsageError("--socket specifies a local daemon and --access a remote one: pass only one")
        self._access = access
        self.transport = Transport(socket, access=access, on_retry=self._on_retry)
        self._has_warned = False
        self.before_warning: Callable[[], None] = lambda: None

    def for_asyncio(self) -> AsyncTransport:
        """Return an asyncio transport to the same daemon. Raises NoDaemon, ConfigError."""
        from taskd.client.async_transport import AsyncTransport

        is_remote = self.transport.is_remote
        return AsyncTransport(None if is_remote else self.transport.path, access=self._access)

    def retry_for(self, retry_timeout_s: float = RETRY_TIMEOUT_S) -> None:
        """Retry requests for this many seconds while the daemon restarts or the leader changes.

        `math.inf` retries forever. The next failure prints a warning again.
        """
        self.transport.retry_timeout_s = retry_timeout_s
        self._has_warned = False

    def call(self, request: HttpRequest, deadline: Deadline = NO_DEADLINE) -> Any:
        """Send a request and return the parsed JSON response. Raises ApiError, NoDaemon, TimeoutError."""
        return json.loads(self.transport.request(request, deadline))

    def read[ResponseT: ResponseBody](
        self, request: HttpRequest, response_type: type[ResponseT], deadline: Deadline = NO_DEADLINE
    ) -> ResponseT:
        """Like `call`, but parse the response into a `taskd.schema` instance.

        `submit` and `run` use `call`, because they start faster without importing the schema classes.
        """
        return parse_response(self.call(request, deadline), response_type)

    def find[ResponseT: ResponseBody](self, request: HttpRequest, response_type: type[ResponseT]) -> ResponseT | None:
        """Like `read`, but return None if the object does not exist."""
        try:
            return self.read(request, response_type)
        except ApiError as error:
            if error.status != 404:
                raise
            return None

    def resolve_ids(self, references: Iterable[str], deadline: Deadline = NO_DEADLINE) -> list[str]:
        """Resolve names, ID suffixes, `last` and selectors such as `last.1-20` to full IDs, without duplicates."""
        return list(
            dict.fromkeys(
                task_id for reference in references for task_id in self._resolve_reference(reference, deadline)
            )
        )

    def _resolve_reference(self, reference: str, deadline: Deadline) -> list[str]:
        """Resolve one reference to full IDs. Any array of a sweep, such as a retry, resolves to the sweep itself."""
        if may_select_several(reference):
            request = endpoints.results(reference, with_array=True, with_hidden=True)
            ids = [json.loads(line)["id"] for line in self.transport.lines(request, deadline)]
            # If the reference turns out to be a whole sweep, the sweep's own line comes first.
            return ids[:1] if is_array(ids[0]) else ids
        if _FULL_ID.fullmatch(reference) and not is_array(reference):
            return [reference]
        task = self.call(endpoints.task(reference), deadline)
        return [task["sweep" if is_array(task["id"]) else "id"]]

    def tasks(
        self, filters: dict[str, Any], page_size: int = PAGE_TASKS_MAX, deadline: Deadline = NO_DEADLINE
    ) -> Iterator[TaskView]:
        """Yield all matching tasks, newest first, fetching pages lazily."""
        from taskd.schema.tasks import TaskPage

        cursor: str | None = ""
        while cursor is not None:
            request = endpoints.tasks(**filters, cursor=cursor, limit=min(page_size, PAGE_TASKS_MAX))
            page = self.read(request, TaskPage, deadline)
            yield from page.tasks
            cursor = page.cursor

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *error: object) -> None:
        self.transport.close()

    def _on_retry(self, error: TaskdError) -> None:
        """Warn once that a request failed and is being retried."""
        if not self._has_warned:
            self._has_warned = True
            self.before_warning()
            retry_timeout_s = self.transport.retry_timeout_s
            duration = "until it works" if retry_timeout_s == inf else f"for {retry_timeout_s:g} s"
            warn(f"{error.problem.rstrip('.')}; trying again {duration}")


def parse_response[ResponseT: ResponseBody](document: object, response_type: type[ResponseT]) -> ResponseT:
    """Convert a JSON response to its schema class. Raises ProtocolError."""
    import msgspec

    try:
        return msgspec.convert(document, response_type)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"cannot parse the daemon's response: {error}", advice="compare the versions") from None


def sibling_daemon_session(path: str, role: str) -> Session | None:
    """Return a session with this machine's separate daemon for `role`, whose socket is in the directory of `path`.

    Returns None if there is no such socket, or if it belongs to the same daemon.
    """
    socket = os.path.join(os.path.dirname(path), ROLE_SOCKET_NAMES[role])
    is_other = os.path.realpath(socket) != os.path.realpath(path)
    return Session(socket) if is_other and os.path.exists(socket) else None


def daemon_completer(find: Callable[[Session], Iterable[tuple[str, str]]]) -> Callable[..., list[Any]]:
    """Return a shell completer for the values and help texts that `find` fetches. Empty if no daemon responds."""

    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[Any]:
        from click.shell_completion import CompletionItem

        try:
            with Session(ctx.params.get("socket"), ctx.params.get("access")) as session:
                return [
                    CompletionItem(value, help=text) for value, text in find(session) if value.startswith(incomplete)
                ]
        except TaskdError:
            return []

    return complete


def pass_session(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorator that adds --socket and --access to a command, and passes a Session as its first argument."""

    @click.option(
        "--socket", metavar="PATH", help="The daemon's socket. Default: $TASKD_SOCKET, or the standard locations."
    )
    @click.option("--access", metavar="F", help="Access file of a daemon on another machine. Default: $TASKD_ACCESS.")
    @functools.wraps(function)
    def command(*args: Any, socket: str | None, access: str | None, **options: Any) -> Any:
        with Session(socket, access) as session:
            return function(session, *args, **options)

    return command


def require_local_daemon(session: Session, feature: str) -> None:
    """Raise UsageError unless the daemon is on this machine."""
    if sys.platform != "linux" or session.transport.is_remote:
        raise click.UsageError(f"{feature} works only on a machine in the cluster: log in to one with ssh")
