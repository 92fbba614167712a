"""Remote access: the CLI and both Python clients over HTTPS, with an access file from `taskd token create`."""

import asyncio
import itertools
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

from taskd import AsyncClient, Client
from taskd.cli.session import Session
from taskd.client.files.task_files import TaskFiles
from taskd.dashboard.gateway import Gateway
from taskd.errors import ConfigError, NoDaemon, TaskdError
from tests.support.cluster import LOOPBACK, Daemon, eventually, free_port
from tests.support.notes import without_wait_notes
from tests.support.runner_harness import until

Taskd = Callable[..., subprocess.CompletedProcess[str]]
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The configuration directory of a running daemon."""
    home = tmp_path_factory.mktemp("remote")
    port = free_port()
    (home / "taskd.toml").write_text(
        f'[node]\nkey_file = "{home}/key"\n[api]\nlisten = ["127.0.0.1:{port}"]\n'
        '[worker]\nslots = 2\ntask_user = "self"\n'
    )
    options = ("--config", str(home / "taskd.toml"))
    daemon = Daemon(home / "node", home / "key", "scheduler,worker", *options, env=LOOPBACK)
    daemon.start()
    yield home
    daemon.stop()


@pytest.fixture
def taskd(home: Path) -> Taskd:
    """A function that runs the CLI with no local daemon configured."""

    def run(*args: str, cwd: Path | None = None, **env: str) -> subprocess.CompletedProcess[str]:
        clean = {name: text for name, text in os.environ.items() if not name.startswith("TASKD_")}
        return subprocess.run(
            [sys.executable, "-m", "taskd", *args], env={**clean, **env}, capture_output=True, text=True, timeout=60,
            check=False, cwd=cwd,
        )  # fmt: skip

    return run


@pytest.fixture
def access(taskd: Taskd, home: Path) -> Iterator[Path]:
    """The access file of a token created for this test."""
    name = f"token{next(_numbers)}"
    path = home / f"{name}.access"
    created = taskd(
        "token", "create", name, "--user", "ana", "--output", str(path), "--config", str(home / "taskd.toml")
    )
    assert (created.returncode, created.stdout) == (0, f"{path}\n"), created.stderr
    yield path
    taskd("token", "revoke", name, "--config", str(home / "taskd.toml"))


def edit_access_file(access: Path, script: str) -> None:
    """Edit an access file with a sed script."""
    subprocess.run(["sed", "-i", script, str(access)], check=True)


def test_cli_works_remotely(taskd: Taskd, access: Path) -> None:
    process = taskd("run", "--access", str(access), "--", "sh", "-c", "echo hi; echo there >&2; exit 7")
    assert (process.returncode, process.stdout, without_wait_notes(process.stderr)) == (7, "hi\n", "there\n")
    long = taskd("run", "--", "sh", "-c", "seq 200000", TASKD_ACCESS=str(access))
    assert long.stdout.splitlines()[-1] == "200000"
    assert len(long.stdout) == sum(len(str(number)) + 1 for number in range(1, 200_001))
    listed = taskd("list", "--owner", "ana", TASKD_ACCESS=str(access))
    assert "seq 200000" in listed.stdout


def test_input_and_result_files_are_transferred_over_https_api(taskd: Taskd, access: Path, tmp_path: Path) -> None:
    (tmp_path / "sim.sh").write_text("echo 5 > out.txt; test -z $1 || head -c 17M /dev/zero > out.txt")
    args = (
        "run",
        "--access",
        str(access),
        "--send",
        str(tmp_path / "sim.sh"),
        "--fetch",
        "out*",
        "--",
        "sh",
        "sim.sh",
    )
    assert taskd(*args, cwd=tmp_path).returncode == 0
    assert (tmp_path / "out.txt").read_text() == "5\n"
    assert taskd(*args, "large", cwd=tmp_path).returncode == 0
    assert (tmp_path / "out.txt").stat().st_size == 17 << 20


def test_doctor_skips_smoke_test_with_read_only_token(taskd: Taskd, home: Path) -> None:
    path = home / "watcher.access"
    taskd(
        "token", "create", "watcher", "--role", "read-only", "--output", str(path), "--config", str(home / "taskd.toml")
    )
    process = taskd("doctor", "--json", "--access", str(path))
    taskd("token", "revoke", "watcher", "--config", str(home / "taskd.toml"))
    assert process.returncode == 0
    assert [found["level"] for found in json.loads(process.stdout) if found["subject"] == "tasks"] == ["note"]


def test_doctor_over_https_skips_checks_of_local_machine(taskd: Taskd, access: Path) -> None:
    process = taskd("doctor", "--json", "--access", str(access))
    assert process.returncode == 0, process.stderr
    levels = {item["subject"]: item["level"] for item in json.loads(process.stdout)}
    assert levels == dict.fromkeys(("daemon", "leader", "workers", "tasks", "keys"), "ok")
    wrong = taskd("doctor", "--state-dir", "/tmp", "--access", str(access))
    assert (wrong.returncode, "on this machine" in wrong.stderr) == (2, True)


def test_revoked_token_is_rejected_immediately(taskd: Taskd, access: Path, home: Path) -> None:
    config = ("--config", str(home / "taskd.toml"))
    assert taskd("list", "--access", str(access)).returncode == 0
    assert taskd("token", "revoke", access.stem, *config).returncode == 0
    rejected = taskd("list", "--access", str(access))
    assert rejected.returncode == 1
    assert rejected.stderr == "taskd: this token is unknown or was revoked\n"
    again = taskd("token", "revoke", access.stem, *config)
    assert again.returncode == 1
    assert "not found; existing tokens" in again.stderr


def test_tokens_are_listed_and_need_unique_valid_names(taskd: Taskd, access: Path, home: Path) -> None:
    config = ("--config", str(home / "taskd.toml"))
    listed = taskd("token", "list", *config).stdout
    assert f"{access.stem}  ana   user" in listed
    twice = taskd("token", "create", access.stem, *config)
    assert (twice.returncode, twice.stdout) == (1, "")
    assert "already" in twice.stderr
    assert taskd("token", "create", "a b", *config).returncode == 2
    assert taskd("token", "create", "ab", "--url", "http://x", *config).returncode == 2


def test_python_client_works_remotely(access: Path) -> None:
    with Client(access=access) as client:
        handles = [client.submit_command(["sh", "-c", f"echo {number}"]) for number in range(20)]
        assert not client.wait(handles, timeout=60).pending
        assert handles[7].output() == b"7\n"
        assert client.cluster().health == "ok"
        assert {task.owner for task in client.tasks()} == {"ana"}


def open_sockets() -> set[int]:
    """Return the inodes of this process's sockets."""
    inodes = set()
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            if path.is_socket():
                inodes.add(path.stat().st_ino)
    return inodes


