"""The fault matrix for sweeps: everything that taskd depends on (rows) against every way it can fail (columns).

A cell holds a fault, a list of faults, or the reason why it is omitted. oracle.py defines the expected behavior.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tests.faults.clocks import DAY_S, ClockJump, DeadClockBattery
from tests.faults.disks import (
    MIB,
    AfterDataCheckInterval,
    Deleted,
    DiskError,
    Full,
    Hanging,
    MovedAway,
    Overwritten,
    ReadOnly,
    Scrambled,
    StoredArchivesDamaged,
    StoreOverLimit,
    ThenRestarted,
    Truncated,
    UntilNewDisk,
    UntilReboot,
    UntilRestarted,
)
from tests.faults.fault import Fault, Flapping, MayFail
from tests.faults.installation import CreatingWithConda, Installing
from tests.faults.lab import LEADER, STANDBY, WORKER
from tests.faults.network import (
    CLUSTER_PORT,
    FILES_PORT,
    CablePulled,
    Congested,
    DnsMode,
    NameServer,
    NoMulticast,
    OneWay,
    PortClosed,
    PortSilent,
)
from tests.faults.postgres import DatabaseCrashed, DatabaseFrozen, DatabaseReadOnly, FrozenUntilFailover
from tests.faults.power import PowerCut, PowerCutAfterFetch, PowerCutWhileInstalling
from tests.faults.prerequisites import NotMounted, WithSecret, on_both_workers
from tests.faults.processes import (
    BeforeHandlerCall,
    DaemonGone,
    Finder,
    Frozen,
    Killed,
    OutOfDescriptors,
    Stopped,
    SwitchedOff,
    daemon,
    file_server,
    handler_processes,
    named,
    shims,
    store_process,
    supervisor,
)
from tests.faults.sweeps import SweepWorkload
from tests.faults.users import HangingUserDirectory

Cell = Fault | list[Fault] | str


class Row(NamedTuple):
    """The failure modes of one dependency. For a process, `full` means that it is out of file descriptors."""

    gone: Cell
    hangs: Cell
    full: Cell
    read_only: Cell
    damaged: Cell
    flaps: Cell
    power_cut: Cell = "it loses power only with its machine: see the disk rows"


STORES_NOTHING = "it stores nothing"
CRASHES = "a corrupted process crashes or hangs: see those cells"
SEE_ITS_DISK = "see the rows of its disk"
AUTHENTICATED = "TLS turns corrupt packets into a broken connection: see `flaps`, and `make fuzz`"
FLOODED = "`make bench NAME=flood` floods the port with unauthenticated connections"
NO_DIRECTION = "a port has no such state; for one direction, see `hangs`"
DISK_FLAPS = "files do not come and go by themselves; see `flaps` of the disk"
USER_CODE = "it runs the user's code, and taskd cannot tell that from a long task; `--timeout` is the limit"

RUNNING = MayFail.RUNNING
UNPACKED_FILE = "worker/cache/data-*/**/set/0"


def process_row(machine: str, find: Finder) -> Row:
    """Return the row for a process that taskd starts and replaces."""
    return Row(
        gone=Killed(machine, find),
        hangs=Stopped(machine, find),
        full=OutOfDescriptors(machine, find),
        read_only=STORES_NOTHING,
        damaged=CRASHES,
        flaps=Flapping(Killed(machine, find, is_required=False)),
    )


def daemon_row(machine: str) -> Row:
    return process_row(machine, daemon)._replace(gone=DaemonGone(machine), flaps=Flapping(DaemonGone(machine)))


def machine_row(machine: str) -> Row:
    """Return the row for a whole machine."""
    return Row(
        gone=SwitchedOff(machine),
        hangs=Frozen(machine),
        full="it would exhaust the test host's memory or PIDs; see `make test-guest`",
        read_only=SEE_ITS_DISK,
        damaged=SEE_ITS_DISK,
        flaps=Flapping(Frozen(machine)),
    )


def scheduler_disk_row(machine: str) -> Row:
    return Row(
        gone=UntilNewDisk(Deleted(machine, "scheduler/*")),
        hangs=Hanging(machine, "scheduler"),
        full=Full(machine, "scheduler"),
        read_only=DiskError(machine, "scheduler"),
        damaged="see the rows of the database and of the file store",
        flaps=Flapping(Hanging(machine, "scheduler")),
        power_cut=PowerCut((machine,)),
    )


def link_row(machine: str, other: str) -> Row:
    return Row(
        gone=CablePulled(machine),
        hangs=OneWay(machine, other),
        full=Congested(machine),
        read_only=NO_DIRECTION,
        damaged=AUTHENTICATED,
        flaps=Flapping(CablePulled(machine), bad_s=8, good_s=4),
    )


def port_row(machine: str, server: str, number: int) -> Row:
    return Row(
        gone=PortClosed(machine, server, number),
        hangs=PortSilent(machine, server, number),
        full=FLOODED,
        read_only=NO_DIRECTION,
        damaged=AUTHENTICATED,
        flaps=Flapping(PortSilent(machine, server, number)),
    )


def unix_socket_row(gone: Cell) -> Row:
    return Row(
        gone=gone,
        hangs="see `hangs` of the process that listens there",
        full="see `full` of the process that listens there",
        read_only="a socket works on a read-only disk",
        damaged="a socket has no content",
        flaps="a deleted socket does not come back by itself",
    )


def clock_row(machine: str) -> Row:
    return Row(
        gone=DeadClockBattery(machine),
        hangs="the kernel's clock stops only with the whole machine: see that row",
        full=STORES_NOTHING,
        read_only="taskd never sets the clock",
        damaged=[ClockJump(machine, 30 * DAY_S, variant="ahead"), ClockJump(machine, -30 * DAY_S, variant="behind")],
        flaps=Flapping(ClockJump(machine, 3600)),
    )


def omitted_row(reason: str) -> Row:
    return Row(*[reason] * len(Row._fields))


TABLE = {
    # -- Machines and processes ----------------------------------------------------------------------------------------
    "leader_machine": machine_row(LEADER),
    "worker_machine": machine_row(WORKER),
    "leader": daemon_row(LEADER),
    "standby": daemon_row(STANDBY),
    "worker": daemon_row(WORKER),
    "leader_store_process": process_row(LEADER, store_process),
    "standby_store_process": process_row(STANDBY, store_process),
    "leader_file_server": process_row(LEADER, file_server),
    "standby_file_server": process_row(STANDBY, file_server),
    "worker_file_server": process_row(WORKER, file_server),
    "supervisor": process_row(WORKER, supervisor),
    "shim": process_row(WORKER, shims),
    "curve_process": omitted_row("no task depends on it; tests/e2e/test_curves.py kills it"),
    "handler_process": Row(
        gone=BeforeHandlerCall(Killed(WORKER, handler_processes)),
        hangs=BeforeHandlerCall(Stopped(WORKER, handler_processes)),
        full="the user's handler gets the error, and its task fails",
        read_only=STORES_NOTHING,
        damaged=CRASHES,
        flaps="a call whose process dies fails, as a command that crashes does",
    ),
    "uv": Row(
        gone=Installing(Killed(WORKER, named("uv"))),
        hangs=Installing(Stopped(WORKER, named("uv"))),
        full=Installing(Full(WORKER, "worker", free_bytes=3 * MIB)),  # its disk
        read_only=Installing(ReadOnly(WORKER, "worker/cache")),
        damaged=CRASHES,
        flaps="it runs only before a task starts: see `gone`",
        power_cut=PowerCutWhileInstalling(),
    ),
    "micromamba": Row(
        gone=CreatingWithConda(Killed(WORKER, named("micromamba"))),
        hangs=CreatingWithConda(Stopped(WORKER, named("micromamba"))),
        full=CreatingWithConda(Full(WORKER, "worker", free_bytes=3 * MIB)),  # its disk
        read_only=CreatingWithConda(ReadOnly(WORKER, "worker/cache")),
        damaged=CRASHES,
        flaps="it runs only before a task starts: see `gone`",
        power_cut=CreatingWithConda(PowerCut((WORKER,))),
    ),
    "command": omitted_row(USER_CODE),
    "executor_process": omitted_row(USER_CODE),
    "http_process": omitted_row("a sweep with files makes no HTTP calls: see call_table.py"),
    "nvidia_smi": omitted_row("a sweep needs no GPU; see tests/install/test_booted_gpus.py"),
    # -- Disks and directories -----------------------------------------------------------------------------------------
    "leader_disk": scheduler_disk_row(LEADER)._replace(
        power_cut=[PowerCut((LEADER,), variant="alone"), PowerCut((LEADER, STANDBY, WORKER), variant="whole_lab")]
    ),
    "standby_disk": scheduler_disk_row(STANDBY),
    "leader_database": Row(
        gone=[
            Deleted(LEADER, "scheduler/taskd.db*", variant="while_it_runs", reported_as="database"),
            ThenRestarted(Deleted(LEADER, "scheduler/taskd.db*"), variant="then_restarted"),
        ],
        hangs=SEE_ITS_DISK,
        full=SEE_ITS_DISK,
        read_only=SEE_ITS_DISK,
        damaged=UntilNewDisk(Scrambled(LEADER, "scheduler/taskd.db*")),
        flaps=DISK_FLAPS,
    ),
    "standby_database": Row(
        gone=UntilRestarted(Deleted(STANDBY, "scheduler/taskd.db*"), reported_as="node_lost"),
        hangs=SEE_ITS_DISK,
        full=SEE_ITS_DISK,
        read_only=SEE_ITS_DISK,
        damaged="same as the leader's database",
        flaps=DISK_FLAPS,
    ),
    "file_store": Row(
        gone=Deleted(LEADER, "scheduler/files"),
        hangs=Hanging(LEADER, "scheduler/files"),
        full=[Full(LEADER, "scheduler/files", variant="disk"), StoreOverLimit(LEADER, variant="files_max")],
        read_only=ReadOnly(LEADER, "scheduler/files"),
        damaged=[
            StoredArchivesDamaged((LEADER,), variant="leader"),
            StoredArchivesDamaged((LEADER, STANDBY), variant="both", may_fail=MayFail.ALL),
        ],
        flaps=Flapping(ReadOnly(LEADER, "scheduler/files")),
    ),
    "worker_disk": Row(
        gone=UntilNewDisk(Deleted(WORKER, "worker/*"), may_fail=RUNNING),
        hangs=Hanging(WORKER, "worker"),
        full=[
            Full(WORKER, "worker", variant="nothing_free", may_fail=RUNNING),
            Full(WORKER, "worker", free_bytes=200 * MIB, variant="200MiB_free"),
            Full(
                WORKER,
                "worker",
                free_bytes=30 * MIB,
                workload=SweepWorkload(data_bytes=20 * MIB),
                variant="no_space_to_unpack",
            ),
        ],
        read_only=DiskError(WORKER, "worker", may_fail=RUNNING),
        damaged="see the rows of the journal, the archive cache and the unpacked data",
        flaps=Flapping(Hanging(WORKER, "worker")),
        power_cut=PowerCut((WORKER,)),  # with archives and unpacked data in its caches
    ),
    "journal": Row(
        gone=ThenRestarted(Deleted(WORKER, "worker/journal")),
        hangs=SEE_ITS_DISK,
        full=SEE_ITS_DISK,
        read_only=SEE_ITS_DISK,
        damaged=UntilNewDisk(ThenRestarted(Scrambled(WORKER, "worker/journal"))),
        flaps=DISK_FLAPS,
    ),
    "archive_cache": Row(
        gone=Deleted(WORKER, "worker/files"),
        hangs=Hanging(WORKER, "worker/files"),
        full=Full(WORKER, "worker/files"),
        read_only=ReadOnly(WORKER, "worker/files"),
        damaged=[
            Overwritten(WORKER, "worker/files/*", variant="changed"),
            Truncated(WORKER, "worker/files/*", variant="cut_short"),
        ],
        flaps=Flapping(ReadOnly(WORKER, "worker/files")),
    ),
    "unpacked_data": Row(
        gone=Deleted(WORKER, "worker/cache"),
        hangs=Hanging(WORKER, "worker/cache"),
        full=Full(WORKER, "worker/cache"),
        read_only=ReadOnly(WORKER, "worker/cache"),
        damaged=[
            AfterDataCheckInterval(Deleted(WORKER, UNPACKED_FILE), variant="file_missing"),
            AfterDataCheckInterval(Overwritten(WORKER, UNPACKED_FILE), variant="changed"),
        ],
        flaps=DISK_FLAPS,
    ),
    "task_directories": Row(
        gone=UntilReboot(Deleted(WORKER, "worker/tasks"), may_fail=RUNNING),
        hangs=Hanging(WORKER, "worker/tasks"),
        full=Full(WORKER, "worker/tasks", may_fail=RUNNING),
        read_only=ReadOnly(WORKER, "worker/tasks"),
        damaged="a command owns its directory, so taskd cannot tell corruption from the command's own changes",
        flaps=DISK_FLAPS,
    ),
    "output": Row(
        gone=UntilReboot(Deleted(WORKER, "worker/running"), may_fail=RUNNING),
        hangs=Hanging(WORKER, "worker/running"),
        full=Full(WORKER, "worker/running", may_fail=RUNNING),
        read_only=ReadOnly(WORKER, "worker/running"),
        damaged="output has no checksum, so taskd cannot detect corruption",
        flaps=DISK_FLAPS,
    ),
    "software": Row(
        gone=MovedAway(WORKER, "software/lab"),
        hangs=Hanging(WORKER, "software"),
        full="taskd only reads it",
        read_only="taskd only reads it",
        damaged="taskd does not know what belongs in this directory",
        flaps="a command finds its programs itself, so taskd cannot help one that has already started",
    ),
    "shared_directory": Row(
        gone=[NotMounted(WORKER, variant="empty"), NotMounted(WORKER, is_in_fstab=True, variant="late")],
        hangs="a command that has started blocks as it would outside taskd. Before it starts, same as `software`",
        full="only commands write there, and they get the error",
        read_only="only commands write there, and they get the error",
        damaged="taskd does not know what belongs in this directory",
        flaps="a command opens its files itself, so taskd cannot help one that has already started",
    ),
    "secret": Row(
        gone=WithSecret(MovedAway(WORKER, "secrets/token"), workload=on_both_workers(WithSecret.workload)),
        hangs=WithSecret(Hanging(WORKER, "secrets")),
        full="taskd only reads it",
        read_only="taskd only reads it",
        damaged="taskd does not know the right value",
        flaps=DISK_FLAPS,
    ),
    "client_disk": omitted_row("`taskd fetch` reports the error: see tests/e2e/test_files.py")._replace(
        power_cut=PowerCutAfterFetch()
    ),
    "settings_and_key": omitted_row("they are read only at a start or a reload: see tests/e2e/test_problems.py"),
    # -- Sockets, links and ports --------------------------------------------------------------------------------------
    "api_socket": unix_socket_row("only clients use it, and they immediately report that no daemon is responding"),
    "worker_files_socket": unix_socket_row(MovedAway(WORKER, "files-worker.sock")),
    "leader_files_socket": unix_socket_row(MovedAway(LEADER, "files-scheduler.sock")),
    "supervisor_socket": unix_socket_row(ThenRestarted(Deleted(WORKER, "worker/tasks.sock"))),
    "leader_link": link_row(LEADER, WORKER),
    "standby_link": link_row(STANDBY, LEADER),
    "worker_link": link_row(WORKER, LEADER)._replace(
        # With the link up a third of the time, this sweep cannot finish in time, so the worker must be reported.
        flaps=Flapping(CablePulled(WORKER), bad_s=8, good_s=4, workload=SweepWorkload(task_count=70, task_s=1.0))
    ),
    "leader_cluster_port": port_row(WORKER, LEADER, CLUSTER_PORT),
    "standby_cluster_port": port_row(WORKER, STANDBY, CLUSTER_PORT),
    "leader_files_port": port_row(WORKER, LEADER, FILES_PORT),
    "standby_files_port": port_row(LEADER, STANDBY, FILES_PORT),
    "https_port": omitted_row("only clients use it, and they report its errors: see tests/e2e/test_remote.py"),
    # -- Services ------------------------------------------------------------------------------------------------------
    "mdns": Row(
        gone=NoMulticast(WORKER),
        hangs="it has no connections, so this is the same as `gone`",
        full=STORES_NOTHING,
        read_only=STORES_NOTHING,
        damaged="a wrong announcement is a wrong address: see the row of DNS",
        flaps="it is only needed to find a scheduler: see `gone`",
    ),
    "dns": Row(
        gone=NameServer(WORKER, DnsMode.NXDOMAIN),
        hangs=NameServer(WORKER, DnsMode.NO_RESPONSE),
        full=STORES_NOTHING,
        read_only="taskd only reads it",
        damaged=NameServer(WORKER, DnsMode.WRONG_ADDRESS),
        flaps="it is only needed to find a scheduler: see `gone`",
    ),
    "user_directory": Row(
        gone="the system then reports that a user does not exist, and taskd cannot tell that from a deleted account",
        hangs=[
            HangingUserDirectory(LEADER, variant="leader", reported_as="user_directory"),
            HangingUserDirectory(WORKER, variant="worker", reported_as="user_directory"),
        ],
        full="taskd only reads it",
        read_only="taskd only reads it",
        damaged="as `gone`",
        flaps="cached lookups remain in use: see `hangs`",
    ),
    "package_index": Row(
        gone="the task fails with uv's message, because taskd cannot tell this from a package that does not exist",
        hangs=Installing(),
        full="taskd only reads it",
        read_only="taskd only reads it",
        damaged="as `gone`",
        flaps="as `gone`",
    ),
    "leader_clock": clock_row(LEADER),
    "worker_clock": clock_row(WORKER),
    "postgresql": Row(
        gone=DatabaseCrashed(),
        hangs=[DatabaseFrozen(variant="for_a_while"), FrozenUntilFailover(variant="failover")],
        full="PostgreSQL then stops or rejects writes: see `gone` and `read_only`",
        read_only=DatabaseReadOnly(),
        damaged="its repair is a restore of PostgreSQL; for lost commits, see tests/postgres/test_shared.py",
        flaps=Flapping(DatabaseCrashed()),
    ),
}

# The faults that `-m sample` runs: each injection mechanism, and states that once went undetected.
SAMPLE = {
    "leader_machine-gone",
    "leader_store_process-hangs",
    "worker_file_server-hangs",
    "supervisor-gone",
    "uv-full",
    "uv-power_cut",
    "client_disk-power_cut",
    "leader_disk-read_only",
    "worker_disk-full-200MiB_free",
    "archive_cache-damaged-changed",
    "unpacked_data-damaged-file_missing",
    "software-gone",
    "software-hangs",
    "shared_directory-gone-late",
    "worker_link-flaps",
    "leader_files_port-gone",
    "dns-hangs",
    "leader_clock-damaged-ahead",
    "postgresql-hangs-failover",
}


def cells(table: Mapping[str, Row]) -> Iterator[tuple[str, Cell]]:
    """Yield each cell with its name, ROW-COLUMN."""
    for name, row in table.items():
        for column, cell in row._asdict().items():
            yield f"{name}-{column}", cell


def faults(table: Mapping[str, Row]) -> Iterator[tuple[str, Fault]]:
    """Yield each fault with its name: the cell's name, plus the variant if the cell has several faults."""
    for name, cell in cells(table):
        if isinstance(cell, Fault):
            yield name, cell
        elif isinstance(cell, list):
            yield from ((f"{name}-{fault.variant}", fault) for fault in cell)
