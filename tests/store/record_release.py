"""Records the state that a released version writes, for test_released_state.py.

    .venv/bin/python -m tests.store.record_release COMMIT

This installs the commit with its pinned dependencies, runs a small cluster once on SQLite and once on PostgreSQL, and
packs each cluster's files into tests/store/releases, along with what its API reported. The cluster key, token and
certificate in there were generated for the recording, and protect nothing.
"""

import json
import random
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.cluster import eventually
from tests.support.postgres_server import ADMIN, Server
from tests.support.released_state import (
    API_PORT,
    KEYED_TARGET,
    KEYED_TASK,
    OWNER,
    RELEASES,
    RecordedCluster,
    ShopService,
    shop_service,
)

REPOSITORY = Path(__file__).parents[2]
TYPES = ["shop.mail", "shop.none", "shop.twice", "shop.default"]
FAILING = {"params": {"fail": True}, "backoff": {"initial": 0.01}}
HELD = {"queue": "held"}


def main(commit: str) -> None:
    with tempfile.TemporaryDirectory(prefix="taskd-", dir="/tmp") as temporary:
        directory = Path(temporary)
        python = install(commit, directory)
        version = run(python, "-c", "from taskd.version import VERSION; print(VERSION)", cwd=directory)
        Recording(python, directory / "sqlite", None).save(RELEASES / f"{version}-sqlite.tar.xz")
        with closing(Server(is_durable=True)) as database:
            Recording(python, directory / "postgres", database).save(RELEASES / f"{version}-postgres.tar.xz")


def install(commit: str, directory: Path) -> Path:
    """Install a commit into a new virtual environment, and return its interpreter."""
    uv = Path(sys.executable).with_name("uv")
    python = directory / "venv/bin/python"
    run("git", "archive", "--prefix", "source/", "--output", directory / "source.tar", commit, cwd=REPOSITORY)
    run("tar", "xf", "source.tar", cwd=directory)
    run(uv, "venv", "--quiet", "--python", sys.executable, "venv", cwd=directory)
    options = ("--system-certs", "--python", python, "--constraints", "source/constraints.txt")
    run(uv, "pip", "install", "--quiet", *options, "./source[postgres]", cwd=directory)
    return python


def run(*command: str | Path, cwd: Path) -> str:
    completed = subprocess.run(
        command, cwd=cwd, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=True
    )
    return completed.stdout.strip()


