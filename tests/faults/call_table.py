"""The fault matrix for calls to a service, in the form of table.py. No call may be repeated unless its cell says so."""

from dataclasses import replace

from tests.faults.clocks import DAY_S, ClockJump
from tests.faults.disks import Deleted, DiskError, Full, Hanging, MovedAway, ThenRestarted, UntilNewDisk
from tests.faults.fault import CallOptions, Fault, Flapping, MayFail, MayRepeat
from tests.faults.lab import LEADER, STANDBY, WORKER
from tests.faults.network import CablePulled, OneWay
from tests.faults.postgres import DatabaseCrashed, DatabaseReadOnly, FrozenUntilFailover
from tests.faults.power import PowerCut
from tests.faults.processes import (
    DaemonGone,
    Frozen,
    Killed,
    OutOfDescriptors,
    Restarted,
    Stopped,
    SwitchedOff,
    daemon,
    http_processes,
    store_process,
    supervisor,
)
from tests.faults.service import Mode
from tests.faults.service_faults import WITH_RETRIES, ServiceFails
from tests.faults.table import STORES_NOTHING, TABLE, Cell, Row, omitted_row

SEE_SWEEPS = "the scheduler handles this alike for all types of task: see the matrix for sweeps"
NO_FILES = "a call has no files, output or environment"


def row(name: str, reason: str = "", **cells: Cell) -> Row:
    """Return a row with these cells. The others are omitted for the reason in table.py, or else for `reason`."""
    omitted = Row._make(cell if isinstance(cell, str) else reason for cell in TABLE[name])
    return omitted._replace(**cells)  # type: ignore[arg-type]


def losing(fault: Fault) -> Fault:
    """Permit the fault to lose WORKER's calls. They are repeated although the service declares no retries."""
    return replace(fault, may_repeat=MayRepeat.LOST)


def flapping_scheduler(fault: Fault) -> Fault:
    return Flapping(fault, may_fail=MayFail.NONE)


