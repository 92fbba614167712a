"""The connection handler shared by taskd's HTTP servers: the API, the file server and the dashboard."""

import asyncio
from typing import Any

from aiohttp import web

from taskd.errors import InvalidRequest, TaskdError

REASON_CHARS_MAX = 200  # The HTTP parser quotes the request in its message.


def error_document(error: TaskdError) -> dict[str, object]:
    """Return the JSON body of an error response, in the API's format."""
    body = {"code": error.code, "message": error.problem, "field": error.field}
    return {"error": {**body, "advice": error.advice, "details": error.details}}


class HttpConnection(web.RequestHandler):
    """One server connection. Requests are not logged, and their bodies are not decompressed.

    Args:
        options: Additional arguments for aiohttp's RequestHandler.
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
        """Respond to malformed HTTP or an internal error in the standard error format, and close the connection.

        Raises:
            ConnectionError: Part of another response was already sent, or the connection is broken.
        """
        if request.writer.output_size > 0 or isinstance(exc, ConnectionError):
            raise ConnectionError("the response was interrupted") from exc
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
        return InvalidRequest(f"this is not valid HTTP: {reason}")

    def response_for(self, error: TaskdError, request: web.BaseRequest) -> web.Response:
        """Build the response for an error. Servers override this to add headers."""
        return web.json_response(error_document(error), status=error.status)
