"""Simulated clients, which submit, cancel and drain through any node and retry until they succeed.

As in taskd.daemon, the receiving node relays a request to its leader, and resends it with the same IDs after a leader
change.
"""

from typing import TYPE_CHECKING, Any, Literal, get_args

from msgspec import Struct
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks import arrays
from taskd.core.tasks.demand import measure_demand
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import Backoff, Outcome, TaskSpec, encode
from taskd.errors import Conflict, NoLeader, TaskdError, Unavailable
from taskd.protocol import messages as msg
from taskd.protocol.messages import TaskRow
from tests.sim.processes import Plan, StartFailureKind
from tests.sim.rows import spec_of

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

LEADER_WAIT_S = 5.0  # How long a node holds a request while there is no leader.
RETRY_S = 0.2
PART_TASKS = 3  # Longer lists are submitted in parts, as taskd.daemon.task_service does for thousands of tasks.
CLIENT_TIMEOUT_S = 8.0  # Without a response for this long, a client tries another node.
OUTCOMES = (Outcome.EXIT_NONZERO, Outcome.EXCEPTION, Outcome.SIGNAL, Outcome.OOM, Outcome.SPAWN_FAILED)


class ClientRequest(Struct, eq=False):
    """A client's request, which stays the same across retries."""

    number: int
    kind: str  # submit, cancel, drain, forget
    deadline: float
    tasks: list[ev.NewTask] = []
    ids: list[bytes] = []
    node_id: int = 0
    reason: str | None = None
    schedule: tuple[str, dict[str, Any] | None] | None = None  # Name and options; None removes it.
    queue: str = ""
    settings: bytes = b""
    tries: int = 0
    is_done: bool = False
    response: object = None


class ClientResponse(Struct, eq=False):
    """A leader's response to a client request."""

    value: object
    durability: str