CALL_TABLE = {
    # -- The service ---------------------------------------------------------------------------------------------------
    "service": Row(
        gone=ServiceFails(WORKER, Mode.DOWN),
        hangs=ServiceFails(WORKER, Mode.HANGING, call_options=replace(WITH_RETRIES, timeout_s=15, long_call_s=1)),
        full=ServiceFails(WORKER, Mode.UNAVAILABLE, call_options=CallOptions()),  # A 503 uses no retry.
        read_only=STORES_NOTHING,
        damaged=[
            ServiceFails(WORKER, Mode.RESETTING, variant="resets"),
            ServiceFails(WORKER, Mode.TRUNCATING, variant="cut_short"),
        ],
        flaps=Flapping(
            ServiceFails(WORKER, Mode.DOWN),
            call_options=WITH_RETRIES,
            may_repeat=MayRepeat.FAILED,
            may_fail=MayFail.NONE,
        ),
    ),
    # -- Machines and processes ----------------------------------------------------------------------------------------
    "leader_machine": row(
        "leader_machine", gone=SwitchedOff(LEADER), hangs=Frozen(LEADER), flaps=flapping_scheduler(Frozen(LEADER))
    ),
    "worker_machine": row(
        "worker_machine",
        gone=losing(SwitchedOff(WORKER)),
        hangs=losing(Frozen(WORKER)),
        flaps=losing(Flapping(Frozen(WORKER))),
    ),
    "leader": row(
        "leader",
        gone=[DaemonGone(LEADER, variant="killed"), Restarted((LEADER,), variant="restarted")],
        hangs="to the other machines, the same as `hangs` of its machine",
        full=SEE_SWEEPS,
        flaps=flapping_scheduler(DaemonGone(LEADER)),
    ),
    "standby": row("standby", SEE_SWEEPS, gone=DaemonGone(STANDBY)),
    "worker": row(
        "worker",
        gone=[
            losing(DaemonGone(WORKER, variant="killed")),
            Restarted((WORKER,), variant="restarted"),
            Restarted((LEADER, STANDBY, WORKER), variant="restarted_with_schedulers"),
        ],
        hangs=losing(Stopped(WORKER, daemon)),
        full=losing(OutOfDescriptors(WORKER, daemon)),
        flaps=losing(Flapping(DaemonGone(WORKER))),
    ),
    "leader_store_process": row(
        "leader_store_process", SEE_SWEEPS, gone=Killed(LEADER, store_process), hangs=Stopped(LEADER, store_process)
    ),
    "supervisor": row(
        "supervisor",
        gone=losing(Killed(WORKER, supervisor)),
        hangs=losing(Stopped(WORKER, supervisor)),
        full="it opens nothing for a call, once the HTTP process is running",
        flaps=losing(Flapping(Killed(WORKER, supervisor, is_required=False))),
    ),
    "shim": omitted_row("the HTTP process dies with its shim: see that row"),
    "http_process": Row(
        gone=losing(Killed(WORKER, http_processes)),
        hangs=losing(Stopped(WORKER, http_processes)),
        full=OutOfDescriptors(WORKER, http_processes),
        read_only=STORES_NOTHING,
        damaged=TABLE["supervisor"].damaged,
        flaps=losing(Flapping(Killed(WORKER, http_processes, is_required=False))),
    ),
    # -- Disks and directories -----------------------------------------------------------------------------------------
    "leader_disk": row(
        "leader_disk",
        gone=UntilNewDisk(Deleted(LEADER, "scheduler/*")),
        hangs=Hanging(LEADER, "scheduler"),
        full=Full(LEADER, "scheduler"),
        read_only=DiskError(LEADER, "scheduler"),
        flaps=SEE_SWEEPS,
        power_cut=[
            PowerCut((LEADER, STANDBY), variant="schedulers"),
            losing(PowerCut((LEADER, STANDBY, WORKER), variant="whole_lab")),
        ],
    ),
    "worker_disk": row(
        "worker_disk",
        gone=losing(UntilNewDisk(Deleted(WORKER, "worker/*"))),
        hangs=losing(Hanging(WORKER, "worker")),
        full=Full(WORKER, "worker"),
        read_only=losing(DiskError(WORKER, "worker")),
        flaps="a call writes only to the journal, which then is merely slow: see `hangs`",
        power_cut=losing(PowerCut((WORKER,))),
    ),
    "journal": row(
        "journal",
        "its repair is a new disk: see `worker_disk`",
        gone=losing(ThenRestarted(Deleted(WORKER, "worker/journal"))),
    ),
    # -- Sockets, links and other dependencies -------------------------------------------------------------------------
    "api_socket": row("api_socket", gone=MovedAway(WORKER, "taskd.sock")),  # The service reads upstream results there.
    "supervisor_socket": omitted_row("it matters only after a restart of the worker, which no call survives"),
    "leader_link": row(
        "leader_link",
        gone=CablePulled(LEADER),
        hangs=losing(OneWay(LEADER, WORKER)),
        full="these calls are too small to fill a link",
        # The isolated scheduler declares the workers lost, or elects itself, and returns with that history.
        flaps=Flapping(CablePulled(LEADER), bad_s=8, good_s=4, may_repeat=MayRepeat.ANYWHERE),
    ),
    "worker_link": row(
        "worker_link",
        gone=losing(CablePulled(WORKER)),
        hangs=losing(OneWay(WORKER, LEADER)),
        full="these calls are too small to fill a link",
        flaps=losing(Flapping(CablePulled(WORKER), bad_s=8, good_s=4)),
    ),
    "worker_clock": row(
        "worker_clock", "timeouts use the monotonic clock: see `damaged`", damaged=ClockJump(WORKER, 30 * DAY_S)
    ),
    "postgresql": row(
        "postgresql", SEE_SWEEPS, gone=DatabaseCrashed(), hangs=FrozenUntilFailover(), read_only=DatabaseReadOnly()
    ),
}

_OMITTED_ROWS = {
    SEE_SWEEPS: "standby_store_process standby_disk leader_database standby_database standby_link leader_clock",
    NO_FILES: """leader_file_server standby_file_server worker_file_server file_store archive_cache unpacked_data
        task_directories output software shared_directory client_disk worker_files_socket leader_files_socket
        leader_files_port standby_files_port uv micromamba package_index""",
    "a call to a registered service does not use it": """curve_process handler_process command executor_process
        nvidia_smi secret https_port settings_and_key""",
    "to a call, a blocked port is a broken link: see `worker_link`": "leader_cluster_port standby_cluster_port",
    "it is only needed to find a scheduler: see `worker_link`": "mdns dns",
    "a call looks up users as a command does: see the matrix for sweeps": "user_directory",
}
CALL_TABLE |= {name: omitted_row(reason) for reason, names in _OMITTED_ROWS.items() for name in names.split()}

# The faults that `-m sample` and the queue gate run: one for each part that a call passes through.
CALL_SAMPLE = {
    "service-hangs",
    "leader_machine-gone",
    "worker_machine-gone",
    "worker-gone-restarted",
    "http_process-gone",
    "leader_disk-full",
    "worker_link-gone",
    "postgresql-gone",
}
