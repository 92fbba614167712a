"""Simulates many workers in one process, for scheduler benchmarks.

    python -m bench.workers --key FILE --join HOST:PORT --count 1000 --slots 1 --task-s 0.01

The workers use real connections and the happy path of the real protocol, but their tasks only sleep. They implement
only what the scheduler can observe: they have no journal and never decode a task. That leaves the CPUs to the
scheduler, as workers on separate machines would.
"""

import argparse
import asyncio
import os
import time
from collections import deque
from pathlib import Path
from random import Random

import uvloop

from taskd.config.settings import Config
from taskd.core import events as ev
from taskd.core.tasks.spec import Outcome, Report, encode, to_milli_units
from taskd.daemon.worker.usage import REFRESH_S
from taskd.protocol import messages as msg
from taskd.transport.keyring import Keys, load_keys
from taskd.transport.mesh import Mesh, MeshEvent
from taskd.version import VERSION
from taskd.worker.state.reports import ReportBatch
from taskd.worker.state.worker import INVENTORY_S

FIRST_ID = 1 << 40
CONCURRENT_DIALS = 16  # A TLS handshake costs both ends a millisecond or two.
USAGE = msg.Usage(8, 0.01, 32 << 30, 30 << 30, 500 << 30)


class Worker:
    """A simulated worker. If `task_s` is 0, all tasks that fit start and finish immediately, as one batch."""

    report = b""  # the encoded report of every task

    def __init__(self, number: int, slots: int, task_s: float) -> None:
        node_id = FIRST_ID + number
        store_id = node_id.to_bytes(16, "big")
        self.node = msg.NodeInfo(node_id, f"worker{number}", ("worker",), store_id, os.getpid(), VERSION)
        self.mesh: Mesh | None = None
        self.registered = asyncio.get_running_loop().create_future()
        self._offer = msg.Offer(slots, {"cpus": to_milli_units(slots)}, {}, ("command", "http"))
        self._slots = slots
        self._task_s = task_s
        self._loop = asyncio.get_running_loop()
        self._leader = 0
        self._waiting: deque[msg.AttemptKey] = deque()
        self._running = 0
        self._has_had_tasks = False
        self._outcomes = ReportBatch()
        self._timer: asyncio.Handle | None = None  # for the next outcome report

    def on_event(self, event: MeshEvent) -> None:
        if isinstance(event, ev.Received):
            for message in event.messages:
                self._on_message(event.node_id, message)

    def _on_message(self, sender: int, message: msg.Message) -> None:
        if isinstance(message, msg.Run):
            self._has_had_tasks = True
            self._waiting.extend(assignment.key for assignment in message.assignments)
            self._start_waiting()
        elif isinstance(message, msg.Leading) and message.term is not None and message.term.node_id == sender:
            self._leader = sender
            self._send(msg.Register(self._offer, (), (), message.term, message.proof))
        elif isinstance(message, msg.Registered) and not self.registered.done():
            self.registered.set_result(None)
            self._send_usage()
            self._send_inventory()
        elif isinstance(message, msg.Recall):
            self._return_recalled(message.keys)

    def _send_usage(self) -> None:
        self._send(USAGE)
        self._loop.call_later(REFRESH_S, self._send_usage)

    def _send_inventory(self) -> None:
        """Send empty inventories, but only until the first task: these workers do not track what they run."""
        if not self._has_had_tasks:
            self._send(msg.Inventory(0, ()))
            self._loop.call_later(INVENTORY_S, self._send_inventory)

    def _start_waiting(self) -> None:
        now_utc = time.time()
        while self._waiting and self._running < self._slots:
            key = self._waiting.popleft()
            self._running += 1
            if self._task_s:
                self._loop.call_later(self._task_s, self._finish, [key], now_utc)
            else:
                keys = [key, *(self._waiting.popleft() for _ in range(min(len(self._waiting), self._slots - 1)))]
                self._loop.call_soon(self._finish, keys, now_utc)

    def _finish(self, keys: list[msg.AttemptKey], started_utc: float) -> None:
        self._running -= 1
        now_utc = time.time()
        finished = [msg.AttemptEnded(key, int(Outcome.OK), started_utc, now_utc, self.report) for key in keys]
        self._outcomes.add((), finished)
        self._start_waiting()
        self._report_outcomes()

    def _return_recalled(self, keys: tuple[msg.AttemptKey, ...]) -> None:
        waiting = set(self._waiting)
        recalled = [key for key in keys if key in waiting]
        for key in recalled:
            self._waiting.remove(key)
        self._outcomes.add((), [msg.AttemptEnded(key, int(Outcome.PREEMPTED), 0.0, time.time()) for key in recalled])
        self._outcomes.make_due(self._loop.time())
        self._report_outcomes()

    def _report_outcomes(self) -> None:
        """Report finished attempts if the batch is due, as a real worker would; otherwise set a timer."""
        now = self._loop.time()
        due = self._outcomes.due_at(len(self._waiting), self._slots)
        if due is not None and due > now:
            if self._timer is None:
                self._timer = self._loop.call_at(due, self._on_report_timer)
        elif due is not None:
            _, finished = self._outcomes.pop_all(now)
            self._send(msg.Finished(tuple(finished)))

    def _on_report_timer(self) -> None:
        self._timer = None
        self._report_outcomes()

    def _send(self, message: msg.Message) -> None:
        assert self.mesh is not None
        self.mesh.send(self._leader, message)


async def connect(worker: Worker, key: Keys, join: str) -> None:
    """Connect a worker, and wait until it has registered with the leader."""
    defaults = Config()
    network = defaults.network
    worker.mesh = Mesh(
        node=worker.node, cluster=defaults.node.cluster, key=key, listen=(), join=(join,),
        heartbeat_s=network.heartbeat_s, peer_timeout_s=network.peer_timeout_s, redial_max_s=network.redial_max_s,
        random=Random(worker.node.node_id), on_event=worker.on_event, on_call=lambda node_id, message, key_role: None,
        log=lambda level, event, **fields: None,
    )  # fmt: skip
    await worker.mesh.start()
    await worker.registered


async def run(arguments: argparse.Namespace) -> None:
    key = load_keys(arguments.key)
    assert key is not None
    handshake_limiter = asyncio.Semaphore(CONCURRENT_DIALS)
    workers = [
        Worker(number, arguments.slots, arguments.task_s)
        for number in range(arguments.first, arguments.first + arguments.count)
    ]

    async def connect_throttled(worker: Worker) -> None:
        async with handshake_limiter:
            await connect(worker, key, arguments.join)

    async with asyncio.TaskGroup() as group:
        for worker in workers:
            group.create_task(connect_throttled(worker))
    await asyncio.Event().wait()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.workers", description=__doc__)
    parser.add_argument("--key", type=Path, required=True, help="the cluster's key file")
    parser.add_argument("--join", required=True, help="HOST:PORT of the scheduler")
    parser.add_argument("--count", type=int, default=10, help="how many workers")
    parser.add_argument("--first", type=int, default=0, help="the number of the first one")
    parser.add_argument("--slots", type=int, default=1, help="slots per worker")
    parser.add_argument("--task-s", type=float, default=0.0, help="how long each task takes")
    parser.add_argument("--result", default="", help="JSON that each task prints and returns")
    arguments = parser.parse_args()
    if result := arguments.result.encode():
        Worker.report = encode(Report(exit_code=0, result=result, stdout_tail=result, memory_peak_bytes=100 << 20))
    uvloop.run(run(arguments))


if __name__ == "__main__":
    main()
