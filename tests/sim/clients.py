"""Simulated clients, which submit, cancel and drain through any node and retry until they succeed.

As in taskd.daemon, the receiving node relays a request to its leader, and resends it with the same IDs after a leader
change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, get_args

from msgspec import Struct
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks import arrays
from taskd.core.tasks.demand import demand_of
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import Backoff, Outcome, TaskSpec, encode
from taskd.errors import Conflict, NoLeader, TaskdError, Unavailable
from taskd.protocol import messages as msg
from taskd.protocol.messages import TaskRow
from tests.sim.rows import spec_of
from tests.sim.work import Obstacle, Plan

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.world import World

LEADER_WAIT_S = 5.0  # How long a node holds a request while there is no leader.
AGAIN_S = 0.2
PART_TASKS = 3  # Longer lists are submitted in parts, as taskd.daemon.task_service does for thousands of tasks.
PATIENCE_S = 8.0  # Without a response for this long, a client tries another node.
OUTCOMES = (Outcome.EXIT_NONZERO, Outcome.EXCEPTION, Outcome.SIGNAL, Outcome.OOM, Outcome.SPAWN_FAILED)


class Wish(Struct, eq=False):
    """A client's request, which stays the same across retries."""

    number: int
    kind: str  # submit, cancel, drain, forget
    gives_up_at: float
    tasks: list[ev.NewTask] = []
    ids: list[bytes] = []
    node_id: int = 0
    reason: str | None = None
    schedule: tuple[str, dict[str, Any] | None] | None = None  # Name and options; None removes it.
    queue: str = ""
    settings: bytes = b""
    tries: int = 0
    is_done: bool = False
    answer: object = None


class Answer(Struct, eq=False):
    """A leader's response to a client request."""

    value: object
    durability: str


