"""Faults while WORKER installs the packages of a project."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

import pytest

from taskd.client.project.micromamba import find_micromamba
from tests.faults.fault import Fault, FaultWrapper
from tests.faults.lab import WORKER, Lab, repeating
from tests.faults.sweeps import TOOL_OUTPUT, SweepWorkload
from tests.support.conda import conda_skip_reason
from tests.support.conda_channel import running_channel
from tests.support.package_index import running_index, write_files

PACKAGE = "stamp"
PACKAGE_BYTES = 8 << 20
PROJECT = SweepWorkload(options=("--project",), tool=("python", "-c", f"import {PACKAGE}; print('{TOOL_OUTPUT}')"))


@dataclass
class Installing(Fault):
    """Injects `fault` when uv queries the package index. If `fault` is None, the index hangs instead."""

    fault: Fault | None = None
    workload: SweepWorkload = field(default=PROJECT, kw_only=True)

    @property
    def machines(self) -> tuple[str, ...]:
        return (WORKER,)

    def prepare(self, lab: Lab) -> None:
        # The client and the worker are in different network namespaces, so each needs a separate index.
        for_client = lab.cleanup.enter_context(running_index())
        self._index = lab.call_on(WORKER, lambda: lab.cleanup.enter_context(running_index()))
        self.indexes = (for_client, self._index)
        for index in self.indexes:
            index.add(PACKAGE, "1.0", "", "x" * PACKAGE_BYTES)
        lab.cleanup.enter_context(pytest.MonkeyPatch.context()).setenv("UV_DEFAULT_INDEX", for_client.url)
        lab.settings[WORKER]["UV_DEFAULT_INDEX"] = self._index.worker_url
        lab.settings[WORKER]["TASKD_WORKER_ENVIRONMENT"] = "PATH,HOME,UV_DEFAULT_INDEX"
        write_files(lab.directory / "new", {"requirements.txt": PACKAGE, ".gitignore": "set"})
        if self.fault is not None:
            self.fault.prepare(lab)

    def has_triggered(self) -> bool:
        return bool(self._index.worker_requests)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        index = self._index
        has_triggered = threading.Event()

        def inject_once() -> None:
            if self.fault is not None and index.worker_requests and not has_triggered.is_set():
                repair.enter_context(self.fault.active(lab))
                has_triggered.set()
                index.is_open_to_workers.set()

        index.is_open_to_workers.clear()
        with ExitStack() as repair, repeating(inject_once, 0.1):
            yield
        index.is_open_to_workers.set()


@dataclass
class CreatingWithConda(FaultWrapper):
    """Injects the wrapped fault when micromamba has unpacked one package and is waiting for the next."""

    workload: SweepWorkload = field(default=SweepWorkload(options=("--project",), tool=(PACKAGE,)), kw_only=True)

    def prepare(self, lab: Lab) -> None:
        if reason := conda_skip_reason():
            pytest.skip(reason)
        find_micromamba()  # Warm the client's cache, so that no deadline includes the download.
        self._channel = lab.call_on(WORKER, lambda: lab.cleanup.enter_context(running_channel()))
        project = write_files(lab.directory / "new", {".gitignore": "set"})
        for name in (PACKAGE, "late"):
            self._channel.record(project / "env", name, output=TOOL_OUTPUT, padding=PACKAGE_BYTES)
        self._channel.held.add("late")
        lab.settings[WORKER]["CONDARC"] = self._channel.settings(lab.directory)
        lab.settings[WORKER]["TASKD_WORKER_ENVIRONMENT"] = "PATH,HOME,CONDARC"
        self.fault.prepare(lab)

    def has_triggered(self) -> bool:
        return not self._channel.held

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        cache = lab.directory / WORKER / "worker/cache"

        def inject_once() -> None:
            if not self.has_triggered() and any(
                cache.glob(f"downloads-*/conda/**/{PACKAGE}-*/info/repodata_record.json")
            ):
                repair.enter_context(self.fault.active(lab))
                self._channel.held.clear()

        with ExitStack() as repair, repeating(inject_once, 0.1):
            yield