class Relay:
    """Handles the calls of one running daemon, from its own clients and relayed by other nodes."""

    def __init__(self, sim: Simulation, host: Host) -> None:
        self.sim = sim
        self.host = host
        self._last_call = 0
        self._serving: dict[int, tuple[ClientRequest, tuple[int, int] | None]] = {}
        self._later_parts: dict[
            int, tuple[int, list[ev.NewTask]]
        ] = {}  # Remaining parts of submissions, by the call of the preceding part.
        self._runs: dict[int, ClientRequest] = {}  # Scheduled runs.
        self._relayed: dict[int, tuple[int, ClientRequest]] = {}
        self._waiting: dict[ClientRequest, None] = {}

    @property
    def pending_count(self) -> int:
        """The number of calls that the node has not responded to yet."""
        return len(self._serving) + len(self._runs)

    # -- Local clients -------------------------------------------------------------------------------------------------

    def handle(self, request: ClientRequest) -> None:
        """Serve a local client's request, relay it to the leader, or hold it until there is one."""
        leader = self.host.leader
        if leader is None:
            self._wait_for_leader(request)
        elif leader == self.host.node_id:
            self._serve(request, None)
        else:
            self._last_call += 1
            call = self._last_call
            message = msg.Request(call, "user", True, "POST", str(request.number), b"", True)
            if self.host.send_call(leader, message):
                self._relayed[call] = (leader, request)
            else:
                self._wait_for_leader(request)

    def _wait_for_leader(self, request: ClientRequest) -> None:
        self._waiting[request] = None
        self._call_later(LEADER_WAIT_S, self._reject, request)

    def _call_later(self, delay_s: float, action, request: ClientRequest) -> None:
        self.sim.engine.after(delay_s, self.host.deliver_to_boot, self.host.boot, action, request)

    def _reject(self, request: ClientRequest) -> None:
        if self._waiting.pop(request, self) is None:
            self.sim.clients.on_response(request, ClientResponse(NoLeader(), ""))

    def _retry(self, request: ClientRequest) -> None:
        if self._waiting.pop(request, self) is None:
            self.handle(request)

    def on_follow(self) -> None:
        """Retry the held requests once there is a leader."""
        if self.host.leader is not None:
            for request in list(self._waiting):
                self._retry(request)

    def on_peer_lost(self, node_id: int) -> None:
        """Retry the requests that were relayed to the lost peer, and drop the responses owed to it."""
        for call, (leader, request) in list(self._relayed.items()):
            if leader == node_id:
                del self._relayed[call]
                self._wait_for_leader(request)
                self._call_later(RETRY_S, self._retry, request)
        for call, (_, origin) in list(self._serving.items()):
            if origin is not None and origin[0] == node_id:
                self._serving[call] = (self._serving[call][0], (0, 0))

    def die(self) -> None:
        """Break the connections of all local clients because the daemon died."""
        for request in [*self._waiting, *(request for _, request in self._relayed.values())]:
            self.sim.clients.on_disconnected(request)
        for request, origin in self._serving.values():
            if origin is None:
                self.sim.clients.on_disconnected(request)

    def _on_response(self, request: ClientRequest, response: ClientResponse) -> None:
        if isinstance(response.value, NoLeader):
            self._wait_for_leader(request)
            self._call_later(RETRY_S, self._retry, request)
        else:
            self.sim.clients.on_response(request, response)

    # -- Serving requests as the leader --------------------------------------------------------------------------------

    def _serve(self, request: ClientRequest, origin: tuple[int, int] | None) -> None:
        if self.host.leader != self.host.node_id:
            return self._respond(request, origin, ClientResponse(NoLeader(), ""))
        self._last_call += 1
        call = self._last_call
        self._serving[call] = (request, origin)
        if request.kind == "cancel":
            return self.host.handle_event(
                ev.CancelRequested(call, request.ids, user=("root", "admin")[request.number % 2])
            )
        if request.kind in ("requeue", "signal", "enter"):
            tasks = self.host.node.scheduler.task_cache.tasks if self.host.node.scheduler is not None else {}
            keys = [key for task_id in request.ids if task_id in tasks and (key := tasks[task_id].key) is not None]
            if request.kind == "enter" and keys:
                return self.host.handle_event(ev.EnterRequested(call, keys[0], "0" * 32))
            if request.kind != "requeue":
                return self.host.handle_event(ev.SignalRequested(call, keys, 10, "all"))
            self.sim.clients.requeued.update(keys)
            return self.host.handle_event(ev.RequeueRequested(call, keys))
        if request.kind == "schedule":
            return self.host.handle_event(self.sim.schedules.event(call, request, self.host))
        if request.kind == "queue":
            return self.host.handle_event(
                ev.MetadataChangeRequested(call, "queue", "", request.queue, request.settings)
            )
        if request.kind == "drain":
            return self.host.handle_event(ev.DrainRequested(call, request.node_id, request.reason))
        if request.kind == "forget":
            return self.host.handle_event(ev.ForgetRequested(call, request.node_id))
        retried_ids = [task.spec.retry_of for task in request.tasks if task.spec.retry_of]
        rows = self.host.database.rows
        # Like the API, check first that the task can be retried. An array can be retried while it is unfinished.
        if not all(
            task_id in rows and (rows[task_id].finished_s or arrays.is_array(task_id)) for task_id in retried_ids
        ):
            del self._serving[call]
            return self._respond(request, origin, ClientResponse(Conflict(), ""))
        return self._submit(call, request.tasks, list_id=call)

    def _submit(self, call: int, tasks: list[ev.NewTask], list_id: int) -> None:
        """Submit one part of a list; the reply triggers the next part.

        Tasks that are already in the store are resubmissions and are skipped. Others may be accepted and finish during
        that lookup.
        """
        host = self.host
        assert host.node.scheduler is not None
        rows, recent_changes = host.database.rows, host.node.scheduler.outbox.recent_changes
        new = [task for task in tasks[:PART_TASKS] if task.id not in rows]
        self._later_parts[call] = list_id, tasks[PART_TASKS:]
        later = [task.spec for task in tasks[PART_TASKS:]]
        rest = measure_demand(later[0].owner, later) if later else None
        read = recent_changes.start_read()

        def submit() -> None:
            host.handle_event(ev.Submitted(call, new, rest, list_id=list_id))
            recent_changes.end_read(read)

        if host.read_s:
            self.sim.engine.after(host.read_s, host.deliver_to_boot, host.boot, submit)
        else:
            submit()

    def submit_run(self, tasks: list[ev.NewTask], run: ScheduledRun) -> None:
        """Submit the tasks of a scheduled run. On failure the leader retries, not a client."""
        self._last_call += 1
        self._runs[self._last_call] = ClientRequest(-1, "submit", 0.0, tasks)
        self.host.handle_event(ev.Submitted(self._last_call, tasks, None, run))

    def on_reply(self, effect: fx.Reply) -> None:
        """Handle the node's reply: submit the next part of the list, or respond to the client."""
        if (run := self._runs.pop(effect.call, None)) is not None:
            self.sim.checker.on_reply(self.host, run, effect)
            return
        found = self._serving.pop(effect.call, None)
        if found is None:
            self.sim.checker.on_second_reply(self.host, effect)
            return
        request, origin = found
        list_id, later = self._later_parts.pop(effect.call, (0, []))
        if later and not isinstance(effect.value, TaskdError):
            self._last_call += 1
            self._serving[self._last_call] = found
            self._submit(self._last_call, later, list_id)
            return
        if later:
            self.host.handle_event(ev.ListEnded(list_id))
        self.sim.checker.on_reply(self.host, request, effect)
        self._respond(request, origin, ClientResponse(effect.value, effect.durability))

    def _respond(self, request: ClientRequest, origin: tuple[int, int] | None, response: ClientResponse) -> None:
        if origin is None:
            self._on_response(request, response)
        elif origin[0]:
            number = self.sim.clients.store_response(response)
            self.host.send_call(origin[0], msg.Response(origin[1], 200, "", str(number).encode(), True))

    def on_message(self, node_id: int, message: msg.Request | msg.Response) -> None:
        """Handle a relayed request, or the response to one that this node relayed."""
        if isinstance(message, msg.Request):
            self._serve(self.sim.clients.requests[int(message.target)], (node_id, message.call))
            return
        relayed = self._relayed.pop(message.call, None)
        if relayed is not None:
            self._on_response(relayed[1], self.sim.clients.responses[int(message.body)])


