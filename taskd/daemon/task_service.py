"""The API's task operations: requests become node events, and stored tasks are read from the database."""

import asyncio
import itertools
import math
from collections.abc import AsyncIterator

from msgspec.structs import asdict, replace

from taskd.api.service import (
    Caller,
    Receipt,
    Watch,
)
from taskd.api.streams import close_stream
from taskd.api.submit.dependencies import ATOMIC_TASKS_MAX
from taskd.api.task_views import change_from_row
from taskd.api.time_slicing import SMALL_BATCH_ITEMS, FairShare, TimeSlicer
from taskd.core import events as ev
from taskd.core.effects import Change
from taskd.core.tasks.arrays import is_array_task
from taskd.core.tasks.checkpoints import origin_line
from taskd.core.tasks.demand import Demand, measure_demand
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.scheduling_class import CLASSES_MAX, SchedulingClassKey
from taskd.core.tasks.spec import TaskSpec, TaskState, decode_spec
from taskd.curves.queries import RecordedStream, SeriesQuery
from taskd.daemon.curves import CURVES_PATH, CurveProcess
from taskd.daemon.files import Files
from taskd.daemon.relay import directories
from taskd.daemon.relay.calls import PeerCalls
from taskd.daemon.relay.executors import ExecutorShutdown
from taskd.daemon.relay.outputs import output_request, read_output_response
from taskd.daemon.relay.queries import query_node
from taskd.daemon.shell import Shell, monotonic
from taskd.daemon.status.cluster_view import NO_DATABASE, ClusterViews
from taskd.daemon.status.machine_view import node_tasks
from taskd.daemon.subscriptions import TaskWatch
from taskd.daemon.worker.runners import WorkerRunners
from taskd.errors import DiskFull, NoLeader, Overloaded, Stopping, TooLarge, Unavailable
from taskd.files.directory_query import DirectoryQuery
from taskd.fileserver.blob_store import FREE_SPACE_ADVICE
from taskd.protocol.messages import NO_PROGRESS, AttemptKey, CommitId, SignalTarget, TaskRow, id_text
from taskd.scheduler.leader.arrays import compute_progress
from taskd.scheduler.leader.explain import WaitReason, explain, explain_ready
from taskd.scheduler.scheduler import Scheduler
from taskd.schema.cluster import (
    EventFilter,
    EventView,
    NodeTask,
)
from taskd.schema.tasks import Explanation, NodeFit, ProgressView
from taskd.store.base import Query, Store
from taskd.store.usage import UsagePage, UsageQuery

ROW_BATCH_SIZE = 200  # Rows held in memory. One row can have several MiB of params and output.
# A long list is written in batches of this size. Other users' tasks wait for one batch, on the leader and on its
# standby.
BATCH_TASKS = 500
WRITING_TASKS_MAX = 1000  # Tasks being written concurrently, across all lists.
LONG_SETUP_S = 5.0  # A client waiting for a sweep is shown a task's setup once it takes this long.
DELAYED_CACHE_S = 1.0  # The scan reads all running tasks, so waiting clients share its result.


