"""Faults in a registered service."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from taskd.worker.supervisor.process_tree import read_command_line
from tests.faults import service
from tests.faults.fault import CallOptions, MayRepeat, OnMachine
from tests.faults.lab import Lab
from tests.faults.processes import kill
from tests.faults.service import Instance, Mode

WITH_RETRIES = CallOptions(retries=100)


@dataclass
class ServiceFails(OnMachine):
    """The machine's instance is in this mode. Mode.DOWN also kills it."""

    mode: Mode
    call_options: CallOptions = field(default=WITH_RETRIES, kw_only=True)
    may_repeat: MayRepeat = field(default=MayRepeat.FAILED, kw_only=True)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        instance = Instance(lab.directory, self.machine)
        instance.mode = self.mode
        if self.mode is Mode.DOWN:
            kill(pid for pid in lab.processes(self.machine) if service.__file__.encode() in read_command_line(pid))
        yield
        instance.mode = Mode.WORKING
