"""`make demo`: a real cluster on this machine dispatches calls to services, and survives two crashes.

Two schedulers and three workers start as separate processes, and discover each other by mDNS. Six service instances
register with the workers. The demo shows dispatch by type, load and priority. It then kills an instance and the leader
while orders are flowing, runs some batch jobs, and verifies every result.
"""

import hashlib
import os
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.table import Table

from taskd import Client, Executor
from taskd.client import Handle
from taskd.client.errors import TaskdError

SERVICE_PROGRAM = Path(__file__).resolve().with_name("demo_service.py")
SCHEDULER_IDS = {"scheduler-1": 1, "scheduler-2": 2}
WORKERS = ("worker-1", "worker-2", "worker-3")
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 20.0
WAIT_TIMEOUT_S = 150.0
BACKLOG_SIZE = 200
URGENT_COUNT = 10
ORDER_COUNT = 400
ORDER_INTERVAL_S = 0.02
BATCH_SIZE = 40
NEXT_STEPS = """\
Next: [bold]examples/microservices/run[/] starts an order pipeline in PHP, Node.js and Python.
README.md shows how to install taskd on your own machines."""


class Instance(NamedTuple):
    """One process of a service."""

    service: str
    worker: str
    max_concurrent: int


class Check(NamedTuple):
    """A row in the table of verified results."""

    subject: str
    total: int
    correct: int


INSTANCES = (
    Instance("pricing", "worker-1", 2),
    Instance("pricing", "worker-2", 8),
    Instance("payments", "worker-2", 4),
    Instance("payments", "worker-3", 4),
    Instance("receipts", "worker-1", 4),
    Instance("receipts", "worker-3", 4),
)
CRASHING_INSTANCE = INSTANCES[2]

console = Console(highlight=False, soft_wrap=True)


class Cluster:
    """The daemons and service instances of the demo, with their state in one directory."""

    def __init__(self, directory: Path) -> None:
        self.key_file = directory / "cluster.key"
        self._directory = directory
        self._processes: dict[str | Instance, subprocess.Popen[bytes]] = {}

    def socket(self, node: str) -> str:
        """The path of a node's API socket."""
        return str(self._directory / node / "taskd.sock")

    def start_node(self, node: str) -> None:
        """Start a daemon with its own state directory."""
        arguments = ["-m", "taskd", "start", "--name", node]
        arguments += ["--state-dir", str(self._directory / node), "--key-file", str(self.key_file)]
        if node in SCHEDULER_IDS:
            arguments += ["--role", "scheduler", "--node-id", str(SCHEDULER_IDS[node])]
        else:
            arguments += ["--role", "worker"]
        settings = {
            # The demo stays on this machine. On a LAN, these two settings are not needed.
            "TASKD_NETWORK_INTERFACES": "127.0.0.1",
            "TASKD_NETWORK_LISTEN": "127.0.0.1:0",
            "TASKD_WORKER_SLOTS": "16",
        }
        self._processes[node] = self._spawn(node, arguments, settings)

    def start_instance(self, instance: Instance) -> None:
        """Start a service instance, which registers itself with its worker."""
        arguments = [str(SERVICE_PROGRAM), instance.service, str(instance.max_concurrent)]
        settings = {"TASKD_SOCKET": self.socket(instance.worker)}
        self._processes[instance] = self._spawn(f"{instance.service}-{instance.worker}", arguments, settings)

    def kill(self, name: str | Instance) -> None:
        """Crash a node or an instance with SIGKILL."""
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def close(self) -> None:
        """Stop the instances, and then the nodes."""
        for instance in self._processes.keys() & INSTANCES:
            self.kill(instance)
        for process in self._processes.values():
            process.terminate()
        for node, process in list(self._processes.items()):
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_TIMEOUT_S)
            self.kill(node)

    def logs(self) -> str:
        """The end of each process's log."""
        return "\n".join(f"--- {log.stem}\n{log.read_text()[-2000:]}" for log in self._directory.glob("*.log"))

    def _spawn(self, name: str, arguments: list[str], settings: dict[str, str]) -> subprocess.Popen[bytes]:
        with (self._directory / f"{name}.log").open("ab") as log:
            command = [sys.executable, *arguments]
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=os.environ | settings
            )


