"""A package index on loopback with small made-up packages, and projects that use it."""

from __future__ import annotations

import io
import threading
import zipfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


def wheel(name: str, version: str, *metadata: str) -> tuple[str, bytes]:
    """The file name and the content of a package whose module has only `VERSION`."""
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": f"VERSION = {version!r}\n",
        f"{info}/METADATA": "\n".join(["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata, ""]),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in (*files, f"{info}/RECORD"))
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for path, text in files.items():
            archive.writestr(zipfile.ZipInfo(path), text)
    return f"{name}-{version}-py3-none-any.whl", content.getvalue()


class Index(ThreadingHTTPServer):
    """The simple API of PEP 503. Clients use `url`, and workers `worker_url`, which a test can hold or break."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _IndexHandler)
        self.url = f"http://127.0.0.1:{self.server_port}/client"
        self.worker_url = f"http://127.0.0.1:{self.server_port}/worker"
        self.wheels: dict[str, bytes] = {}
        self.hidden_from_workers: set[str] = set()  # names of packages
        self.worker_requests = Counter[str]()  # by the name of the package
        self.is_open_to_workers = threading.Event()
        self.is_open_to_workers.set()

    def add(self, name: str, version: str, *metadata: str) -> None:
        self.wheels.update([wheel(name, version, *metadata)])

    def handle_error(self, request: object, client_address: object) -> None:
        """Tests kill uv while it waits for an answer."""


class _IndexHandler(BaseHTTPRequestHandler):
    server: Index

    def do_GET(self) -> None:
        who, name = self.path.strip("/").split("/")
        wheels = self.server.wheels
        if who == "worker":
            self.server.worker_requests[name] += 1
            self.server.is_open_to_workers.wait()
            wheels = {} if name in self.server.hidden_from_workers else wheels
        links = [f'<a href="/files/{file}">{file}</a>' for file in wheels if file.startswith(f"{name}-")]
        body = wheels.get(name, b"") if who == "files" else "".join(links).encode()
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", "application/zip" if who == "files" else "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@contextmanager
def running_index() -> Iterator[Index]:
    with Index() as index:
        thread = threading.Thread(target=index.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield index
        finally:
            index.is_open_to_workers.set()
            index.shutdown()
            thread.join()


def fill(directory: Path, files: dict[str, str | bytes]) -> Path:
    """Make files with these names and contents."""
    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return directory


def pyproject(name: str, *dependencies: str, python: str = ">=3.9", more: str = "") -> str:
    table = f'[project]\nname = "{name}"\nversion = "1.2"\nrequires-python = "{python}"\n'
    return f"{table}dependencies = {list(dependencies)}\n{more}"
