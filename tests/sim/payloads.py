"""Generates specs and reports that cover every spec field and sizes up to and beyond the limits.

Uses a separate random generator, so that other random choices are unaffected.
"""

from random import Random
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.size_limits import REPORT_BYTES_MAX, RESULT_DEPTH_MAX, SPEC_BYTES_MAX
from taskd.core.tasks.spec import (
    RESULT_BYTES_MAX,
    Backoff,
    ErrorInfo,
    ExecTarget,
    FilesSpec,
    HttpCall,
    LeftoverFiles,
    Notification,
    Outcome,
    Report,
    ResultFiles,
    SubmitDir,
    TaskSpec,
    encode,
)
from taskd.errors import ProtocolError
from taskd.protocol import frames
from taskd.protocol import messages as msg
from tests.sim.processes import Plan
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

ARCHIVE = "0" * 64
OVERSIZED_BYTES = frames.FRAME_BYTES_MAX + 1
# The fields that neither the leader nor clients.py, sweeps.py, tenants.py and placement.py set.
FIELDS: dict[str, Any] = {
    "name": "after origin {}",  # Contains the names of other fields.
    "shell": "true",
    "http": HttpCall("http://localhost/"),
    "params": b'{"n":"{}"}',
    "env": {"A": "1"},
    "cwd": "/tmp",
    "constraints": ("os!=none",),
    "labels": {"team": "a"},
    "secrets": {"TOKEN": "token"},
    "files": FilesSpec((ARCHIVE,), ("out-{}",), resume=True),
    "input": b"\xc2",
    "submit_dir": SubmitDir("/home/ann", 7, 1000, is_required=True),
    "umask": 0o22,
    "many": True,
    "notify": Notification("json://localhost"),
    "terminal": True,
    "port": True,
    "is_from_schedule": True,
    "key_source": bytes(16),
    "disables_timeout": True,
    "exec_of": ExecTarget(bytes(16), "1.1.1.1.1.00"),
}


def _nested(depth: int) -> bytes:
    return encode(Report(result=b"[" * depth + b"]" * depth))


SMALL_REPORTS = (
    encode(Report(exit_code=0, result=b"7", stdout_tail=b"done")),
    encode(Report(files=ResultFiles(ARCHIVE, 1, 1), leftover=LeftoverFiles(3, 9, 5, is_significant=True))),
    encode(Report(error=ErrorInfo("ValueError"), retry_after_s=0.1)),
    _nested(RESULT_DEPTH_MAX),
)
BAD_REPORTS = (_nested(RESULT_DEPTH_MAX + 1), b"\xc1", b"\x81\xa1x" + b"\x91" * 5000 + b"\x01")
_decode_report = msgspec.msgpack.Decoder(Report).decode


class Payloads:
    """Generates specs and reports, and checks their size limits."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.random = Random(sim.seed ^ 0xC0117)
        self.is_large = False  # Messages are encoded only if this is set, because encoding is slow.

    # -- Generation ----------------------------------------------------------------------------------------------------

    def vary_spec(self, spec: TaskSpec) -> TaskSpec:
        """Return the spec with a random subset of the optional fields set."""
        names = self.random.sample(list(FIELDS), self.random.choice((0, 1, 3, len(FIELDS))))
        return replace(spec, **{name: FIELDS[name] for name in names})

    def with_reports(self, plan: Plan) -> Plan:
        """Add reports to the plan. Occasionally the worker sends a spoofed report instead of the one it validated."""
        random = self.random
        roll = random.random()
        if roll < 0.3:
            plan.reports = tuple(random.choices(SMALL_REPORTS + BAD_REPORTS * (roll < 0.1), k=3))
        plan.forged_report = random.choice(BAD_REPORTS) if roll > 0.95 else b""
        return plan

    def draw_large(self, length_s: float) -> None:
        """Schedule tasks and reports at and beyond the size limits."""
        for submit in (self.submit_failing, self.submit_oversized_batch, self.submit_too_large):
            self.sim.engine.at(self.random.uniform(0.3, length_s), submit)

    def submit_failing(self) -> None:
        """Submit a maximum-size task that fails eight times with a maximum-size report."""
        report = encode(_padded(Report(result=b"1" * RESULT_BYTES_MAX), "stdout_tail", REPORT_BYTES_MAX))
        self._submit(SPEC_BYTES_MAX, 1, Plan((0.01,), (Outcome.EXCEPTION,), reports=(report,)), retries=7)

    def submit_oversized_batch(self) -> None:
        """Submit tasks that together exceed a frame, and whose reports are too large."""
        report = encode(_padded(Report(), "stdout_tail", self.random.choice((REPORT_BYTES_MAX + 1, OVERSIZED_BYTES))))
        self._submit(SPEC_BYTES_MAX, 5, Plan((0.01,), reports=(report,)))

    def submit_too_large(self) -> None:
        self._submit(OVERSIZED_BYTES, 1, Plan())

    def _submit(self, spec_bytes: int, count: int, plan: Plan, retries: int = 0) -> None:
        self.is_large = True
        sim = self.sim
        spec = TaskSpec("command", submitted_s=sim.utc_s, retries=retries, backoff=Backoff(0.01, 1.0))
        spec = _padded(spec, "input", spec_bytes)
        encoded = encode(spec)
        for _ in range(count):  # Separate submissions that arrive together.
            new = ev.NewTask(sim.new_id(), spec, encoded)
            sim.plans[new.id] = plan
            sim.clients.submit_tasks([new], sim.schedulers[0], timeout_s=1.5)

    def forge(self, message: msg.Message) -> msg.Message:
        """Replace reports with their spoofed versions. Only failures are spoofed, because the checker trusts journaled
        successes.
        """
        if type(message) is not msg.Finished:
            return message
        attempts = []
        for ended in message.attempts:
            report = self.sim.plan_of(ended.key.task_id).forged_report
            attempts.append(replace(ended, report=report) if report and ended.outcome != Outcome.OK else ended)
        return msg.Finished(tuple(attempts))

    # -- Checks --------------------------------------------------------------------------------------------------------

    def check_message(self, host: Host, message: msg.Message) -> None:
        if self.is_large:
            try:
                frames.encode(message)
            except ProtocolError as error:
                raise Violation("32", f"{host.name} cannot send its message: {error}") from None

    def check_row(self, host: Host, row: msg.TaskRow) -> None:
        if len(row.spec) + len(row.record) > frames.FRAME_BYTES_MAX:
            raise Violation("32", f"{host.name} stores a task that does not fit in a frame")

    def check_report(self, host: Host, data: bytes) -> None:
        """Check that a report written to a journal or a row is valid and within the limits."""
        try:
            result = _decode_report(data).result if data else b""
        except msgspec.DecodeError, RecursionError:
            raise Violation("32", f"{host.name} stores a report that cannot be read") from None
        if len(data) > REPORT_BYTES_MAX or result.startswith(b"[" * (RESULT_DEPTH_MAX + 1)):
            raise Violation("32", f"{host.name} stores a report that is too large or too deep")


def _padded(value: Any, field: str, size_bytes: int) -> Any:
    """Pad a spec or a report so that its msgpack encoding has exactly this size."""
    others_bytes = len(encode(replace(value, **{field: bytes(1 << 16)}))) - (1 << 16)
    return replace(value, **{field: bytes(size_bytes - others_bytes)})
