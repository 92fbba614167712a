"""What the connections of our HTTP servers share: the API, the file server and the dashboard."""

from __future__ import annotations

import asyncio
from typing import Any

from aiohttp import web

from taskd.errors import InvalidRequest, TaskdError

REASON_CHARS_MAX = 200  # The HTTP parser quotes the request in its message.


def error_document(error: TaskdError) -> dict[str, object]:
    """The JSON object of an error answer, in the form of the API."""
    body = {"code": error.code, "message": error.problem, "field": error.field}
    return {"error": {**body, "advice": error.advice, "details": error.details}}


class HttpConnection(web.RequestHandler):
    """One connection of a server. Requests are not logged, and their bodies are not decompressed.

    Args:
        options: Further arguments of aiohttp's RequestHandler.
    """

    def __init__(self, http: web.Server, **options: Any) -> None:
        options["access_log"] = None  # Errors are logged where they happen.
        super().__init__(http, loop=asyncio.get_running_loop(), auto_decompress=False, **options)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer malformed HTTP and our own bugs in the same form as all other errors, and close the connection.

        Raises:
            ConnectionError: A part of another answer was already sent, or the connection is broken.
        """
        if request.writer.output_size > 0 or isinstance(exc, ConnectionError):
            raise ConnectionError("the answer was cut off") from exc
        if status >= 500:
            self.logger.error("request failed: path=%s", request.path, exc_info=exc)
            error = TaskdError()
        else:
            reason = " ".join((message or "").split())
            error = self.malformed_error(reason[:REASON_CHARS_MAX])
        response = self.response_for(error, request)
        response.force_close()
        return response

    def malformed_error(self, reason: str) -> TaskdError:
        """The error for a request that the HTTP parser has rejected for this reason."""
        return InvalidRequest(f"this is not valid HTTP: {reason}")

    def response_for(self, error: TaskdError, request: web.BaseRequest) -> web.Response:
        """The answer for an error. A server overrides this method to add its own headers."""
        return web.json_response(error_document(error), status=error.status)