@asynccontextmanager
async def until_connections_close() -> AsyncIterator[None]:
    """On exit, wait until the sockets opened in the block are closed.

    aiohttp does not wait for the TLS shutdown of a connection that it does not reuse. If the event loop closed first, a
    later test would get the warning about an unclosed socket.
    """
    before = open_sockets()
    try:
        yield
    finally:
        await until(lambda: open_sockets() <= before)


async def test_async_client_works_remotely(access: Path) -> None:
    client = AsyncClient(access=access)
    try:
        handles = [await client.submit_command(["true"]) for _ in range(20)]
        assert not (await client.wait(handles, timeout=60)).pending
    finally:
        await client.close()


async def test_request_burst_from_one_client_is_not_rejected(access: Path) -> None:
    client = AsyncClient(access=access)
    try:
        views = await asyncio.gather(*(client.cluster() for _ in range(200)))
        assert {cluster.health for cluster in views} == {"ok"}
    finally:
        await client.close()


def test_second_daemon_takes_over_api_port_when_first_dies(tmp_path: Path, taskd: Taskd) -> None:
    port = free_port()
    (tmp_path / "taskd.toml").write_text(
        f'[node]\nkey_file = "{tmp_path}/key"\n[api]\nlisten = ["127.0.0.1:{port}"]\n[worker]\ntask_user = "self"\n'
    )
    config = ("--config", str(tmp_path / "taskd.toml"))
    peers = free_port()
    head = Daemon(
        tmp_path / "a", tmp_path / "key", "scheduler", *config, "--listen", f"127.0.0.1:{peers}", env=LOOPBACK
    )
    other = Daemon(tmp_path / "b", tmp_path / "key", "worker", *config, "--join", f"127.0.0.1:{peers}", env=LOOPBACK)
    path = tmp_path / "access"
    head.start()
    try:
        assert taskd("token", "create", "laptop", "--output", str(path), *config).returncode == 0
        other.start()
        assert "until the port is free" in other.log.read_text()
        assert taskd("list", "--access", str(path)).returncode == 0
        head.kill()
        with Client(access=path) as client:
            eventually(lambda: _reports_no_leader(client))
    finally:
        other.stop()


