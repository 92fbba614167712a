"""An HTTP server on port 8080 that responds with the UID of the connecting local user."""

from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        uid = next(fields[7] for fields in sockets if fields[1].endswith(f":{self.client_address[1]:04X}"))
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(uid.encode())


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