class DaemonTasks:
    """Implements taskd.api.service.TaskService, which documents each method."""

    def __init__(
        self,
        shell: Shell,
        calls: PeerCalls,
        files: Files,
        views: ClusterViews,
        time_slicer: TimeSlicer,
        *,
        executor_shutdown: ExecutorShutdown,
        curves: CurveProcess,
        runners: WorkerRunners | None,
    ) -> None:
        self._shell = shell
        self._delayed_tasks: dict[bytes, bytes] = {}
        self._delayed_tasks_at = -math.inf
        self._node = shell.node
        self._calls = calls
        self._files = files
        self._views = views
        self._time_slicer = time_slicer
        self._executor_shutdown = executor_shutdown
        self._curves = curves
        self._runners = runners
        self._write_quota = FairShare(WRITING_TASKS_MAX, BATCH_TASKS)
        self._list_ids = itertools.count(1)
        # However many usage reports are running, a search waits for at most one page.
        self._usage_lock = asyncio.Lock()

    @property
    def _scheduler(self) -> Scheduler:
        assert self._node.scheduler is not None
        return self._node.scheduler

    @property
    def _store(self) -> Store:
        assert self._shell.store is not None
        return self._shell.store

    async def protect_files(self, tasks: list[ev.NewTask], /) -> bool:
        """Protect these tasks' files from deletion, and return whether all are replicated to a second scheduler."""
        return await self._files.deletion.protect_archives(tasks)

    async def submit(
        self, tasks: list[ev.NewTask], run: ScheduledRun | None = None, *, may_use_reserve: bool = False
    ) -> Receipt:
        """Durably accept all new tasks, atomically for up to ATOMIC_TASKS_MAX.

        A longer list is written in batches, interleaved with other users' tasks. All validation happens before the
        first batch. `may_use_reserve` allows using the capacity reserved for administrators.
        """
        is_replicated = await self.protect_files(tasks)
        if not is_replicated and self._scheduler.settings.min_replicas and not self._scheduler.is_below_min_replicas:
            raise Unavailable(
                "new tasks are refused: no standby accepts a replica of their files, but min_replicas requires one"
            )
        receipt = await self._submit(tasks, run, may_use_reserve)
        return receipt if is_replicated else Receipt(receipt.known, "local")

    async def _submit(self, tasks: list[ev.NewTask], run: ScheduledRun | None, may_use_reserve: bool) -> Receipt:
        """Accept a short list immediately, a longer one under its owner's write quota, and a huge one in batches.

        A scheduled `run` is accepted immediately, whatever its size.
        """
        if len(tasks) <= SMALL_BATCH_ITEMS or run is not None:
            return await self._accept(tasks, may_use_reserve, run=run)
        if len(tasks) <= ATOMIC_TASKS_MAX:
            async with self._write_quota.hold(tasks[0].spec.owner, len(tasks)):
                return await self._accept(tasks, may_use_reserve)
        return await self._submit_in_batches(tasks, may_use_reserve)

    async def _submit_in_batches(self, tasks: list[ev.NewTask], may_use_reserve: bool) -> Receipt:
        """Accept a long list in batches of BATCH_TASKS, so that other users' tasks can be written in between.

        Each batch carries the demand of the remaining ones, for which the leader reserves capacity. If a later batch
        still fails, the error states how many tasks were accepted.
        """
        owner = tasks[0].spec.owner
        batches = [tasks[start : start + BATCH_TASKS] for start in range(0, len(tasks), BATCH_TASKS)]
        demands, accepted = await self._demands(owner, batches)
        remaining = sum(demands, Demand(owner))
        list_id = next(self._list_ids)
        known: set[bytes] = set()
        try:
            for index, batch in enumerate(batches):
                remaining = remaining.without(demands[index])
                async with self._write_quota.hold(owner, len(batch)):
                    receipt = await self._accept(
                        batch,
                        may_use_reserve,
                        remaining=remaining if remaining.tasks else None,
                        list_id=list_id,
                        is_first=not index,
                    )
                known |= receipt.known
                accepted = max(accepted, index * BATCH_TASKS + len(batch))
        except Stopping:
            raise  # The list is resent to the next leader.
        except (Overloaded, DiskFull, Unavailable, TooLarge) as error:
            if not accepted:
                raise
            raise type(error)(f"only the first {accepted:,} tasks of the list are accepted: {error.message}") from None
        finally:
            self._shell.post_event(ev.ListEnded(list_id))
        return Receipt(known, receipt.durability)  # If the last batch is replicated, so are all earlier ones.

    async def _demands(self, owner: str, batches: list[list[ev.NewTask]]) -> tuple[list[Demand], int]:
        """Compute how much each batch of a long submission counts against the leader's limits.

        Also returns how many tasks at the start of the list are already stored. That happens when a list is resent
        after a failover, and such tasks do not count against the limits again.
        """
        demands = []
        scheduling_classes: set[SchedulingClassKey] = set()
        accepted = 0
        for index, batch in enumerate(batches):
            stored = await self.stored_ids(batch)
            if accepted == index * BATCH_TASKS:  # All earlier batches are fully stored.
                accepted += next((position for position, task in enumerate(batch) if task.id not in stored), len(batch))
            demand = measure_demand(owner, [task.spec for task in batch if task.id not in stored])
            # Each scheduling class is listed once. Beyond CLASSES_MAX the list is rejected anyway.
            new_classes = (
                demand.scheduling_classes - scheduling_classes
                if len(scheduling_classes) <= CLASSES_MAX
                else frozenset()
            )
            scheduling_classes |= new_classes
            demands.append(replace(demand, scheduling_classes=new_classes))
            await asyncio.sleep(0)
        return demands, accepted

    async def _accept(
        self,
        tasks: list[ev.NewTask],
        may_use_reserve: bool,
        *,
        run: ScheduledRun | None = None,
        remaining: Demand | None = None,
        list_id: int = 0,
        is_first: bool = True,
    ) -> Receipt:
        """Atomically submit the tasks that are not yet stored, and wait until they are durable.

        Raises NoLeader, Unavailable, DiskFull.

        Args:
            may_use_reserve: Whether the tasks may use the share of each limit that is reserved for administrators.
            run: Set if a schedule submits the tasks.
            remaining: For a long list sent in batches, the capacity that the later batches need. See ev.Submitted.
            list_id: The ID that all batches of such a list share.
            is_first: Only the first batch is rejected for a full disk or an unreachable database.
        """
        shell = self._shell
        term = self._shell.term
        # A task may be accepted and finish while the store is being read.
        with self._scheduler.outbox.recent_changes.reading():
            known = await self.stored_ids(tasks)
            if shell.term != term:
                raise NoLeader()  # `known` is missing tasks that another leader accepted meanwhile.
            new_tasks = [task for task in tasks if task.id not in known] if known else tasks
            shell.latest_id = max(shell.latest_id, *(task.id for task in tasks))
            if is_first and (new_tasks or remaining is not None):
                if shell.is_store_unreachable:
                    raise Unavailable(f"{NO_DATABASE}. Submit again when it is back")
                # `taskd exec` is a way to free space, so it is accepted for as long as the database can be written.
                is_exec = all(task.spec.exec_of is not None for task in tasks)
                if self._views.disk_full and (shell.is_waiting_for_space or not is_exec):
                    raise DiskFull(f"{self._views.disk_full}. New tasks are accepted again when there is enough space")
            # Call the node even if all tasks are known, because recent ones may not be replicated yet.
            result = await shell.call(
                lambda call: ev.Submitted(call, new_tasks, remaining, run, list_id, may_use_reserve)
            )
        known.update(result.value)
        durability = result.durability or self._scheduler.durability
        return Receipt(known, "replicated" if durability == "replicated" else "local")

    async def stored_ids(self, tasks: list[ev.NewTask]) -> set[bytes]:
        """Return the IDs of the tasks that are already stored.

        IDs are time-ordered, so an ID greater than all stored ones is new and needs no disk read.
        """
        ids = [task.id for task in tasks]
        return await self._store.existing(ids) if min(ids) <= self._shell.latest_id else set()

    async def cancel(self, ids: list[bytes], user: str, *, is_by_id: bool) -> list[bytes]:
        task_ids: list[bytes] = (
            await self._shell.call(lambda call: ev.CancelRequested(call, ids, is_by_id, user))
        ).value
        return task_ids

    async def requeue(self, keys: list[AttemptKey]) -> list[bytes]:
        """Request that workers preempt these attempts. Return the IDs of the tasks whose worker was reached."""
        reached: list[bytes] = (await self._shell.call(lambda call: ev.RequeueRequested(call, keys))).value
        return reached

    async def send_signal(self, keys: list[AttemptKey], number: int, target: SignalTarget) -> list[bytes]:
        reached: list[bytes] = (
            await self._shell.call(lambda call: ev.SignalRequested(call, keys, number, target))
        ).value
        return reached

    async def enter(self, key: AttemptKey, stream: str) -> bool:
        """Request that a running attempt's worker connect it to `stream`, for `taskd exec`.

        Returns False if the worker is not connected.
        """
        return bool((await self._shell.call(lambda call: ev.EnterRequested(call, key, stream))).value)

    async def query_directories(self, worker: int, query: DirectoryQuery, /) -> bytes:
        if worker == self._node.info.node_id and self._runners is not None:
            return await self._runners.directories.handle(query)
        return await directories.query_worker(self._calls, worker, query)

    async def stored_series(self, worker: int, query: SeriesQuery, /) -> bytes:
        """Return the curves from output stored on a worker, as msgpack."""
        if worker == self._node.info.node_id:
            return await self._curves.read_attempt(query)
        return await query_node(self._calls, worker, CURVES_PATH, query)

    async def recorded_series(self, stream: RecordedStream, points_max: int, /) -> bytes:
        """Return the curves from output embedded in a task's report, as msgpack."""
        return await self._curves.read(stream, points_max)

    def newest_metrics(self, id: bytes, /) -> dict[str, float]:
        task = self._scheduler.task_cache.tasks.get(id)
        return task.progress.metrics if task is not None and task.progress is not None else {}

    def progress(self, array: bytes) -> dict[str, int] | None:
        """Return an array's task counts, or None if the array is not open."""
        progress = self._scheduler.progress(array)
        return None if progress is None else asdict(progress)

    def reported_progress(self, id: bytes, user: str = "") -> ProgressView | None:
        """Return a running task's progress, including any problem storing its files and what it resumed from.

        Returns None if there is nothing to show or the task does not belong to `user`. An empty `user` may see all
        tasks.
        """
        task = self._scheduler.task_cache.tasks.get(id)
        if task is None or user not in ("", task.spec.owner):
            return None
        leader = self._scheduler.leader
        problem = leader.lifecycle.snapshot_problem(task) if leader is not None else ""
        progress = task.progress or NO_PROGRESS
        if progress.is_store_full:
            problem = f"its results are waiting for space in the file store. {FREE_SPACE_ADVICE}"
        origin = origin_line(task.record.attempts[-1]) if task.key is not None else ""
        if not (progress.line or progress.phase or problem or origin):
            return None
        return ProgressView(progress.fraction, progress.text, progress.phase or None, progress.idle_s, problem, origin)

    def uploading_archive(self, id: bytes, caller: Caller) -> str:
        """Return the name of the archive that a running task is uploading, or "" if none or if `caller` may not
        see it.
        """
        task = self._scheduler.task_cache.tasks.get(id)
        if task is None or task.progress is None or not (caller.is_admin or caller.user == task.spec.owner):
            return ""
        return task.progress.archive

    def delayed_tasks(self) -> dict[bytes, bytes]:
        """Return the tasks that cannot store their files or have a slow setup, so waiting clients can be told.

        Maps each task's ID to its array's ID, or to b"" if it has none. The result is cached briefly.
        """
        if monotonic() >= self._delayed_tasks_at + DELAYED_CACHE_S:
            self._delayed_tasks_at = monotonic()
            self._delayed_tasks = self._find_delayed_tasks()
        return self._delayed_tasks

    def _find_delayed_tasks(self) -> dict[bytes, bytes]:
        """Find the tasks that cannot store a snapshot or result, or have been in setup for too long."""
        leader = self._scheduler.leader
        tasks = leader.lifecycle.tasks_with_snapshot_problems() if leader is not None else []
        deliveries = (task for worker in self._scheduler.registry for task in worker.deliveries.values())
        tasks += [task for task in deliveries if task.progress is not None and task.progress.is_store_full]
        cutoff_utc = self._shell.utc() - LONG_SETUP_S
        active_tasks = (
            task for worker in self._scheduler.registry if worker.is_connected for task in worker.active_tasks
        )
        for task in active_tasks:
            is_in_setup = task.progress is not None and task.progress.is_setup
            if is_in_setup and task.changed_s < cutoff_utc:
                tasks.append(task)
        return {task.id: task.spec.array_task.array if task.spec.array_task is not None else b"" for task in tasks}

    async def count(self, array: TaskRow) -> dict[str, int]:
        """Return an array's task counts: from memory while the array is open, and otherwise from the database."""
        states, _ = await self._store.array_task_counts(array.id)
        counts = [states.get(state, 0) for state in range(max(TaskState) + 1)]
        return self.progress(array.id) or asdict(compute_progress(decode_spec(array.spec), counts))

    async def newest(self, owner: str, *, only_arrays: bool) -> bytes | None:
        return await self._store.latest_submission(owner, self._shell.utc(), only_arrays=only_arrays)

    async def watch(self, ids: list[bytes]) -> Watch:
        """Return a watch that reports these tasks as they finish, including already finished ones. It must be closed.

        The watch subscribes before the database is read, so that no completion is missed.
        """
        watch = TaskWatch(self._shell.subscriptions, self._wait_for_replication)
        try:
            batches = [ids[start : start + SMALL_BATCH_ITEMS] for start in range(0, len(ids), SMALL_BATCH_ITEMS)]
            uncached_batches = await self._time_slicer.map(lambda batch: self._subscribe(watch, batch), batches)
            uncached = [task_id for batch in uncached_batches for task_id in batch]
            for start in range(0, len(uncached), ROW_BATCH_SIZE):
                await self._add_finished_from_store(watch, uncached[start : start + ROW_BATCH_SIZE])
                await asyncio.sleep(0)
        except BaseException:
            watch.close()
            raise
        return watch

    def _subscribe(self, watch: TaskWatch, ids: list[bytes]) -> list[bytes]:
        """Watch these tasks, and return the IDs of those that may have already finished or may not exist.

        No event will arrive for such a task, so the caller must look it up in the database.
        """
        watch.add_unfinished(ids)
        task_cache = self._scheduler.task_cache
        outbox = self._scheduler.outbox
        not_in_memory = []
        for task_id in ids:
            if task_id not in task_cache.tasks and not outbox.will_announce(task_id):
                not_in_memory.append(task_id)
        return not_in_memory

    async def _add_finished_from_store(self, watch: TaskWatch, ids: list[bytes]) -> None:
        """Read these tasks from the database, pass the finished ones to the watch, and drop unknown IDs from it.

        A task that finishes during the read reaches the watch through its subscription.
        """
        with self._scheduler.outbox.recent_changes.reading():
            rows = await self._store.rows(ids)
        for row in rows:
            if TaskState(row.state).is_final:
                watch.add_finished(change_from_row(row))
        if len(rows) < len(ids):
            without_row = set(ids) - {row.id for row in rows}
            watch.drop([task_id for task_id in without_row if not self._can_still_get_row(task_id)])

    def _can_still_get_row(self, task_id: bytes) -> bool:
        """Whether a task without a row may still exist: it is an unmaterialized array task, or is being written."""
        if is_array_task(task_id):
            return True  # It may be unmaterialized, which the caller has checked.
        return self._scheduler.outbox.is_outdated(task_id, None)

    def is_provisional(self, commit_id: CommitId) -> bool:
        """Whether a result in this commit may still be replaced, because another scheduler may not have the commit."""
        return self._scheduler.is_provisional(commit_id)

    async def _wait_for_replication(self, changes: list[Change]) -> None:
        """Wait briefly until all in-sync standbys have these results, so that they are not provisional."""
        if any(map(self._scheduler.is_being_replicated, {change.commit_id for change in changes})):
            await self._shell.call(ev.ReplicationAwaited)

    def running_on(self, node_id: int) -> list[NodeTask]:
        worker = self._scheduler.registry.get(node_id)
        return node_tasks(worker) if worker is not None else []

    async def explain(self, id: bytes) -> Explanation | None:
        """Explain why a task is waiting. Return None if it is finished or unknown."""
        task = self._scheduler.task_cache.tasks.get(id)
        if task is None:
            unfinished = [row for row in await self._store.rows([id]) if row.state < TaskState.SUCCEEDED]
            if not unfinished or not self._shell.is_leader:
                return None
            task = self._scheduler.task_cache.decode_uncached(unfinished[0])
        return _explanation(id_text(id), task.state, explain(self._scheduler, task))

    def explain_spec(self, spec: TaskSpec) -> Explanation:
        """Explain why a ready task with this spec would wait."""
        scheduling_class = self._scheduler.task_cache.queue.class_of(spec)
        return _explanation("", TaskState.QUEUED, explain_ready(self._scheduler, scheduling_class))

    async def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        """Yield an attempt's output as (offset, bytes), from this node or from the worker that has it."""
        is_local = worker == self._node.info.node_id
        try:
            if is_local and self._runners is not None:
                source = self._runners.read_output(id, attempt, stream, offset, follow)
            else:
                source = read_output_response(
                    await self._calls.send(worker, output_request(id, attempt, stream, offset, follow))
                )
            try:
                async for chunk in source:
                    yield chunk
            finally:
                await close_stream(source)
        except Unavailable as error:
            if not is_local:
                error.details["node"] = self._views.node_name(worker)
            raise

    async def end_executor(self, executor_id: str) -> None:
        workers = [peer.node.node_id for peer in self._shell.mesh.peers() if "worker" in peer.node.roles]
        await self._executor_shutdown.stop_processes(executor_id, workers)

    def events(self, event_filter: EventFilter) -> AsyncIterator[list[EventView]]:
        return self._shell.subscriptions.stream(event_filter)

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        return await self._store.rows(ids)

    async def states(self, ids: list[bytes]) -> dict[bytes, int]:
        return await self._store.states(ids)

    async def ids_with_suffix(self, suffix: str, limit: int) -> list[bytes]:
        return await self._store.ids_with_suffix(suffix, limit)

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        """Return the IDs of the Slurm jobs with this number."""
        return await self._store.jobs(number, limit)

    async def usage(self, query: UsageQuery, after: bytes) -> UsagePage:
        """Sum the resource usage of the next page of tasks. Reports are serialized so that other reads are not
        starved.
        """
        async with self._usage_lock:
            return await self._store.usage(query, after)

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        return await self._store.scan(query)

    # Must be the last method, because it shadows the builtin `list` in annotations.

    async def list(self, query: Query) -> list[TaskRow]:
        return await self._store.list(query)


def _explanation(task_id: str, state: TaskState, reason: WaitReason) -> Explanation:
    """Convert the scheduler's reason why a task is waiting into the API response."""
    nodes = [
        NodeFit(fit.node_id, fit.name, fit.fits, fit.ever, fit.reason, fit.is_connected, fit.runs_as_owner)
        for fit in reason.fits
    ]
    return Explanation(
        task_id, state.display_name, reason.reason, reason.text, reason.position, reason.until_utc, nodes
    )
