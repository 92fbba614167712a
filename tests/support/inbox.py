"""Real HTTP and SMTP servers on loopback, which receive notifications."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from email import message_from_bytes, policy
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Queue
from typing import Any

from aiosmtpd.controller import Controller

from tests.support.cluster import free_port

WAIT_S = 90
PASSWORD = "s3cret-word"


class Inbox:
    """A webhook and a mail server. Both put the title and the text of each message into one queue."""

    def __init__(self) -> None:
        self.messages = messages = Queue[tuple[str, str]]()

        self.types: list[str] = []  # types of the webhook messages, such as "failure"
        types = self.types

        class Webhook(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response(200)
                self.end_headers()
                types.append(body["type"])
                messages.put((body["title"], body["message"]))

            def log_message(self, *_: Any) -> None:
                pass

        self.http = ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
        self.smtp = Controller(self, hostname="127.0.0.1", port=free_port(), ready_timeout=WAIT_S)
        self.webhook = f"json://127.0.0.1:{self.http.server_port}/{PASSWORD}"
        self.mail = f"mailto://127.0.0.1:{self.smtp.port}?from=taskd@example.org&to=ana@example.org&format=text"

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802  # aiosmtpd's name
        mail = message_from_bytes(envelope.content, policy=policy.default)
        self.messages.put((mail["Subject"], mail.get_body(("plain",)).get_content()))
        return "250 OK"

    def next(self) -> tuple[str, list[str]]:
        title, text = self.messages.get(timeout=WAIT_S)
        return title, text.splitlines()


@contextmanager
def running_inbox() -> Iterator[Inbox]:
    inbox = Inbox()
    threading.Thread(target=inbox.http.serve_forever, args=(0.02,)).start()
    inbox.smtp.start()
    try:
        yield inbox
    finally:
        inbox.smtp.stop()
        inbox.http.shutdown()
        inbox.http.server_close()
