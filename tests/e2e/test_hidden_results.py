"""With default settings, other users' results are hidden: what clients, later steps and monitoring then get."""

import getpass
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from taskd import AsyncClient, Client
from taskd.client.errors import ApiError, TaskFailed
from taskd.client.request import HttpRequest
from tests.support.cluster import HANDLERS, Cluster, eventually, free_port, is_listening
from tests.support.echo_service import EchoService

ME = getpass.getuser()
RESULT = {"link": "hush"}
WARNING = "`after` passes on only the state of"


class Shop:
    """A scheduler with a worker, where Ana's call has succeeded, and a standby that restricts this user."""

    def __init__(self, cluster: Cluster, service: EchoService) -> None:
        self._directory = cluster.directory
        port = free_port()
        self.head = cluster.add(
            "head", "scheduler,worker", "--listen", f"127.0.0.1:{port}", *self._settings("head"), env=HANDLERS
        )
        self.head.start().ok("PUT", "/v1/node/services/shop", {"url": service.url, "types": ["shop.reset", "bank.pay"]})
        restriction = f'restricted_users = {{ "{ME}" = ["shop.*"] }}'
        self.web = cluster.add("web", "scheduler", "--join", f"127.0.0.1:{port}", *self._settings("web", restriction))
        self.web.start(wait=False)  # A restricted user may not ask whether the daemon is ready.
        eventually(lambda: is_listening(self.web.socket) and self.web.request("GET", "/v1/services")[0] == 200)
        self.ana = self.access("head", "ana")
        self.ben = self.access("head", "ben")
        with Client(access=self.ana) as client:
            call = client.submit("shop.reset", **RESULT)
            assert call.result(60) == RESULT
        self.call = call.id

    def _settings(self, node: str, extra: str = "") -> tuple[str, str]:
        path = self._directory / f"{node}.toml"
        path.write_text(
            f'[node]\nkey_file = "{self._directory}/cluster.key"\nstate_dir = "{self._directory}/{node}"\n'
            f'[network]\nmdns = false\n[worker]\ntask_user = "self"\n'
            f'[api]\nlisten = ["127.0.0.1:{free_port()}"]\n{extra}'
        )
        return "--config", str(path)

    def access(self, node: str, user: str, role: str = "user") -> Path:
        """Create a token on a node, and return its access file."""
        path = self._directory / f"{user}.access"
        config = f"{self._directory}/{node}.toml"
        created = taskd("token", "create", user, "--role", role, "--output", path, "--config", config)
        assert created.returncode == 0, created.stderr
        return path


def taskd(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "taskd", *arguments]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture(scope="module")
def service() -> Iterator[EchoService]:
    service = EchoService()
    service.start()
    yield service
    service.stop()


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, service: EchoService) -> Iterator[Shop]:
    with closing(Cluster(tmp_path_factory.mktemp("shop"))) as cluster:
        yield Shop(cluster, service)


def test_client_can_wait_for_hidden_task_but_reading_its_value_raises(shop: Shop) -> None:
    with Client(access=shop.ben) as client:
        handle = client.handle(shop.call)
        assert (handle.wait(60), handle.outcome().state, handle.outcome().hidden) == (True, "succeeded", True)
        for read in (handle.result, handle.table):
            with pytest.raises(ApiError, match="belongs to") as raised:
                read()
            assert raised.value.code == "forbidden"


async def test_async_client_raises_for_hidden_value_and_logs_the_warning(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncClient(access=shop.ben) as client:
        with pytest.raises(ApiError, match="belongs to"):
            await (await client.handle(shop.call)).result(60)
        await client.submit_command(["true"], after=[shop.call])
    assert caplog.text.count(WARNING) == 1


def test_every_way_to_submit_from_python_logs_the_warning(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    with Client(access=shop.ben) as plain:
        client = plain.with_options(after=[shop.call])
        client.submit_command(["true"])
        client.submit_many("shop.reset", [{}])
        assert list(client.map("shop.reset", [{}])) == [{}]
        with client.batch() as batch:
            batch.submit_command(["true"])
    assert caplog.text.count(WARNING) == 4


def test_command_line_waits_for_hidden_task_but_fails_to_print_its_result(shop: Shop) -> None:
    assert taskd("wait", "--access", shop.ben, shop.call).returncode == 0
    waited = taskd("wait", "--json", "--access", shop.ben, shop.call)
    assert (waited.returncode, "result" in json.loads(waited.stdout), "hidden" in waited.stderr) == (125, False, True)
    table = taskd("results", "--access", shop.ben, shop.call)
    assert (table.returncode, table.stdout, "belongs to ana" in table.stderr) == (1, "", True)


def test_later_command_is_warned_and_gets_only_the_state(shop: Shop) -> None:
    options = ("--access", shop.ben, "--after", shop.call)
    ran = taskd("run", *options, "--", "sh", "-c", 'cat "$TASKD_INPUTS"')
    line = json.loads(ran.stdout)
    assert (line["state"], line["hidden"], "result" in line, WARNING in ran.stderr) == ("succeeded", True, False, True)
    for flag in ("--quiet", "--dry-run"):
        assert WARNING in taskd("submit", flag, *options, "--", "true").stderr


def test_handler_that_reads_hidden_result_fails(shop: Shop) -> None:
    with Client(access=shop.ben) as client, pytest.raises(TaskFailed, match="belongs to another user"):
        client.submit("collect", after=[shop.call]).result(60)


def test_restricted_user_reads_granted_types_on_the_socket_but_not_with_a_token(shop: Shop) -> None:
    with Client(access=shop.ana) as client:
        payment = client.submit("bank.pay")
        payment.wait(60)
    with Client(shop.web.socket) as client:
        assert client.handle(shop.call).result(60) == RESULT
        with pytest.raises(ApiError, match="restricts this user"):
            client.handle(payment.id).result(60)
    assert shop.web.ok("POST", "/v1/tasks", {"type": "shop.reset", "after": [shop.call]})["warnings"] == []
    with Client(access=shop.access("web", ME)) as client:
        assert shop.call not in [task.id for task in client.tasks()]
        with pytest.raises(ApiError, match="belongs to another user"):
            client.handle(shop.call).result(60)
        with pytest.raises(ApiError, match="belongs to another user"):
            client.submit("shop.reset", after=[shop.call])


def test_read_only_token_gets_metrics_and_statistics_by_type(shop: Shop) -> None:
    with Client(access=shop.access("head", "prometheus", "read-only")) as client:
        metrics = client.transport.request(HttpRequest("GET", "/metrics")).decode()
        (view,) = (view for view in client.services().types if view.type == "shop.reset")
    assert 'taskd_task_duration_seconds_count{type="shop.reset"}' in metrics
    assert view.statistics is not None
    assert view.statistics.calls > 0


def test_notification_is_sent_for_a_regular_users_task(shop: Shop, service: EchoService) -> None:
    with Client(access=shop.ben) as client:
        client.submit_command(["true"], notify=f"json://127.0.0.1:{service.port}").wait(60)
    eventually(lambda: any("Apprise" in headers.get("User-Agent", "") for headers in service.headers))