class Recording:
    """One run of the released version. A `database` of None means SQLite."""

    def __init__(self, python: Path, directory: Path, database: Server | None) -> None:
        self._python = python
        self._directory = directory
        self._database = database
        self._project = directory.with_name(f"{directory.name}-project")
        self._project.mkdir()
        env = {"PYTHONSAFEPATH": "1"}  # Otherwise the daemons would import taskd from the working directory.
        if database is not None:
            env["TASKD_STORE_URL"] = database.url(ADMIN)
        host = "127." + ".".join(str(random.randrange(1, 255)) for _ in range(3))
        self._cluster = RecordedCluster(directory, host, env)
        for daemon in self._cluster.daemons:
            daemon._command[0] = str(python)
        self._ids: dict[str, str] = {}  # by task name

    def save(self, path: Path) -> None:
        """Run the cluster, stop it, and pack its files."""
        with shop_service(self._cluster.host) as service, closing(self._cluster):
            registration = self._start()
            self._add_finished_tasks()
            self._add_unfinished_tasks()
            self._add_schedules()
            self._add_running_tasks(service)
            expected = self._observe() | {"registration": registration}
            if self._database is None:
                self._taskd("backup", self._directory / "backup.tar", "--socket", self._cluster.head.socket)
            self._stop_with_outcomes_in_journal(service)
        if self._database is not None:
            dump = run("pg_dump", "--no-owner", "--schema", "taskd", self._database.url(ADMIN), cwd=self._directory)
            (self._directory / "database.sql").write_text(dump)
        (self._directory / "expected.json").write_text(json.dumps(expected | {"stopped_utc": time.time()}, indent=1))
        self._pack(path)

    def _start(self) -> dict[str, Any] | None:
        """Start the daemons, and return the service's registration. None if this version has only the setting."""
        cluster = self._cluster
        (self._directory / "head.toml").write_text(f'[api]\nlisten = ["{cluster.host}:{API_PORT}"]\n')
        worker_settings = '[worker]\nslots = 4\ntask_user = "self"\n'
        (self._directory / "worker.toml").write_text(worker_settings)
        cluster.head.start()
        cluster.worker.start()
        settings = self._project / "token.toml"
        settings.write_text(f'[node]\nkey_file = "{cluster.key}"\n{(self._directory / "head.toml").read_text()}')
        self._taskd("token", "create", OWNER, "--output", cluster.access_file, "--config", settings)
        registration = {"url": cluster.service_url, "types": TYPES, "retries": 1, "max_concurrent": 3, "timeout": 90}
        status, response = cluster.worker.request("PUT", "/v1/node/services/shop", registration)
        if status != 404:
            assert status == 200, response
            eventually(lambda: cluster.head.ok("GET", "/v1/services")["instances"])
            return registration
        cluster.worker.stop()
        services = "".join(f'"{type}" = "{cluster.service_url}"\n' for type in TYPES)
        (self._directory / "worker.toml").write_text(f"{worker_settings}[worker.services]\n{services}")
        cluster.worker.start()
        return None

    def _add_finished_tasks(self) -> None:
        script = """echo out; echo err >&2; echo '{"rows": 3}' >"$TASKD_RESULT_FILE" """
        self._submit("command", shell=script, labels={"team": "shop"}, env={"MODE": "fast"}, priority=5, timeout=60)
        self._submit("failed-command", shell="echo broken >&2; exit 3", retries=1, backoff={"initial": 0.01})
        self._submit("array", shell='echo {} >"$TASKD_RESULT_FILE"', array={"numbers": "1-3"})
        self._submit("call", type="shop.mail", params={"to": "ben"})
        self._submit("http", http={"url": f"{self._cluster.service_url}?a=1", "headers": {"X-Key": "1"}})
        self._submit("failed-call", type="shop.mail", retries=0, **FAILING)
        self._submit("skipped", argv=["true"], after=[self._ids["failed-call"]])
        self._submit_with_files("files")
        self._ids["keyed"] = self._call("POST", KEYED_TARGET, KEYED_TASK)["ids"][0]
        self._cluster.head.wait(list(self._ids.values()))
        self._cluster.head.wait(self._call("POST", f"/v1/tasks/{self._ids['failed-command']}/retry")["ids"])

    def _add_unfinished_tasks(self) -> None:
        self._cluster.head.ok("PUT", "/v1/queues/held", {"paused": True})
        self._submit("no-retries", type="shop.none", retries=0, **FAILING, **HELD)
        self._submit("two-retries", type="shop.twice", retries=2, **FAILING, **HELD)
        self._submit("default-retries", type="shop.default", **FAILING, **HELD)
        self._submit("queued-array", shell='echo {} >"$TASKD_RESULT_FILE"', array={"numbers": "4-5"}, **HELD)
        self._submit_with_files("queued-files", "--queue", "held")
        self._submit("upstream", type="shop.mail", params={"step": 1}, **HELD)
        after = [self._ids["upstream"], self._ids["call"]]
        self._submit("dependent", shell='cat "$TASKD_INPUTS"', after=after)
        self._submit("delayed-dependent", argv=["true"], after=after, delay="6h")
        self._submit("delayed", argv=["true"], delay="30d", deadline="60d")

    def _add_schedules(self) -> None:
        tasks = {"type": "shop.mail", "params": {"report": "daily"}}
        self._call("PUT", "/v1/schedules/daily", {"every": "24h", "tasks": tasks})
        self._call(
            "PUT",
            "/v1/schedules/paused",
            {"cron": "0 3 * * 1", "zone": "Europe/Berlin", "paused": True, "tasks": tasks},
        )

    def _add_running_tasks(self, service: ShopService) -> None:
        self._submit("journaled-call", type="shop.mail", params={"hold": True})
        wait = f"until [ -e {self._project}/go ]; do sleep 0.1; done"
        self._submit("journaled-command", shell=f'{wait}; echo 42 >"$TASKD_RESULT_FILE"')
        eventually(lambda: service.calls[self._ids["journaled-call"]])
        eventually(
            lambda: (
                len(self._call("GET", "/v1/tasks?state=running&name=journaled-call,journaled-command")["tasks"]) == 2
            )
        )

    def _observe(self) -> dict[str, Any]:
        return {
            "host": self._cluster.host,
            "ids": self._ids,
            "tasks": self._cluster.tasks(),
            "schedules": self._call("GET", "/v1/schedules")["schedules"],
        }

    def _stop_with_outcomes_in_journal(self, service: ShopService) -> None:
        assert self._cluster.head.stop() == 0
        service.may_respond.set()
        (self._project / "go").touch()
        self._cluster.wait_for_unacknowledged(2)
        assert self._cluster.worker.stop(60) == 0

    def _submit(self, name: str, **task: Any) -> None:
        (self._ids[name],) = self._call("POST", "/v1/tasks", {"name": name, **task})["ids"]

    def _submit_with_files(self, name: str, *options: str) -> None:
        (self._project / "in.txt").write_text(name)
        files = ("--send", "in.txt", "--fetch", "out.txt")
        self._ids[name] = self._taskd(
            "submit", "--access", self._cluster.access_file, "--quiet", "--name", name, *files, *options,
            "--", "cp", "in.txt", "out.txt",
        )  # fmt: skip

    def _call(self, method: str, target: str, body: Any = None) -> Any:
        return json.loads(self._cluster.as_owner(method, target, body))

    def _taskd(self, *arguments: str | Path) -> str:
        cache = f"XDG_CACHE_HOME={self._project}/cache"
        return run("env", cache, self._python, "-m", "taskd", *arguments, cwd=self._project)

    def _pack(self, path: Path) -> None:
        """Pack the cluster's files, except for the logs. Fails if one has a path of this checkout or user."""
        private = [str(REPOSITORY).encode(), f"{Path.home()}/".encode()]
        for daemon in self._cluster.daemons:
            daemon.log.unlink()
        for file in filter(Path.is_file, self._directory.rglob("*")):
            assert not (found := [text for text in private if text in file.read_bytes()]), (file, found)
        with tarfile.open(path, "w:xz") as archive:
            archive.add(
                self._directory, ".", filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False)
            )


if __name__ == "__main__":
    main(*sys.argv[1:])