class Relay:
    """Handles the calls of one running daemon, from its own clients and relayed by other nodes."""

    def __init__(self, world: World, host: Host) -> None:
        self.world = world
        self.host = host
        self._last_call = 0
        self._serving: dict[int, tuple[Wish, tuple[int, int] | None]] = {}
        self._later_parts: dict[
            int, tuple[int, list[ev.NewTask]]
        ] = {}  # Remaining parts of submissions, by the call of the preceding part.
        self._runs: dict[int, Wish] = {}  # Scheduled runs.
        self._asked: dict[int, tuple[int, Wish]] = {}
        self._waiting: dict[Wish, None] = {}

    @property
    def unanswered_count(self) -> int:
        """The number of calls that the node has not responded to yet."""
        return len(self._serving) + len(self._runs)

    # -- Local clients -------------------------------------------------------------------------------------------------

    def take(self, wish: Wish) -> None:
        """Serve a local client's request, relay it to the leader, or hold it until there is one."""
        leader = self.host.leader
        if leader is None:
            self._wait(wish)
        elif leader == self.host.node_id:
            self._serve(wish, None)
        else:
            self._last_call += 1
            call = self._last_call
            request = msg.Request(call, "user", True, "POST", str(wish.number), b"", True)
            if self.host.send_call(leader, request):
                self._asked[call] = (leader, wish)
            else:
                self._wait(wish)

    def _wait(self, wish: Wish) -> None:
        self._waiting[wish] = None
        self._later(LEADER_WAIT_S, self._refuse, wish)

    def _later(self, delay_s: float, action, wish: Wish) -> None:  # type: ignore[no-untyped-def]
        self.world.engine.after(delay_s, self.host.hear_as, self.host.boot, action, wish)

    def _refuse(self, wish: Wish) -> None:
        if self._waiting.pop(wish, self) is None:
            self.world.clients.on_answer(wish, Answer(NoLeader(), ""))

    def _again(self, wish: Wish) -> None:
        if self._waiting.pop(wish, self) is None:
            self.take(wish)

    def on_follow(self) -> None:
        """Retry the held requests once there is a leader."""
        if self.host.leader is not None:
            for wish in list(self._waiting):
                self._again(wish)

    def on_peer_lost(self, node_id: int) -> None:
        """Retry the requests that were relayed to the lost peer, and drop the responses owed to it."""
        for call, (asked, wish) in list(self._asked.items()):
            if asked == node_id:
                del self._asked[call]
                self._wait(wish)
                self._later(AGAIN_S, self._again, wish)
        for call, (_, origin) in list(self._serving.items()):
            if origin is not None and origin[0] == node_id:
                self._serving[call] = (self._serving[call][0], (0, 0))

    def die(self) -> None:
        """Break the connections of all local clients because the daemon died."""
        for wish in [*self._waiting, *(wish for _, wish in self._asked.values())]:
            self.world.clients.on_broken(wish)
        for wish, origin in self._serving.values():
            if origin is None:
                self.world.clients.on_broken(wish)

    def _hear_answer(self, wish: Wish, answer: Answer) -> None:
        if isinstance(answer.value, NoLeader):
            self._wait(wish)
            self._later(AGAIN_S, self._again, wish)
        else:
            self.world.clients.on_answer(wish, answer)

    # -- Serving requests as the leader --------------------------------------------------------------------------------

    def _serve(self, wish: Wish, origin: tuple[int, int] | None) -> None:
        if self.host.leader != self.host.node_id:
            return self._give(wish, origin, Answer(NoLeader(), ""))
        self._last_call += 1
        call = self._last_call
        self._serving[call] = (wish, origin)
        if wish.kind == "cancel":
            return self.host.tell(ev.CancelRequested(call, wish.ids, user=("root", "admin")[wish.number % 2]))
        if wish.kind in ("requeue", "signal", "enter"):
            tasks = self.host.node.scheduler.task_cache.tasks if self.host.node.scheduler is not None else {}
            keys = [key for task_id in wish.ids if task_id in tasks and (key := tasks[task_id].key) is not None]
            if wish.kind == "enter" and keys:
                return self.host.tell(ev.EnterRequested(call, keys[0], "0" * 32))
            if wish.kind != "requeue":
                return self.host.tell(ev.SignalRequested(call, keys, 10, "all"))
            self.world.clients.requeued.update(keys)
            return self.host.tell(ev.RequeueRequested(call, keys))
        if wish.kind == "schedule":
            return self.host.tell(self.world.schedules.event(call, wish, self.host))
        if wish.kind == "queue":
            return self.host.tell(ev.MetadataChangeRequested(call, "queue", "", wish.queue, wish.settings))
        if wish.kind == "drain":
            return self.host.tell(ev.DrainRequested(call, wish.node_id, wish.reason))
        if wish.kind == "forget":
            return self.host.tell(ev.ForgetRequested(call, wish.node_id))
        repeated = [task.spec.retry_of for task in wish.tasks if task.spec.retry_of]
        rows = self.host.database.rows
        # Like the API, check first that the task can be retried. An array can be retried while it is unfinished.
        if not all(task_id in rows and (rows[task_id].finished_s or arrays.is_array(task_id)) for task_id in repeated):
            del self._serving[call]
            return self._give(wish, origin, Answer(Conflict(), ""))
        return self._submit(call, wish.tasks, list_id=call)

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
        rest = demand_of(later[0].owner, later) if later else None
        read = recent_changes.begin_read()

        def take() -> None:
            host.tell(ev.Submitted(call, new, rest, list_id=list_id))
            recent_changes.end_read(read)

        if host.read_s:
            self.world.engine.after(host.read_s, host.hear_as, host.boot, take)
        else:
            take()

    def submit_run(self, tasks: list[ev.NewTask], run: ScheduledRun) -> None:
        """Submit the tasks of a scheduled run. On failure the leader retries, not a client."""
        self._last_call += 1
        self._runs[self._last_call] = Wish(-1, "submit", 0.0, tasks)
        self.host.tell(ev.Submitted(self._last_call, tasks, None, run))

    def on_reply(self, effect: fx.Reply) -> None:
        """Handle the node's reply: submit the next part of the list, or respond to the client."""
        if (run := self._runs.pop(effect.call, None)) is not None:
            self.world.checker.on_reply(self.host, run, effect)
            return
        found = self._serving.pop(effect.call, None)
        if found is None:
            self.world.checker.on_second_reply(self.host, effect)
            return
        wish, origin = found
        list_id, later = self._later_parts.pop(effect.call, (0, []))
        if later and not isinstance(effect.value, TaskdError):
            self._last_call += 1
            self._serving[self._last_call] = found
            self._submit(self._last_call, later, list_id)
            return
        if later:
            self.host.tell(ev.ListEnded(list_id))
        self.world.checker.on_reply(self.host, wish, effect)
        self._give(wish, origin, Answer(effect.value, effect.durability))

    def _give(self, wish: Wish, origin: tuple[int, int] | None, answer: Answer) -> None:
        if origin is None:
            self._hear_answer(wish, answer)
        elif origin[0]:
            number = self.world.clients.put_answer(answer)
            self.host.send_call(origin[0], msg.Response(origin[1], 200, "", str(number).encode(), True))

    def on_message(self, node_id: int, message: msg.Request | msg.Response) -> None:
        """Handle a relayed request, or the response to one that this node relayed."""
        if isinstance(message, msg.Request):
            self._serve(self.world.clients.wishes[int(message.target)], (node_id, message.call))
            return
        asked = self._asked.pop(message.call, None)
        if asked is not None:
            self._hear_answer(asked[1], self.world.clients.answers[int(message.body)])