class Clients:
    """All clients of a simulation."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.requests: list[ClientRequest] = []
        self.responses: list[ClientResponse] = []
        self.ids: list[bytes] = []
        self.cancel_requested: dict[bytes, None] = {}  # Task IDs.
        self.requeued: set[msg.AttemptKey] = set()
        self.drained: dict[int, None] = {}
        self.given_up = 0
        self._open: dict[ClientRequest, None] = {}

    @property
    def open_count(self) -> int:
        """The number of requests that have neither completed nor timed out."""
        return len(self._open)

    def store_response(self, response: ClientResponse) -> int:
        """Store a response and return its index, which is sent over the network in its place."""
        self.responses.append(response)
        return len(self.responses) - 1

    # -- Requests ------------------------------------------------------------------------------------------------------

    def submit(self, count: int, timeout_s: float, host: Host | None = None) -> ClientRequest:
        """Submit `count` tasks with the same spec, each with its own plan."""
        sim = self.sim
        spec = self.draw_spec()
        old = self.find_finished() if len(self.requests) % 6 == 5 else None
        ids = []
        for _ in range(count):
            ids.append(sim.new_id())
            sim.plans[ids[-1]] = self.draw_plan()
        self.ids += ids
        if old is not None:
            old_spec = spec_of(old.spec)
            spec = sim.snapshots.as_retry(
                replace(spec, retry_of=old.id, after=old_spec.after, array_task=old_spec.array_task), old, ids
            )
        spec_bytes = encode(spec)
        tasks = [ev.NewTask(task_id, spec, spec_bytes) for task_id in ids]
        return self._start_request(
            ClientRequest(len(self.requests), "submit", sim.engine.now + timeout_s, tasks=tasks), host
        )

    def find_finished(self) -> TaskRow | None:
        """Return a recent finished task to retry, or None."""
        for host in self.sim.schedulers:
            for task_id in self.ids[-20:]:
                row = host.database.rows.get(task_id)
                if row is not None and row.finished_s and not arrays.is_array(task_id):
                    return row
        return None

    def submit_tasks(self, tasks: list[ev.NewTask], host: Host | None = None, timeout_s: float = 60.0) -> ClientRequest:
        self.ids += [task.id for task in tasks]
        return self._start_request(
            ClientRequest(len(self.requests), "submit", self.sim.engine.now + timeout_s, tasks=tasks), host
        )

    def cancel(self, ids: list[bytes], timeout_s: float = 20.0, host: Host | None = None) -> ClientRequest:
        self.cancel_requested.update(dict.fromkeys(ids))
        return self._start_request(
            ClientRequest(len(self.requests), "cancel", self.sim.engine.now + timeout_s, ids=ids), host
        )

    def interrupt(self, kind: Literal["requeue", "signal", "enter"], ids: list[bytes]) -> ClientRequest:
        """Requeue the active attempts of these tasks, or send them a signal that they ignore."""
        return self._start_request(ClientRequest(len(self.requests), kind, self.sim.engine.now + 1.0, ids=ids), None)

    def drain(
        self, node_id: int, reason: str | None, timeout_s: float = 20.0, host: Host | None = None
    ) -> ClientRequest:
        """Drain a worker, or undrain it if `reason` is None."""
        if reason is not None:
            self.drained[node_id] = None
        deadline = self.sim.engine.now + timeout_s
        return self._start_request(
            ClientRequest(len(self.requests), "drain", deadline, node_id=node_id, reason=reason), host
        )

    def set_schedule(self, name: str, options: dict[str, Any] | None) -> ClientRequest:
        """Add, change or remove a schedule."""
        deadline = self.sim.engine.now + 10.0
        return self._start_request(
            ClientRequest(len(self.requests), "schedule", deadline, schedule=(name, options)), None
        )

    def set_queue(self, queue: str, settings: bytes) -> ClientRequest:
        deadline = self.sim.engine.now + 10.0
        return self._start_request(
            ClientRequest(len(self.requests), "queue", deadline, queue=queue, settings=settings), None
        )

    def forget(self, node_id: int, host: Host | None = None) -> ClientRequest:
        return self._start_request(
            ClientRequest(len(self.requests), "forget", self.sim.engine.now + 20.0, node_id=node_id), host
        )

    def _start_request(self, request: ClientRequest, host: Host | None) -> ClientRequest:
        self.requests.append(request)
        self._open[request] = None
        self._send(request, 0, host)
        return request

    def _send(self, request: ClientRequest, tries: int, host: Host | None = None) -> None:
        if request.is_done or request.tries != tries:
            return
        sim = self.sim
        if sim.engine.now > request.deadline:
            self.given_up += 1
            self._close(request)
            return
        request.tries += 1
        if host is None:
            host = sim.engine.random.choice(sim.hosts)
        if host.is_up:
            host.deliver(host.relay.handle, request)
            sim.engine.after(CLIENT_TIMEOUT_S, self._send, request, request.tries)
        else:
            sim.engine.after(RETRY_S, self._send, request, request.tries)

    def _close(self, request: ClientRequest) -> None:
        request.is_done = True
        self._open.pop(request, None)

    def on_response(self, request: ClientRequest, response: ClientResponse) -> None:
        if request.is_done:
            return
        error = response.value if isinstance(response.value, TaskdError) else None
        if error is not None and (isinstance(error, Unavailable | NoLeader) or error.status in (429, 503, 507)):
            self.sim.engine.after(RETRY_S, self._send, request, request.tries)
            return
        request.response = response
        self._close(request)

    def on_disconnected(self, request: ClientRequest) -> None:
        """Retry after a broken connection, since the request may or may not have been processed."""
        self.sim.engine.after(RETRY_S, self._send, request, request.tries)

    # -- Task generation -----------------------------------------------------------------------------------------------

    def draw_spec(self) -> TaskSpec:
        random = self.sim.engine.random
        utc = self.sim.utc_s
        kind = random.random()
        spec = TaskSpec(
            "http" if random.random() < 0.1 else "command",
            priority=random.randint(-1, 1),
            submitted_s=utc,
            argv=("true",),
            not_before_utc=utc + random.uniform(0.0, 6.0) if kind < 0.12 else 0.0,
            deadline_utc=utc + random.uniform(0.5, 8.0) if 0.12 <= kind < 0.2 else 0.0,
            timeout_s=random.choice((0.3, 1.0)) if 0.2 <= kind < 0.28 else 0.0,
            grace_s=random.choice((0.2, 1.0)),
            retries=random.choice((0, 0, 1, 3)),
            backoff=Backoff(initial_s=0.2, max_s=2.0),
            on_lost="fail" if random.random() < 0.15 else "retry",
            origin="worker" if len(self.requests) % 3 == 1 else "scheduler",
            software=SLURM_JOB if len(self.requests) % 6 == 4 else "",
        )
        return self.sim.placement.vary_spec(self.sim.tenants.vary_spec(self.sim.payloads.vary_spec(spec)))

    def draw_plan(self, scale: float = 1.0) -> Plan:
        """Generate the durations and outcomes of a task's attempts."""
        random = self.sim.engine.random
        scale *= self.sim.work_s
        durations = tuple(min(random.expovariate(1.0), 3.0) * scale for _ in range(3))
        if random.random() < 0.7:
            return self.sim.payloads.with_reports(Plan(durations))
        outcomes = tuple(random.choice((Outcome.OK, *OUTCOMES)) for _ in range(3))
        # A poison task kills its worker either fewer times than the crash limit, or indefinitely.
        kills = random.choice((1, 2, 9)) if random.random() < self.sim.poison else 0
        plan = Plan(durations, outcomes, random.random() < 0.8, kills)
        if self.sim.seed % 10 == 2:  # Only in some simulations, because a hanging attempt takes a minute.
            plan.start_failures = tuple(
                random.choices(get_args(StartFailureKind), (10, 10, 1, 1), k=random.randint(0, 2))
            )
        return self.sim.payloads.with_reports(plan)
