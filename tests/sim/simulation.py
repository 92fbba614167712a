"""One simulation: machines, network and clients, all derived from one seed."""

from collections import Counter
from collections.abc import Callable
from typing import Any

from taskd.core import effects as fx
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.privilege_guards import privilege_guard_labels
from taskd.core.tasks.spec import to_milli_units
from taskd.protocol import messages as msg
from taskd.scheduler.leader import arrays as arrays_module
from tests.sim.absences import Absences
from tests.sim.adoptions import SimulatedAdoptions
from tests.sim.clients import Clients
from tests.sim.clocks import Clocks
from tests.sim.disk import Database
from tests.sim.engine import Engine
from tests.sim.host import UTC_S, Host
from tests.sim.invariants import InvariantChecker
from tests.sim.network import NetworkLink
from tests.sim.partitions import Partitions
from tests.sim.payloads import Payloads
from tests.sim.placement import MEMORY, Placement
from tests.sim.processes import Plan
from tests.sim.results import Results
from tests.sim.schedules import SimulatedSchedules
from tests.sim.services import Services
from tests.sim.shared import SharedDatabase
from tests.sim.shortages import Shortages
from tests.sim.snapshots import SimulatedSnapshots
from tests.sim.tenants import Tenants
from tests.sim.trace_format import brief

RESTART_S = (0.1, 1.0)  # The service manager's restart delay.
TICK_S = 0.0003  # The maximum delay from an event to its effects.
LINE_CHARS_MAX = 400