class Clients:
    """All clients of a simulation."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.wishes: list[Wish] = []
        self.answers: list[Answer] = []
        self.ids: list[bytes] = []
        self.unwanted: dict[bytes, None] = {}  # Task IDs.
        self.requeued: set[msg.AttemptKey] = set()
        self.drained: dict[int, None] = {}
        self.given_up = 0
        self._open: dict[Wish, None] = {}

    @property
    def open_count(self) -> int:
        """The number of requests that have neither completed nor timed out."""
        return len(self._open)

    def put_answer(self, answer: Answer) -> int:
        """Store a response and return its index, which is sent over the network in its place."""
        self.answers.append(answer)
        return len(self.answers) - 1

    # -- Requests ------------------------------------------------------------------------------------------------------

    def submit(self, count: int, patience_s: float, host: Host | None = None) -> Wish:
        """Submit `count` tasks with the same spec, each with its own plan."""
        world = self.world
        spec = self.draw_spec()
        old = self.find_ended() if len(self.wishes) % 6 == 5 else None
        ids = []
        for _ in range(count):
            ids.append(world.new_id())
            world.plans[ids[-1]] = self.draw_plan()
        self.ids += ids
        if old is not None:
            ended = spec_of(old.spec)
            spec = world.copies.as_retry(
                replace(spec, retry_of=old.id, after=ended.after, array_task=ended.array_task), old, ids
            )
        spec_bytes = encode(spec)
        tasks = [ev.NewTask(task_id, spec, spec_bytes) for task_id in ids]
        return self._want(Wish(len(self.wishes), "submit", world.engine.now + patience_s, tasks=tasks), host)

    def find_ended(self) -> TaskRow | None:
        """Return a recent finished task to retry, or None."""
        for host in self.world.schedulers:
            for task_id in self.ids[-20:]:
                row = host.database.rows.get(task_id)
                if row is not None and row.finished_s and not arrays.is_array(task_id):
                    return row
        return None

    def submit_as(self, tasks: list[ev.NewTask], host: Host | None = None, patience_s: float = 60.0) -> Wish:
        self.ids += [task.id for task in tasks]
        return self._want(Wish(len(self.wishes), "submit", self.world.engine.now + patience_s, tasks=tasks), host)

    def cancel(self, ids: list[bytes], patience_s: float = 20.0, host: Host | None = None) -> Wish:
        self.unwanted.update(dict.fromkeys(ids))
        return self._want(Wish(len(self.wishes), "cancel", self.world.engine.now + patience_s, ids=ids), host)

    def interrupt(self, kind: Literal["requeue", "signal", "enter"], ids: list[bytes]) -> Wish:
        """Requeue the open attempts of these tasks, or send them a signal that they ignore."""
        return self._want(Wish(len(self.wishes), kind, self.world.engine.now + 1.0, ids=ids), None)

    def drain(self, node_id: int, reason: str | None, patience_s: float = 20.0, host: Host | None = None) -> Wish:
        """Drain a worker, or undrain it if `reason` is None."""
        if reason is not None:
            self.drained[node_id] = None
        gives_up_at = self.world.engine.now + patience_s
        return self._want(Wish(len(self.wishes), "drain", gives_up_at, node_id=node_id, reason=reason), host)

    def want_schedule(self, name: str, options: dict[str, Any] | None) -> Wish:
        """Add, change or remove a schedule."""
        gives_up_at = self.world.engine.now + 10.0
        return self._want(Wish(len(self.wishes), "schedule", gives_up_at, schedule=(name, options)), None)

    def set_queue(self, queue: str, settings: bytes) -> Wish:
        gives_up_at = self.world.engine.now + 10.0
        return self._want(Wish(len(self.wishes), "queue", gives_up_at, queue=queue, settings=settings), None)

    def forget(self, node_id: int, host: Host | None = None) -> Wish:
        return self._want(Wish(len(self.wishes), "forget", self.world.engine.now + 20.0, node_id=node_id), host)

    def _want(self, wish: Wish, host: Host | None) -> Wish:
        self.wishes.append(wish)
        self._open[wish] = None
        self._try(wish, 0, host)
        return wish

    def _try(self, wish: Wish, tries: int, host: Host | None = None) -> None:
        if wish.is_done or wish.tries != tries:
            return
        world = self.world
        if world.engine.now > wish.gives_up_at:
            self.given_up += 1
            self._close(wish)
            return
        wish.tries += 1
        if host is None:
            host = world.engine.random.choice(world.hosts)
        if host.is_up:
            host.hear(host.relay.take, wish)
            world.engine.after(PATIENCE_S, self._try, wish, wish.tries)
        else:
            world.engine.after(AGAIN_S, self._try, wish, wish.tries)

    def _close(self, wish: Wish) -> None:
        wish.is_done = True
        self._open.pop(wish, None)

    def on_answer(self, wish: Wish, answer: Answer) -> None:
        if wish.is_done:
            return
        error = answer.value if isinstance(answer.value, TaskdError) else None
        if error is not None and (isinstance(error, Unavailable | NoLeader) or error.status in (429, 503, 507)):
            self.world.engine.after(AGAIN_S, self._try, wish, wish.tries)
            return
        wish.answer = answer
        self._close(wish)

    def on_broken(self, wish: Wish) -> None:
        """Retry after a broken connection, since the request may or may not have been processed."""
        self.world.engine.after(AGAIN_S, self._try, wish, wish.tries)

    # -- Task generation -----------------------------------------------------------------------------------------------

    def draw_spec(self) -> TaskSpec:
        random = self.world.engine.random
        utc = self.world.utc_s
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
            origin="worker" if len(self.wishes) % 3 == 1 else "scheduler",
            software=SLURM_JOB if len(self.wishes) % 6 == 4 else "",
        )
        return self.world.placement.dress(self.world.tenants.dress(self.world.contents.dress(spec)))

    def draw_plan(self, scale: float = 1.0) -> Plan:
        """Generate the durations and outcomes of a task's attempts."""
        random = self.world.engine.random
        scale *= self.world.work_s
        durations = tuple(min(random.expovariate(1.0), 3.0) * scale for _ in range(3))
        if random.random() < 0.7:
            return self.world.contents.with_reports(Plan(durations))
        outcomes = tuple(random.choice((Outcome.OK, *OUTCOMES)) for _ in range(3))
        # A poison task kills its worker either fewer times than the crash limit, or indefinitely.
        kills = random.choice((1, 2, 9)) if random.random() < self.world.poison else 0
        plan = Plan(durations, outcomes, random.random() < 0.8, kills)
        if self.world.seed % 10 == 2:  # Only in some simulations, because a hanging attempt takes a minute.
            plan.obstacles = tuple(random.choices(get_args(Obstacle), (10, 10, 1, 1), k=random.randint(0, 2)))
        return self.world.contents.with_reports(plan)