def main() -> int:
    """Run the demo, and return 0 if every result is correct."""
    with tempfile.TemporaryDirectory(prefix="taskd-demo-") as directory, closing(Cluster(Path(directory))) as cluster:
        socket = cluster.socket("worker-1")  # Any node will do.
        try:
            with Client(socket) as client:
                discover_nodes(cluster, client)
                register_services(cluster, client)
                checks = [*dispatch(client), *survive_crashes(cluster, client), *run_batch_jobs(client, socket)]
            print_checks(checks)
            console.print(NEXT_STEPS)
            heading("$ taskd service list")
            subprocess.run([sys.executable, "-m", "taskd", "service", "list", "--socket", socket], check=True)
        except Exception:
            console.print(cluster.logs(), style="dim", markup=False)
            raise
    return 0 if all(check.correct == check.total for check in checks) else 1


def discover_nodes(cluster: Cluster, client: Client) -> None:
    """Start the nodes, and wait until they have formed a cluster."""
    heading("1. Nodes discover each other")
    started_at = time.monotonic()
    cluster.start_node("scheduler-1")
    wait_until(cluster.key_file.exists, "the first scheduler to create the cluster key")
    for node in ("scheduler-2", *WORKERS):
        cluster.start_node(node)

    def is_complete() -> bool:
        view = client.cluster()
        return (view.leader_name, view.workers, view.durability) == ("scheduler-1", len(WORKERS), "replicated")

    wait_until(is_complete, "the nodes to discover each other")
    console.print(
        f"Two schedulers and three workers found each other by mDNS in {time.monotonic() - started_at:.1f} s."
    )
    console.print("scheduler-1 leads, because it has the lowest node ID. scheduler-2 keeps a replica.")


def register_services(cluster: Cluster, client: Client) -> None:
    """Start the service instances, and wait until the leader knows them."""
    heading("2. Services register, with one request each")
    for instance in INSTANCES:
        cluster.start_instance(instance)
    wait_until(lambda: len(client.services().instances) == len(INSTANCES), "the services to register")
    for view in sorted(client.services().instances, key=lambda view: (view.types, view.node)):
        console.print(f"{view.name:<8} on {view.node} runs {view.types[0]}, up to {view.capacity} calls at a time")


def dispatch(client: Client) -> list[Check]:
    """Submit a backlog and then some urgent calls, and report where and when they ran."""
    heading("3. Calls are dispatched by type, load and priority")
    backlog = client.submit_many("orders.price", [{"quantity": number} for number in range(BACKLOG_SIZE)])
    urgent = client.with_options(priority=10).submit_many("orders.price", [{"quantity": 1}] * URGENT_COUNT)
    calls = [*backlog, *urgent]
    client.wait(calls, WAIT_TIMEOUT_S)

    calls_by_worker = Counter(call.outcome().worker_name for call in calls)
    console.print(f"Type: {len(calls)} calls of orders.price ran on {' and '.join(sorted(map(str, calls_by_worker)))}.")
    for instance in INSTANCES:
        if instance.service == "pricing":
            count = calls_by_worker[instance.worker]
            console.print(f"Load: {instance.worker}, with a capacity of {instance.max_concurrent}, took {count}.")
    last_urgent_start = max(call.result()["started"] for call in urgent)
    overtaken = sum(call.result()["started"] > last_urgent_start for call in backlog)
    console.print(f"Priority: {len(urgent)} urgent calls were submitted last, and overtook {overtaken} queued calls.")

    expected = [250 * number for number in range(BACKLOG_SIZE)] + [250] * URGENT_COUNT
    return [compare("orders.price", [call.result()["cents"] for call in calls], expected)]


