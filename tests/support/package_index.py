"""A loopback package index with small fake packages, and helpers for projects that use it."""

import functools
import importlib.metadata
import io
import re
import subprocess
import tarfile
import threading
import time
import zipfile
from base64 import urlsafe_b64encode
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

from packaging.requirements import Requirement

Taskd = Callable[..., subprocess.CompletedProcess[str]]  # runs the command line with these arguments
# A build backend whose package has one module. A source archive appends `build_wheel`, which computes its VERSION.
_BACKEND = """
import os, zipfile
def write(directory, name, value):
    info = f"{name}-1.0.dist-info"
    with zipfile.ZipFile(f"{directory}/{name}-1.0-py3-none-any.whl", "w") as file:
        file.writestr(f"{name}.py", f"VERSION = {value!r}")
        file.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\\nName: {name}\\nVersion: 1.0\\n")
        file.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n")
        file.writestr(f"{info}/RECORD", f"{name}.py,,\\n{info}/METADATA,,\\n{info}/WHEEL,,\\n{info}/RECORD,,\\n")
    return f"{name}-1.0-py3-none-any.whl"
"""


def wheel(name: str, version: str, *metadata: str, reported_version: str = "") -> tuple[str, bytes]:
    """Return the file name and content of a wheel whose module sets `VERSION` to `reported_version` or `version`."""
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata, ""]
    files = {
        f"{name}.py": f"VERSION = {reported_version or version!r}\n",
        f"{name}-{version}.dist-info/METADATA": "\n".join(lines),
    }
    return _pack_wheel(name, version, {path: text.encode() for path, text in files.items()})


def _pack_wheel(name: str, version: str, files: dict[str, bytes]) -> tuple[str, bytes]:
    info = f"{name}-{version}.dist-info"
    files[f"{info}/WHEEL"] = b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    digests = {
        path: urlsafe_b64encode(sha256(content).digest()).decode().rstrip("=") for path, content in files.items()
    }
    record = "".join(f"{path},sha256={digests[path]},{len(content)}\n" for path, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for path, data in files.items():
            archive.writestr(zipfile.ZipInfo(path), data)
    return f"{name}-{version}-py3-none-any.whl", content.getvalue()


def source_files(name: str, expression: str, *requires: str) -> dict[str, str]:
    """Return the files of a package whose build sets `VERSION` to `expression`, which may use `os` and `settings`."""
    build = f"[build-system]\nrequires = {list(requires)}\nbuild-backend = 'backend'\nbackend-path = ['.']\n"
    hook = f"""
def build_wheel(directory, config_settings=None, metadata_directory=None):
    settings = config_settings or {{}}
    return write(directory, {name!r}, {expression})
"""
    return {"pyproject.toml": f"[project]\nname = '{name}'\nversion = '1.0'\n{build}", "backend.py": _BACKEND + hook}


def source_archive(name: str, expression: str) -> tuple[str, bytes]:
    """Return the file name and content of an sdist built from `source_files`."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz") as archive:
        for path, text in source_files(name, expression).items():
            member = tarfile.TarInfo(f"{name}-1.0/{path}")
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return f"{name}-1.0.tar.gz", content.getvalue()


@functools.cache
def installed_wheels(*names: str) -> dict[str, bytes]:
    """Repack installed pure-Python packages and their dependencies as wheels."""
    wheels = {}
    for distribution in map(importlib.metadata.distribution, names):
        paths = [path for path in distribution.files or () if path.suffix != ".pyc" and ".." not in path.parts]
        files = {str(path): path.read_binary() for path in paths if path.name not in ("RECORD", "INSTALLER")}
        info = next(path.parent.stem for path in paths if path.name == "METADATA" and len(path.parts) == 2)
        wheels.update([_pack_wheel(info.partition("-")[0], distribution.version, files)])
        requirements = map(Requirement, distribution.requires or ())
        wheels |= installed_wheels(
            *(
                requirement.name
                for requirement in requirements
                if not requirement.marker or requirement.marker.evaluate()
            )
        )
    return wheels


class Index(ThreadingHTTPServer):
    """A PEP 503 simple index. Clients use `url`; workers use `worker_url`, which a test can stall or break."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _IndexHandler)
        self.url = f"http://127.0.0.1:{self.server_port}/client"
        self.worker_url = f"http://127.0.0.1:{self.server_port}/worker"
        self.wheels: dict[str, bytes] = {}
        self.hidden_from_workers: set[str] = set()  # package names
        self.uncacheable: set[str] = set()  # packages whose files must not be cached
        self.held_wheels: set[str] = set()  # packages whose worker downloads block
        self.worker_requests = Counter[str]()  # by package name
        self.worker_downloads = Counter[str]()  # by file name
        self.is_open_to_workers = threading.Event()
        self.is_open_to_workers.set()

    def add(self, name: str, version: str, *metadata: str) -> None:
        self.wheels.update([wheel(name, version, *metadata)])

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore errors, because tests kill uv in the middle of requests."""


class _IndexHandler(BaseHTTPRequestHandler):
    server: Index

    def do_GET(self) -> None:
        audience, name, *file = unquote(self.path).strip("/").split("/")
        wheels = self.server.wheels
        if audience == "worker":
            if not file:
                self.server.worker_requests[name] += 1
            elif self.command == "GET" and not file[0].endswith(".metadata"):
                self.server.worker_downloads[file[0]] += 1
                while name in self.server.held_wheels:
                    time.sleep(0.05)
            self.server.is_open_to_workers.wait()
            wheels = {} if name in self.server.hidden_from_workers else wheels
        package_files = [file for file in wheels if re.sub(r"[_.]", "-", file.partition("-")[0]).lower() == name]
        links = [_link(f"/{audience}/{name}", file, wheels[file]) for file in package_files]
        body = _content(wheels, file[0]) if file else "".join(links).encode()
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", "application/octet-stream" if file else "text/html")
        self.send_header("Content-Length", str(len(body)))
        is_immutable = file and name not in self.server.uncacheable
        self.send_header("Cache-Control", "max-age=86400, immutable" if is_immutable else "max-age=0")
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def _link(directory: str, file: str, content: bytes) -> str:
    metadata = ' data-core-metadata="true"' if file.endswith(".whl") else ""
    return f'<a href="{directory}/{file}#sha256={sha256(content).hexdigest()}"{metadata}>{file}</a>'


def _content(wheels: dict[str, bytes], file: str) -> bytes:
    """Return a file's content. As on PyPI, wheel metadata is also served as a separate file (PEP 658)."""
    content = wheels.get(file.removesuffix(".metadata"), b"")
    if not content or not file.endswith(".metadata"):
        return content
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return archive.read(min((name for name in archive.namelist() if name.endswith("/METADATA")), key=len))


@contextmanager
def running_index() -> Iterator[Index]:
    with Index() as index:
        thread = threading.Thread(target=index.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield index
        finally:
            index.is_open_to_workers.set()
            index.held_wheels.clear()
            index.shutdown()
            thread.join()


def write_files(directory: Path, files: dict[str, str | bytes]) -> Path:
    """Write `files` under `directory`, and return the directory."""
    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return directory


def pyproject(name: str, *dependencies: str, python: str = ">=3.9", extra: str = "") -> str:
    table = f'[project]\nname = "{name}"\nversion = "1.2"\ndescription = ""\nrequires-python = "{python}"\n'
    return f"{table}dependencies = {list(dependencies)}\n{extra}"
