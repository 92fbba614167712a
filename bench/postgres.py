"""`make soak NAME=postgres`: the forwarder and the shared database under process kills, and a large store move.

Each part fails if a task is lost or duplicated. Together they take about 45 minutes; `--scale 0.1` takes a tenth.
"""

import hashlib
import json
import logging
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from threading import Event

import apsw
import psycopg

from bench import client, figures
from bench.depth import count_unfinished, has_leader
from bench.figures import Figure, time_call
from bench.run import NOOP, TRUE
from taskd.store.searches import COLUMNS
from tests.support.cluster import Daemon, cluster, eventually
from tests.support.postgres_forwarding import Forwarding
from tests.support.postgres_server import ADMIN, APPLICATION, DATABASE, Server
from tests.support.replicas import Replicas, leader_at, replicas, store_of

TASKD = (sys.executable, "-m", "taskd")
RESTART_S = 20.0
TIMEOUT_S = 600.0


def taskd(*arguments: object) -> bytes:
    """Run a taskd command and return its output."""
    return subprocess.run([*TASKD, *map(str, arguments)], stdout=subprocess.PIPE, check=True, timeout=TIMEOUT_S).stdout


def kill_leader(lab: Replicas) -> None:
    """Kill and restart the leader."""
    number = eventually(lambda: leader_at(lab.workers[0]) or 0, 60)
    leader = lab.schedulers[number - 1]
    assert_alive(lab)
    leader.kill()
    leader.start()


def assert_alive(lab: Replicas) -> None:
    for daemon in lab.daemons:
        assert daemon.process is not None
        assert daemon.process.poll() is None, f"{daemon.home.name} exited:\n{daemon.log.read_text()[-3000:]}"


def wait_for_succeeded_ids(lab: Replicas) -> list[str]:
    """Wait for all tasks to finish, assert that they succeeded, and return their IDs."""
    lab.wait_until_converged()
    eventually(lambda: count_unfinished(lab.head) == 0, 120)
    tasks = [json.loads(line) for line in taskd("list", "--all", "--json", "--socket", lab.head.socket).splitlines()]
    assert {task["state"] for task in tasks} == {"succeeded"}
    assert_alive(lab)
    return [task["id"] for task in tasks]


# -- Tasks from transactions -------------------------------------------------------------------------------------------


def outbox(directory: Path, scale: float) -> Iterator[Figure]:
    """An application commits orders with a task each, while forwarder, leader and database are killed."""
    kills = int(100 * scale)
    for store in ("own", "shared"):
        with closing(Server(is_durable=True)) as server:
            server.install()
            env = {"TASKD_STORE_URL": server.url(ADMIN)} if store == "shared" else {}
            with replicas(directory / store, 2, 1, env=env) as lab:
                forward_orders(server, lab, kills)
                orders = server.psql("SELECT task FROM orders").split()
                assert sorted(wait_for_succeeded_ids(lab)) == sorted(orders)
        yield Figure(f"{store} database, {kills} kills: orders with exactly one task", len(orders), "")


def forward_orders(server: Server, lab: Replicas, kills: int) -> None:
    """Kill one process per 110 transactions, and return when the outbox table is empty."""
    rng = random.Random(1)
    with ExitStack() as stack, ThreadPoolExecutor(1) as application:

        def forward() -> Forwarding:
            log = lab.directory / "forward.log"
            return stack.enter_context(Forwarding(server.url(), lab.workers[0].socket, "--type", "noop", log=log))

        forwarder = forward()
        for round_index in range(kills):
            ordering = application.submit(insert_orders, server, range(110 * round_index, 110 * (round_index + 1)))
            time.sleep(rng.random())
            match rng.choice(("forwarder", "leader", "database")):
                case "forwarder":
                    assert forwarder.stop(signal.SIGKILL) == -signal.SIGKILL, forwarder.output
                    forwarder = forward()
                case "leader":
                    kill_leader(lab)
                case "database":
                    server.stop()
                    server.start()
            ordering.result()
        eventually(lambda: server.psql("SELECT count(*) FROM taskd_outbox.tasks") == "0", 120)


def insert_orders(server: Server, numbers: range) -> None:
    """Run one transaction per number, in about a second overall. Every eleventh is rolled back."""
    sql = """INSERT INTO orders (number, task) SELECT %(number)s, taskd_outbox.submit('{"type": "noop"}')
        WHERE NOT EXISTS (SELECT FROM orders WHERE number = %(number)s)"""
    remaining = [*numbers]

    def insert_remaining() -> bool:
        with suppress(psycopg.OperationalError), psycopg.connect(server.url(APPLICATION)) as connection:
            while remaining:
                with connection.transaction(force_rollback=remaining[-1] % 11 == 0):
                    connection.execute(sql, {"number": remaining[-1]})
                    time.sleep(0.008)
                remaining.pop()
        return not remaining

    eventually(insert_remaining, 60)


# -- Tasks in the database ---------------------------------------------------------------------------------------------


@contextmanager
def under_load(lab: Replicas) -> Iterator[list[str]]:
    """Submit up to 400 tasks per second and yield the acknowledged IDs. On exit, each must have exactly one record."""
    acknowledged, stop = list[str](), Event()

    def submit() -> None:
        while not stop.wait(0.025):
            status, response = lab.workers[0].request("POST", "/v1/tasks", [NOOP] * 10)
            assert status in (200, 503, 504), response
            acknowledged.extend(response.get("ids", ()))

    with ThreadPoolExecutor(1) as pool:
        submitting = pool.submit(submit)
        try:
            yield acknowledged
        finally:
            stop.set()
        submitting.result()
    task_ids = wait_for_succeeded_ids(lab)
    assert len(task_ids) == len({*task_ids})
    assert not {*acknowledged}.difference(task_ids), "acknowledged tasks are lost"