def survive_crashes(cluster: Cluster, client: Client) -> list[Check]:
    """Submit orders at a steady rate, and meanwhile kill an instance and the leader."""
    heading("4. An instance and the leader crash")
    console.print(f"Placing {ORDER_COUNT} orders. Each is a chain: price, charge, receipt.")
    chains = place_orders(client, range(ORDER_COUNT // 4))

    cluster.kill(CRASHING_INSTANCE)
    console.print(
        f"[bold red]kill -9 {CRASHING_INSTANCE.service} on {CRASHING_INSTANCE.worker}.[/] "
        "Its calls go to the other instance."
    )
    chains += place_orders(client, range(len(chains), ORDER_COUNT // 2))

    cluster.kill("scheduler-1")
    killed_at = time.monotonic()
    console.print("[bold red]kill -9 scheduler-1, the leader.[/] The next submission waits for the failover.")
    chains += place_orders(client, range(len(chains), len(chains) + 1))
    console.print(
        f"[bold green]{client.cluster().leader_name} accepted it[/] {time.monotonic() - killed_at:.1f} s later."
    )
    chains += place_orders(client, range(len(chains), ORDER_COUNT))

    tasks = [task for chain in chains for task in chain]
    _, pending = client.wait(tasks, WAIT_TIMEOUT_S)
    retried = sum(task.outcome(0).attempts > 1 for task in tasks if task not in pending)
    console.print(f"{len(tasks) - len(pending)} of {len(tasks)} tasks finished, {retried} of them in a later attempt.")
    receipts = [receipt.outcome(0).result for _, _, receipt in chains]
    expected = [f"Order {order}: paid {order * 2.5:.2f} EUR" for order in range(ORDER_COUNT)]
    return [compare("orders, across both crashes", receipts, expected)]


def place_orders(client: Client, orders: range) -> list[tuple[Handle, Handle, Handle]]:
    """Submit each order as a chain of three tasks."""
    chains = []
    for order in orders:
        with client.batch() as batch:
            price = batch.submit("orders.price", quantity=order)
            charge = batch.submit("orders.charge", after=[price])
            receipt = batch.submit("orders.receipt", order=order, after=[charge])
        chains.append((price, charge, receipt))
        time.sleep(ORDER_INTERVAL_S)
    return chains


def run_batch_jobs(client: Client, socket: str) -> list[Check]:
    """Run a sweep of commands and some Python functions."""
    heading("5. The same cluster runs commands and Python functions")
    files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))[:BATCH_SIZE]
    sweep = client.array(["sha256sum", "{}"], each=files)
    sweep.wait(WAIT_TIMEOUT_S)
    digests = [client.handle(task.id).output()[:64].decode() for task in sweep.results()]
    with Executor(socket=socket, max_workers=4) as executor:
        powers = list(executor.map(pow, [2] * BATCH_SIZE, range(BATCH_SIZE), timeout=WAIT_TIMEOUT_S))
    console.print(f"A sweep ran sha256sum on {len(files)} files, and an Executor called pow() {len(powers)} times.")
    return [
        compare("commands", digests, [hashlib.sha256(file.read_bytes()).hexdigest() for file in files]),
        compare("Python functions", powers, [2**exponent for exponent in range(BATCH_SIZE)]),
    ]


def compare(subject: str, results: Sequence[object], expected: Sequence[object]) -> Check:
    """Count the results that equal their expected values."""
    return Check(subject, len(expected), sum(result == value for result, value in zip(results, expected, strict=True)))


def print_checks(checks: list[Check]) -> None:
    """Print how many results of each kind were correct."""
    heading("6. Every result is verified")
    table = Table(show_header=False, box=None, pad_edge=False)
    for subject, total, correct in checks:
        table.add_row("[green]✔[/]" if correct == total else "[red]✘[/]", subject, f"{correct} of {total} correct")
    console.print(table, "")


def heading(text: str) -> None:
    """Start a step of the demo."""
    console.print(f"\n[bold]{text}")


def wait_until(condition: Callable[[], bool], subject: str) -> None:
    """Poll a condition. Raises TimeoutError after START_TIMEOUT_S."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(TaskdError):  # The daemon may still be starting.
            if condition():
                return
        time.sleep(0.05)
    raise TimeoutError(f"timed out waiting for {subject}")


if __name__ == "__main__":
    raise SystemExit(main())
