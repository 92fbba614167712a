"""The state that each released version wrote opens whole, and its unfinished tasks keep their meaning.

record_release.py made the recordings. The daemons' clock is set back to an hour after each one, so that retention,
delays and idempotency keys behave the same in any year.
"""

import io
import json
import re
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.clock_skew import faketime_env
from tests.support.cluster import eventually
from tests.support.gate import NOT_APPLICABLE
from tests.support.postgres_server import ADMIN, Server, find_postgres_bin
from tests.support.released_state import (
    KEYED_TARGET,
    KEYED_TASK,
    RELEASES,
    RecordedCluster,
    ShopService,
    shop_service,
)

VERSIONS = sorted({path.name.partition("-")[0] for path in RELEASES.glob("*.tar.xz")})
DOWNTIME_S = 3600
JOURNALED = {"journaled-call": {"hold": True}, "journaled-command": 42}  # with their results
# These are computed for display, and are not stored.
DERIVED_FIELDS = {"command", "count", "provisional", "retained", "safe_until", "time_left"}
# Older versions of psql and PostgreSQL reject these lines of a dump.
UNPORTABLE_SQL = re.compile(r"^(\\(un)?restrict|SET transaction_timeout).*", re.MULTILINE)


class Upgraded(NamedTuple):
    """A cluster that runs this version on recorded state."""

    cluster: RecordedCluster
    service: ShopService
    expected: dict[str, Any]  # what the released version reported
    tasks_at_start: dict[str, Any]
    has_files: bool

    def task(self, name: str) -> Any:
        return self.cluster.head.ok("GET", f"/v1/tasks/{self.expected['ids'][name]}")

    def finished(self, name: str) -> Any:
        self.cluster.head.wait([self.expected["ids"][name]])
        return self.task(name)

    def read(self, name: str, path: str) -> bytes:
        return self.cluster.as_owner("GET", f"/v1/tasks/{self.finished(name)['id']}/{path}")


@pytest.fixture(
    scope="module", params=[f"{version}-{kind}" for version in VERSIONS for kind in ("sqlite", "postgres", "backup")]
)
def upgraded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Upgraded]:
    """Start the recorded cluster, note its tasks, and then let the queued ones run."""
    version, _, kind = request.param.partition("-")
    directory = tmp_path_factory.mktemp("released")
    with tarfile.open(RELEASES / f"{version}-{'sqlite' if kind == 'backup' else kind}.tar.xz") as archive:
        archive.extractall(directory, filter="tar")
    expected = json.loads((directory / "expected.json").read_text())
    (directory / "clock").write_text(f"{expected['stopped_utc'] + DOWNTIME_S - time.time():+.0f}")
    # With shifted modification times, Python would recompile every module.
    env = faketime_env(directory / "clock") | {"NO_FAKE_STAT": "1"}
    with ExitStack() as stack:
        if kind == "postgres":
            if find_postgres_bin() is None:
                pytest.skip("requires a PostgreSQL server: apt install postgresql")
            database = stack.enter_context(closing(Server(is_durable=True)))
            database.psql(UNPORTABLE_SQL.sub("", (directory / "database.sql").read_text()))
            env["TASKD_STORE_URL"] = database.url(ADMIN)
        if kind == "backup":
            restore_backup(directory)
        service = stack.enter_context(shop_service(expected["host"]))
        cluster = stack.enter_context(closing(RecordedCluster(directory, expected["host"], env)))
        for daemon in (cluster.worker, cluster.head):
            daemon.is_forked = False  # libfaketime must be preloaded.
            daemon.start(wait=False)
            eventually(daemon.socket.exists)
        cluster.head.wait_ready()
        cluster.wait_for_workers(1)
        tasks = cluster.tasks()
        cluster.head.ok("PUT", "/v1/queues/held", {"paused": False})
        yield Upgraded(cluster, service, expected, tasks, has_files=kind != "backup")


def restore_backup(directory: Path) -> None:
    """Replace the scheduler's whole directory with what its backup restores."""
    shutil.rmtree(directory / "head")
    paths = ("--state-dir", "head", "--key-file", "cluster.key")
    command = [sys.executable, "-m", "taskd", "restore", "backup.tar", *paths]
    restored = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60, check=False)
    assert restored.returncode == 0, restored.stderr


