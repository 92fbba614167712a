"""Checks whether a schedule's owner still has access to the cluster.

Only the node that received the request knows its users and tokens, so the leader queries that node before each run. If
the node does not respond, the run starts anyway, because a schedule must not depend on one machine.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from taskd.api.server.tokens import TokenFile
from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.api.streams import close_stream
from taskd.core.tasks.schedule import Access
from taskd.daemon.relay.calls import PeerCalls
from taskd.daemon.shell import Shell
from taskd.errors import ConfigError, Forbidden, TaskdError
from taskd.util.system.dedicated_thread import run_in_new_thread

ACCESS_PATH = "/internal/access"
RESPONSE_S_MAX = 2.0  # A run is delayed this long if the user's node or its user database hangs.
GONE = 410


class AccessCheck:
    """Both sides of the check: `is_access_revoked` on the leader, and `handle_request` on the user's node."""

    def __init__(self, shell: Shell, calls: PeerCalls, tokens: Path, can_connect: Callable[[str], bool]) -> None:
        """`can_connect` returns whether a user of this machine may use the socket."""
        self._shell = shell
        self._calls = calls
        self._tokens = TokenFile(tokens)
        self._can_connect = can_connect
        self._lookups = asyncio.Semaphore(2)  # A hung user database or disk must not exhaust threads.

    async def is_access_revoked(self, access: Access) -> bool:
        """Whether the user or token that created a schedule has lost access, so that its next run must not start.

        Only the node that accepted the schedule can check this, so the leader queries it. Returns False if it does not
        respond.
        """
        request = ApiRequest("GET", ACCESS_PATH, {}, Caller(access.user, False, token=access.token))
        is_local = access.node_id == self._shell.node.info.node_id
        try:
            async with asyncio.timeout(RESPONSE_S_MAX):
                response = await (
                    self.handle_request(request) if is_local else self._calls.send(access.node_id, request)
                )
        except TaskdError, TimeoutError:
            return False
        if response.stream is not None:
            await close_stream(response.stream)
        return response.status == GONE

    async def handle_request(self, request: ApiRequest) -> ApiResponse:
        """Handle the leader's query, sent before each scheduled run, of whether the schedule's owner still has access.

        `request.caller` is that owner. Responds with 200 if this node still accepts the user or token, and with 410
        (GONE) if access was revoked. Raises Forbidden unless the query comes from a scheduler.
        """
        if request.origin != "scheduler":
            raise Forbidden("only schedulers may query a node's users")
        await self._lookups.acquire()
        lookup = asyncio.wrap_future(run_in_new_thread(partial(self._is_accepted, request.caller)))
        lookup.add_done_callback(lambda _: self._lookups.release())
        return ApiResponse(200 if await asyncio.shield(lookup) else GONE)

    def _is_accepted(self, caller: Caller) -> bool:
        """Whether a schedule's owner still has access: by a valid token or, without one, as a local user.

        The leader asks this before each scheduled run. May block.
        """
        try:
            if not caller.token:
                return self._can_connect(caller.user)
            now_utc = self._shell.utc()
            return any(token.id == caller.token and not token.has_expired(now_utc) for token in self._tokens.load())
        except ConfigError, OSError:
            return True  # An unreadable file does not count as a revocation.