class Simulation:
    """The whole simulated cluster. Create hosts with `add`; faults and scripts drive the rest."""

    def __init__(self, seed: int, *, is_traced: bool = False) -> None:
        self.seed = seed
        self.engine = Engine(seed)
        self.hosts: list[Host] = []
        self.checker = InvariantChecker(self)
        self.clients = Clients(self)
        self.schedules = SimulatedSchedules(self)
        self.tenants = Tenants(self)
        self.placement = Placement(self)
        self.services = Services(self)
        self.clocks = Clocks(self)
        self.absences = Absences(self)
        self.results = Results(self)
        self.payloads = Payloads(self)
        self.snapshots = SimulatedSnapshots(self)
        self.shortages = Shortages(self)
        self.adoptions = SimulatedAdoptions(self)
        self.partitions = Partitions(self)
        self.plans: dict[bytes, Plan] = {}
        self.faults: Counter[str] = Counter()
        self.is_healed = False  # No more faults are injected.
        self.is_traced = is_traced
        self.lines: list[str] = []
        self.on_log: Callable[[Host, fx.Log], None] | None = None
        # Parameters.
        self.is_byte_level = False
        self.page = 500  # Rows per database read.
        self.recent_max = 50_000  # How many changed tasks a scheduler tracks.
        self.tick_s = TICK_S
        self.work_s = 0.5  # The mean attempt duration.
        self.longest_run_s = 0.0  # The longest duration of the commands that outlast the faults.
        self.poison = 0.0  # The probability that a failing task crashes its worker.
        self.heals_at = 0.0  # When fault injection stops.
        self.clock_error_s = 0.0  # The largest clock error so far.
        self.link_latency_s = (0.0005, 0.0005)  # Delay and jitter.
        self.shared: SharedDatabase | None = None  # Used by all schedulers, if set.
        self.set_array_window(8000, 1000)
        self._links: dict[tuple[int, int], NetworkLink] = {}
        self._ids = 0

    def set_array_window(self, window: int, batch: int) -> None:
        """Set the maximum number of unfinished tasks per array, and the materialization batch size.

        This patches constants of the core, so only one simulation can run at a time.
        """
        arrays_module.WINDOW, arrays_module.BATCH = window, batch

    # -- Building ------------------------------------------------------------------------------------------------------

    def add(self, node_id: int, *roles: msg.Role, settings: SchedulerSettings | None = None, slots: int = 2) -> Host:
        """Add a machine without starting it."""
        labels = privilege_guard_labels(holds_scheduler_key="scheduler" in roles, is_root=False)
        offer = msg.Offer(
            slots, {"cpus": to_milli_units(slots), "memory": MEMORY}, labels, ("command", "http", "notify")
        )
        offer = self.services.with_services(self.placement.with_gpus(offer))
        host = Host(self, len(self.hosts), node_id, roles, settings or SchedulerSettings(), offer)
        for other in self.hosts:
            for pair in ((host.index, other.index), (other.index, host.index)):
                self._links[pair] = NetworkLink(self.engine, *self.link_latency_s)
        self.hosts.append(host)
        return host

    def new_database(self) -> Database:
        return Database(self.engine.random.getrandbits(128).to_bytes(16, "big"), self.page)

    def share_database(self) -> None:
        """Make all schedulers that are added later use one database."""
        self.shared = SharedDatabase(bytes(16), self.page)

    def new_id(self) -> bytes:
        """Return a new UUIDv7 submission ID. IDs increase monotonically."""
        self._ids += 1
        return self._ids.to_bytes(6) + b"\x70\0" + self.engine.random.getrandbits(64).to_bytes(8)

    def plan_of(self, task_id: bytes) -> Plan:
        return self.plans.get(task_id) or Plan()

    # -- Queries -------------------------------------------------------------------------------------------------------

    @property
    def utc_s(self) -> float:
        """True UTC."""
        return self.engine.now + UTC_S

    def link(self, one: Host, other: Host) -> NetworkLink:
        """Return the link from `one` to `other`."""
        return self._links[one.index, other.index]

    def links(self) -> list[NetworkLink]:
        return list(self._links.values())

    @property
    def members(self) -> list[Host]:
        """The machines that belong to the cluster permanently."""
        return [host for host in self.hosts if not host.is_retired]

    @property
    def schedulers(self) -> list[Host]:
        return [host for host in self.members if host.is_scheduler]

    def is_id_shared(self, node_id: int) -> bool:
        """Whether two machines have this node ID, due to a misconfiguration."""
        return sum(host.node_id == node_id for host in self.hosts) > 1

    def leaders(self) -> list[Host]:
        """Return the running schedulers that consider themselves the leader."""
        return [host for host in self.schedulers if host.is_up and host.leader == host.node_id]

    # -- Events --------------------------------------------------------------------------------------------------------

    def restart_later(self, host: Host, delay_s: float | None = None) -> None:
        """Restart a daemon after a delay, as the service manager would."""
        if delay_s is None:
            delay_s = self.engine.random.uniform(*RESTART_S)
        self.engine.after(delay_s, self._restart, host)

    def _restart(self, host: Host) -> None:
        if not host.is_retired:
            host.start()

    def on_exit(self, host: Host, status: int) -> None:
        """Schedule the restart of a daemon that exited, by the service manager or by the operator who stopped it."""
        self.restart_later(host, host.stopped_for_s if status == 0 else None)

    def lose_database(self, host: Host, new: Database) -> None:
        """Replace the disk of a stopped machine."""
        self.checker.on_database_lost(host, new)
        self.results.on_database_lost(host)
        host.lost_ids.update(dict.fromkeys(host.database.rows))
        host.database = new

    def heal(self) -> None:
        """Stop injecting faults, and repair all links, daemons and disks."""
        self.is_healed = True
        for link in self._links.values():
            link.cuts = 1
            link.heal()
            link.cuts = 0
            link.delay_s, link.jitter_s = self.link_latency_s
        for host in self.members:
            host.is_full = host.fails_commit = host.fails_read = False
            host.effects_left, host.dies_at_commit = None, ""
            host.commit_s, host.read_s = 0.002, 0.0
            if host.paused_since is not None:
                host.resume(host.boot, host.pauses)
            if not host.is_up:
                self.restart_later(host, 0.1 * self.engine.random.random())
        self.clocks.correct_all()
        self.schedules.remove_all()
        self.tenants.reset_queues()
        for node_id in self.clients.drained:
            for delay_s in (0.0, 12.0, 25.0):  # A drain request may still be in flight.
                self.engine.after(delay_s, self.clients.drain, node_id, None)

    def count_fault(self, kind: str) -> None:
        self.faults[kind] += 1

    def log_trace(self, host: Host, text: str, subject: Any = None) -> None:
        """Append a line to the trace."""
        if self.is_traced:
            detail = "" if subject is None else f" {brief(subject)}"
            self.lines.append(f"{self.engine.now:10.5f} {host.name} {text}{detail}")

    def format_trace(self) -> str:
        return "\n".join(line[:LINE_CHARS_MAX] for line in self.lines)