def comparable(view: dict[str, Any], other: dict[str, Any]) -> dict[str, Any]:
    """Return the stored fields of a task, attempt or schedule that the other version's view of it also has."""
    fields = {name: view[name] for name in (view.keys() & other.keys()) - DERIVED_FIELDS}
    if "attempts" in fields:
        fields["attempts"] = list(map(comparable, view["attempts"], other["attempts"], strict=True))
    if fields.get("array_spec"):
        fields["array_spec"] = comparable(view["array_spec"], other["array_spec"])
    return fields


def test_every_task_is_reported_as_the_released_version_reported_it(upgraded: Upgraded) -> None:
    recorded = upgraded.expected["tasks"]
    assert upgraded.tasks_at_start.keys() == recorded.keys()
    for task_id, before in recorded.items():
        if before["name"] not in JOURNALED:
            after = upgraded.tasks_at_start[task_id]
            assert comparable(after, before) == comparable(before, after)


def test_results_and_output_are_kept(upgraded: Upgraded) -> None:
    assert [upgraded.task(name)["result"] for name in ("command", "call")] == [{"rows": 3}, {"to": "ben"}]
    assert [json.loads(line)["result"] for line in upgraded.read("array", "results").splitlines()] == [1, 2, 3]
    assert upgraded.read("command", "output") == b"out\n"


@pytest.mark.parametrize("name", ["files", "queued-files"])
def test_input_and_result_files_are_kept(upgraded: Upgraded, name: str) -> None:
    if not upgraded.has_files:
        pytest.skip(f"{NOT_APPLICABLE}a backup has no files")
    with tarfile.open(fileobj=io.BytesIO(upgraded.read(name, "files"))) as archive:
        file = archive.extractfile("out.txt")
        assert file is not None
        assert file.read() == name.encode()


def test_outcomes_in_the_journal_are_delivered_without_a_second_run(upgraded: Upgraded) -> None:
    for name, result in JOURNALED.items():
        task = upgraded.finished(name)
        assert (task["state"], task["result"], len(task["attempts"])) == ("succeeded", result, 1)
        assert task["id"] not in upgraded.service.calls
    upgraded.cluster.wait_for_unacknowledged(0)


def test_queued_calls_keep_their_number_of_retries(upgraded: Upgraded) -> None:
    declared_retries = (upgraded.expected["registration"] or {"retries": 0})["retries"]
    for name, retries in (("no-retries", 0), ("two-retries", 2), ("default-retries", declared_retries)):
        task = upgraded.finished(name)
        assert (task["state"], upgraded.service.calls[task["id"]]) == ("failed", 1 + retries), name


def test_queued_array_and_dependents_run(upgraded: Upgraded) -> None:
    assert [json.loads(line)["result"] for line in upgraded.read("queued-array", "results").splitlines()] == [4, 5]
    inputs = [json.loads(line)["result"] for line in upgraded.read("dependent", "output").splitlines()]
    assert inputs == [{"step": 1}, {"to": "ben"}]


@pytest.mark.parametrize(("name", "delay_s"), [("delayed-dependent", 6 * 3600), ("delayed", 30 * 86_400)])
def test_delays_still_count_from_the_submission(upgraded: Upgraded, name: str, delay_s: int) -> None:
    eventually(lambda: upgraded.task(name)["state"] == "scheduled")
    task = upgraded.task(name)
    assert task["due"] - task["submitted"] == pytest.approx(delay_s, abs=1)


def test_schedules_are_kept_and_run(upgraded: Upgraded) -> None:
    before = upgraded.expected["schedules"]
    after = json.loads(upgraded.cluster.as_owner("GET", "/v1/schedules"))["schedules"]
    assert [schedule["name"] for schedule in after] == ["daily", "paused"]
    assert list(map(comparable, after, before, strict=True)) == list(map(comparable, before, after, strict=True))
    ids = json.loads(upgraded.cluster.as_owner("POST", "/v1/schedules/daily/run"))["ids"]
    assert [result["result"] for result in upgraded.cluster.head.wait(ids).values()] == [{"report": "daily"}]


def test_services_are_still_registered(upgraded: Upgraded) -> None:
    instances = upgraded.cluster.head.ok("GET", "/v1/services")["instances"]
    assert {instance["url"] for instance in instances} == {upgraded.cluster.service_url}
    if (registration := upgraded.expected["registration"]) is not None:
        (instance,) = instances
        assert {name: instance[name] for name in registration} == registration


def test_idempotency_key_is_still_recognized(upgraded: Upgraded) -> None:
    accepted = json.loads(upgraded.cluster.as_owner("POST", KEYED_TARGET, KEYED_TASK))
    assert (accepted["ids"], accepted["existing"]) == ([upgraded.expected["ids"]["keyed"]], 1)