def wait_for_more(acknowledged: list[str]) -> None:
    target = len(acknowledged) + 200
    eventually(lambda: len(acknowledged) >= target, 60)


def crashes(directory: Path, scale: float) -> Iterator[Figure]:
    """For ten minutes, crash the server every 20 s and kill the leader at 50 random times."""
    rng, length_s, kills = random.Random(1), 600 * scale, int(50 * scale)
    restarts = int(length_s / RESTART_S)
    plan = [(rng.uniform(0, length_s), "leader") for _ in range(kills)]
    plan += [(RESTART_S * (round_index + 1), "database") for round_index in range(restarts)]
    with (
        closing(Server(is_durable=True)) as server,
        replicas(directory, 2, 1, env={"TASKD_STORE_URL": server.url(ADMIN)}) as lab,
        under_load(lab) as acknowledged,
    ):
        started_at = time.monotonic()
        for after_s, victim in sorted(plan):
            time.sleep(max(0, started_at + after_s - time.monotonic()))
            if victim == "leader":
                kill_leader(lab)
            else:
                server.stop()
                server.start()
        wait_for_more(acknowledged)
    yield Figure(f"{kills} killed leaders, {restarts} crashes of the server: tasks, none lost", len(acknowledged), "")


def failovers(directory: Path, scale: float) -> Iterator[Figure]:
    """Repeatedly promote an asynchronous standby that is missing the latest tasks."""
    count, address = int(20 * scale), directory / "primary"
    env = {"TASKD_STORE_URL": f"postgresql://{ADMIN}@/{DATABASE}?host={address}"}
    with ExitStack() as stack:
        primary = stack.enter_context(closing(Server(is_durable=True)))
        address.symlink_to(primary.directory)
        with replicas(directory, 2, 1, env=env) as lab, under_load(lab) as acknowledged:
            for _ in range(count):
                standby = stack.enter_context(closing(Server(is_durable=True, standby_of=primary)))
                standby.psql("ALTER SYSTEM SET primary_conninfo = ''; SELECT pg_reload_conf()")
                wait_for_more(acknowledged)
                primary.stop()
                standby.psql("SELECT pg_promote()")
                address.unlink()
                address.symlink_to(standby.directory)
                primary = standby
                wait_for_more(acknowledged)
    yield Figure(f"{count} promotions of a lagging standby: tasks, none lost", len(acknowledged), "")


def move(directory: Path, scale: float) -> Iterator[Figure]:
    """`taskd store move` and `--back` with millions of tasks, while 100 commands run."""
    finished, waiting, release = int(5e6 * scale), int(1e6 * scale), directory / "release"
    with closing(Server(is_durable=True)) as server, cluster(directory, env={"TASKD_WORKER_SLOTS": "100"}) as lab:
        head = lab.head
        fill_history(head, finished)
        client.fill_paused_queue(head, TRUE, waiting)
        commands = head.submit(*[{"shell": f"until [ -e {release} ]; do sleep 5; done", "cpus": 0.01}] * 100)
        eventually(lambda: head.ok("GET", "/v1/cluster")["tasks"].get("running") == 100)
        before = digest_of_list(head)
        arguments = ("store", "move", server.url(ADMIN), "--state-dir", head.home)

        def switch(env: dict[str, str], *options: str) -> None:
            head.stop()
            taskd(*arguments, *options)
            head.start(wait=False, env=env)
            eventually(lambda: has_leader(head) and count_unfinished(head) >= waiting, TIMEOUT_S)

        yield Figure(f"{finished + waiting:,} tasks copied while the scheduler runs", time_call(taskd, *arguments), "s")
        yield Figure("  no scheduler during the move", time_call(switch, {"TASKD_STORE_URL": server.url(ADMIN)}), "s")
        yield Figure("  no scheduler during the move back", time_call(switch, {}, "--back"), "s")
        assert digest_of_list(head) == before
        release.touch()
        assert {it["state"] for it in head.wait(commands).values()} == {"succeeded"}
        assert {head.ok("GET", f"/v1/tasks/{task}")["attempt"] for task in commands} == {1}


def fill_history(head: Daemon, count: int) -> None:
    """Run one task and duplicate its row, which is much faster than running millions."""
    head.wait(head.submit(TRUE))
    head.stop()
    sql = f"""WITH RECURSIVE numbers (n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?)
        INSERT INTO tasks ({COLUMNS})
        SELECT unhex(hex(substr(id, 1, 9)) || printf('%014x', n)){COLUMNS.removeprefix("id")}
        FROM numbers, tasks"""
    with closing(apsw.Connection(str(store_of(head)))) as database:
        database.execute(sql, (count,))
    head.start()


def digest_of_list(head: Daemon) -> bytes:
    """Return a hash of the output of `taskd list --all --json`."""
    digest = hashlib.sha256()
    with subprocess.Popen([*TASKD, "list", "--all", "--json", "--socket", head.socket], stdout=subprocess.PIPE) as run:
        assert run.stdout is not None
        while block := run.stdout.read(1 << 20):
            digest.update(block)
    assert run.returncode == 0
    return digest.digest()


if __name__ == "__main__":
    logging.getLogger("psycopg").setLevel(logging.ERROR)  # It warns about every connection that a kill breaks.
    figures.main("postgres", __doc__, [outbox, crashes, failovers, move])
