"""A conda channel on loopback with small fake packages."""

import io
import json
import tarfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Channel(ThreadingHTTPServer):
    """Users install from `url`, which contains a token. Workers use the mirror `worker_url`, which a test can block."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _ChannelHandler)
        self.url = f"http://ann:hunter2@127.0.0.1:{self.server_port}/t/tk-hunter3/lab"
        self.worker_url = f"http://127.0.0.1:{self.server_port}/mirror"
        self.packages: dict[str, bytes] = {}  # By file name.
        self.worker_downloads = Counter[str]()  # By package name.
        self.held: set[str] = set()  # Packages whose download blocks.

    def add(self, name: str, *depends: str, output: str = "", padding: int = 0) -> str:
        """Add a package with one executable of the same name, which prints `output` or its name. Return the package
        URL.
        """
        program = f"#!/bin/sh\necho {output or name}\nexit\n".encode() + bytes(padding)
        index = {"name": name, "version": "1", "build": "0", "build_number": 0, "subdir": "noarch", "depends": depends}
        listed = {"_path": f"bin/{name}", "path_type": "hardlink", "size_in_bytes": len(program)}
        paths = {"paths_version": 1, "paths": [listed | {"sha256": sha256(program).hexdigest()}]}
        files = {"info/index.json": json.dumps(index).encode(), "info/paths.json": json.dumps(paths).encode()}
        with tarfile.open(fileobj=(content := io.BytesIO()), mode="w:bz2") as archive:
            for path, data in {**files, f"bin/{name}": program}.items():
                member = tarfile.TarInfo(path)
                member.size, member.mode = len(data), 0o755
                archive.addfile(member, io.BytesIO(data))
        self.packages[f"{name}-1-0.tar.bz2"] = content.getvalue()
        return f"{self.url}/noarch/{name}-1-0.tar.bz2"

    def record(self, prefix: Path, name: str, *depends: str, output: str = "", padding: int = 0) -> None:
        """Add a package, and write the record that conda would have in an environment with it."""
        url = self.add(name, *depends, output=output, padding=padding)
        digest = sha256(self.packages[url.rpartition("/")[2]]).hexdigest()
        (prefix / "conda-meta").mkdir(parents=True, exist_ok=True)
        record = {"name": name, "url": url, "sha256": digest, "depends": depends}
        (prefix / f"conda-meta/{name}-1-0.json").write_text(json.dumps(record))

    def settings(self, directory: Path) -> str:
        """Write a .condarc that makes this the mirror of the channel `lab`, and return its path."""
        (directory / "condarc.yaml").write_text(f"custom_channels:\n  lab: {self.worker_url}\n")
        return str(directory / "condarc.yaml")

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore errors, because tests kill micromamba in the middle of a request."""


class _ChannelHandler(BaseHTTPRequestHandler):
    server: Channel

    def do_GET(self) -> None:
        file = self.path.removeprefix("/mirror/lab/noarch/")
        name = file.partition("-")[0]
        self.server.worker_downloads[name] += 1
        while name in self.server.held:
            time.sleep(0.05)
        body = self.server.packages.get(file, b"")
        self.send_response(200 if body else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@contextmanager
def running_channel() -> Iterator[Channel]:
    with Channel() as channel:
        thread = threading.Thread(target=channel.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield channel
        finally:
            channel.held.clear()
            channel.shutdown()
            thread.join()
