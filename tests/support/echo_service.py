"""An HTTP echo service that runs in threads of the test process."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.cluster import free_port


class _Server(ThreadingHTTPServer):
    request_queue_size = 128


class EchoService:
    """Echoes the request body with `status`. A status of 0 closes the connection instead."""

    def __init__(self) -> None:
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}/execute"
        self.status = 200
        self.calls = 0
        self.headers: list[dict[str, str]] = []  # of each call
        self.may_respond = threading.Event()
        self.may_respond.set()
        self.peak_concurrency = 0
        self.running = 0
        self._lock = threading.Lock()
        self._server: ThreadingHTTPServer | None = None

    def start(self) -> None:
        respond = self._respond

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                respond(self)

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._server = _Server(("127.0.0.1", self.port), Handler)
        threading.Thread(target=self._server.serve_forever, args=(0.01,)).start()

    def stop(self) -> None:
        self.may_respond.set()
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
        self._server = None

    def _respond(self, request: BaseHTTPRequestHandler) -> None:
        with self._lock:
            self.calls += 1
            self.headers.append(dict(request.headers))
            self.running += 1
            self.peak_concurrency = max(self.peak_concurrency, self.running)
        body = request.rfile.read(int(request.headers["Content-Length"]))
        self.may_respond.wait()
        with self._lock:
            self.running -= 1
        if self.status:
            request.send_response(self.status)
            request.end_headers()
            request.wfile.write(body)