def _reports_no_leader(client: Client) -> bool:
    """Whether the daemon responds and reports no leader."""
    try:
        return client.cluster().leader is None
    except NoDaemon:
        return False


@pytest.mark.parametrize(
    ("script", "error", "says"),
    [
        ("s/fingerprint = \"..../fingerprint = \"0000/", NoDaemon, "does not match the fingerprint"),
        ("/fingerprint/d", NoDaemon, "is not trusted"),
        ("s/127.0.0.1:[0-9]*/127.0.0.1:1/", NoDaemon, "no daemon is responding at https://127.0.0.1:1 "),
        ("s/https/http/", ConfigError, "url is not of the form"),
        ("/token/d", ConfigError, "has no token"),
        ("s/^url/uri/", ConfigError, "has no url"),
        ("s/taskd_/taskd_ä/", ConfigError, "invalid characters"),
        ("$a colour = \"red\"", ConfigError, "may contain only the strings url, token and fingerprint"),
        ("$a [", ConfigError, "access: "),
    ],
)  # fmt: skip
def test_broken_access_file_raises_descriptive_error(
    script: str, error: type[TaskdError], says: str, taskd: Taskd, access: Path
) -> None:
    edit_access_file(access, script)
    with Client(access=access) as client, pytest.raises(error, match=says):
        client.cluster()

    async def request_async() -> None:
        async with until_connections_close(), AsyncClient(access=access) as client:
            await client.cluster()

    with pytest.raises(error, match=says):
        asyncio.run(request_async())


@until_connections_close()
async def test_dashboard_proxies_remote_cluster(taskd: Taskd, home: Path, access: Path) -> None:
    with Session(None, str(access)) as session:
        gateway = Gateway(session.for_asyncio(), TaskFiles(session.transport), print)
    await gateway.open()
    async with aiohttp.ClientSession(f"http://127.0.0.1:{gateway.port}") as browser:
        async with browser.post("/session", json={"code": gateway.new_address().partition("=")[2]}) as response:
            browser.headers["Authorization"] = f"Bearer {(await response.json())['secret']}"
        async with browser.post("/v1/tasks", json={"argv": ["true"]}) as response:
            (task,) = (await response.json())["ids"]
        async with browser.get(f"/v1/tasks/{task}") as response:
            assert (await response.json())["owner"] == "ana"
        taskd("token", "revoke", access.stem, "--config", str(home / "taskd.toml"))
        async with browser.get("/v1/tasks") as response:
            assert response.status == 502, "401 would mean that the page needs a new secret"
    await gateway.close()


@pytest.mark.parametrize("script", ['s/fingerprint = "..../fingerprint = "0000/', "/fingerprint/d"])
def test_client_does_not_retry_on_certificate_error(script: str, taskd: Taskd, access: Path) -> None:
    edit_access_file(access, script)
    errors: list[TaskdError] = []
    with Client(access=access) as client:
        client.transport.expect_daemon()
        client.transport.on_retry = errors.append
        with pytest.raises(NoDaemon, match="certificate"):
            client.cluster()
    assert len(errors) == 1
