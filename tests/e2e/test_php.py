"""docs/how-to/php.md with real nginx and php-fpm. Each worker has servers of its own, on other ports and paths."""

from __future__ import annotations

import glob
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster, eventually, free_port
from tests.support.markdown import fences

GUIDE = fences((Path(__file__).parents[2] / "docs/how-to/php.md").read_text())
NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
FPM = max(glob.glob("/usr/sbin/php-fpm*"), default=None)
SLOTS = 2
pytestmark = pytest.mark.skipif(not (NGINX and FPM), reason="apt install nginx php-fpm php-curl")


def blocks(language: str) -> list[str]:
    return [fence.text for fence in GUIDE if fence.language == language]


class PhpServer:
    """nginx and php-fpm of one worker. nginx logs the id of each task that has reached it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        directory.mkdir()
        (directory / "tasks.php").write_text(blocks("php")[0] + "usleep(10000);")
        site = self.localized(blocks("nginx")[0])
        temporary = "".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        log = "log_format ids '$http_x_taskd_task_id $status'; access_log calls ids;"
        user = "user root;" if os.geteuid() == 0 else ""
        (directory / "nginx.conf").write_text(
            f"daemon off; pid nginx.pid; {user} events {{}} http {{ {temporary} {log} {site} }}"
        )
        (directory / "fpm.conf").write_text(
            f"[global]\nerror_log = {directory}/fpm.log\n[tasks]\nlisten = {directory}/fpm.sock\n"
            f"pm = static\npm.max_children = {SLOTS}\nphp_admin_flag[opcache.enable] = off\n"
        )

    def localized(self, text: str) -> str:
        text = text.replace(":8765", f":{self.port}").replace("/srv/shop", str(self.directory))
        return text.replace("/run/php/php-fpm.sock", f"{self.directory}/fpm.sock")

    def start(self, name: str) -> None:
        command = [f"{NGINX}", "-p", str(self.directory), "-c", "nginx.conf", "-e", "nginx.log"]
        if name == "php-fpm":
            command = [f"{FPM}", "--nodaemonize", "--allow-to-run-as-root", "-y", f"{self.directory}/fpm.conf"]
        self._processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
        eventually((self.directory / "fpm.sock").exists if name == "php-fpm" else self._is_listening)

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self, *names: str) -> None:
        """Without names, both."""
        for name in names or tuple(self._processes):
            process = self._processes.pop(name)
            process.send_signal(signal.SIGTERM)  # For both, that is the stop which does not wait for requests.
            process.wait()

    @property
    def reload_command(self) -> str:
        """What `systemctl reload` does, and a wait until the reload is complete."""
        count = f"grep -c 'ready to handle' {self.directory}/fpm.log"
        reload = f"kill -USR2 {self._processes['php-fpm'].pid}"
        return f"{{ before=$({count}); {reload}; until [ $({count}) -gt $before ]; do sleep 0.05; done; }}"

    def calls(self) -> list[str]:
        return (self.directory / "calls").read_text().splitlines()


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PhpServer]]:
    directory = tmp_path_factory.mktemp("php")
    made = [PhpServer(directory / str(number)) for number in range(3)]
    try:
        for server in made:
            server.start("php-fpm")
            server.start("nginx")
        yield made
    finally:
        for server in made:
            server.stop()


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory, servers: list[PhpServer]) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("cluster"))
    address = f"127.0.0.1:{free_port()}"
    env = {"TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_SLOTS": str(SLOTS)}
    config = made.directory / "head.toml"
    config.write_text(f'[node]\nkey_file = "{made.key}"\n[api]\nlisten = ["127.0.0.1:{free_port()}"]\n')
    try:
        made.add("head", "scheduler", "--listen", address, "--config", str(config), env=env).start()
        for number, server in enumerate(servers):
            config = server.directory / "taskd.toml"
            config.write_text(server.localized(blocks("toml")[0]))
            made.add(f"web{number}", "worker", "--join", address, "--config", str(config), env=env).start()
        made.wait_for_workers(3)
        yield made
    finally:
        made.close()


def typed(made: Cluster, *lines: str) -> str:
    """The last line that these lines of the guide print."""
    script = "\n".join(["set -e", f'taskd() {{ {shlex.quote(sys.executable)} -m taskd "$@"; }}', *lines])
    script = script.replace("/run/taskd/taskd.sock", str(made.head.socket))
    script = script.replace("sudo taskd token create", "taskd token create --config head.toml")
    env = {**os.environ, "TASKD_SOCKET": str(made.head.socket)}
    return subprocess.check_output(["bash", "-c", script], cwd=made.directory, env=env, text=True).splitlines()[-1]


def test_the_callers_of_the_guide(made: Cluster) -> None:
    submit, over_socket, create_token, over_https, _ = blocks("sh")
    (made.directory / "caller.php").write_text(blocks("php")[1])
    expected = {"path": "a.jpg", "width": 640}
    assert json.loads(typed(made, submit)) == expected
    assert json.loads(typed(made, over_socket))["results"][0]["result"] == expected
    assert json.loads(typed(made, "php caller.php")) == expected
    assert json.loads(typed(made, create_token, over_https))["results"][0]["result"] == expected
    assert json.loads(typed(made, over_https, "echo", "TASKD_SOCKET=/none php caller.php")) == expected
    (failed,) = made.head.ok("POST", "/v1/tasks?wait=30", {"type": "resize", "params": {"path": "a.txt"}})["results"]
    assert (failed["error"]["type"], failed["error"]["message"]) == (
        "InvalidArgumentException",
        "path must name a JPEG file",
    )


def test_the_caller_of_the_guide_prints_why_a_task_has_failed(made: Cluster) -> None:
    (made.directory / "wrong.php").write_text(blocks("php")[1].replace("a.jpg", "a.txt"))
    assert typed(made, "php wrong.php") == "failed: path must name a JPEG file"


def test_the_caller_of_the_guide_uses_the_usual_socket(made: Cluster, tmp_path: Path) -> None:
    (tmp_path / "taskd.sock").symlink_to(made.head.socket)
    (made.directory / "other.php").write_text(blocks("php")[1].replace("/run/taskd", str(tmp_path)))
    assert json.loads(typed(made, "TASKD_SOCKET= php other.php"))["width"] == 640


def test_a_fatal_error_arrives_with_its_reason(made: Cluster, servers: list[PhpServer]) -> None:
    scripts = [server.directory / "tasks.php" for server in servers]
    whole = scripts[0].read_text()
    hungry = "ini_set('memory_limit', '8M'); for ($all = []; ; $all[] = str_repeat('x', 100000)); return "
    try:
        for script in scripts:
            script.write_text(whole.replace('return "sent', hungry + '"sent'))
        (failed,) = made.head.ok("POST", "/v1/tasks?wait=30", {"type": "send_mail"})["results"]
    finally:
        for script in scripts:
            script.write_text(whole)
    assert (failed["error"]["type"], failed["error"]["message"][:19]) == ("FatalError", "Allowed memory size")


def test_the_caller_of_the_guide_prints_the_id_of_an_unfinished_task(made: Cluster) -> None:
    caller = blocks("php")[1].replace("wait=30", "wait=0.1").replace("'priority' => 5", "'delay' => '1h'")
    (made.directory / "impatient.php").write_text(caller)
    text, _, task_id = typed(made, "php -d display_errors=1 impatient.php | tr '\\n' ' '").strip().rpartition(" ")
    assert text == "not finished yet:"
    assert made.head.ok("GET", f"/v1/tasks/{task_id}")["state"] == "scheduled"
    made.head.ok("POST", "/v1/tasks/cancel", {"ids": [task_id]})


@pytest.fixture
def running_job(made: Cluster, servers: list[PhpServer], tmp_path: Path) -> Iterator[str]:
    """The id of a task on web0 that runs until the file `release` exists."""
    script = servers[0].directory / "tasks.php"
    whole = script.read_text()
    wait = f"touch('{tmp_path}/started'); while (!file_exists('{tmp_path}/release')) usleep(10000); "
    script.write_text(whole.replace('return "sent', wait + 'return "sent'))
    try:
        (task_id,) = made.head.submit({"type": "send_mail", "params": {"to": "anna"}, "constraints": ["node=web0"]})
        eventually((tmp_path / "started").exists)
        yield task_id
    finally:
        (tmp_path / "release").touch()
        script.write_text(whole)


def test_a_plain_reload_kills_a_running_job(made: Cluster, servers: list[PhpServer], running_job: str) -> None:
    typed(made, servers[0].reload_command, "echo")
    result = made.head.wait([running_job])[running_job]
    assert result["state"] == "failed"
    assert "502" in result["error"]["message"]


def test_the_deployment_of_the_guide_lets_a_running_job_finish(
    made: Cluster, servers: list[PhpServer], running_job: str, tmp_path: Path
) -> None:
    commands = blocks("sh")[-1].replace("sudo systemctl reload php8.2-fpm", servers[0].reload_command)
    with ThreadPoolExecutor() as pool:
        deployment = pool.submit(typed, made, commands.replace("sudo ", "").replace("lab1", "web0"), "echo")
        try:
            eventually(lambda: "drain" in typed(made, "taskd node list | grep web0"))
            (later,) = made.head.submit({"type": "send_mail", "params": {"to": "ben"}, "constraints": ["node=web0"]})
            assert not deployment.done()
        finally:
            (tmp_path / "release").touch()
        deployment.result()
    results = made.head.wait([running_job, later])
    assert [results[it].get("result") for it in (running_job, later)] == ["sent to anna", "sent to ben"]


def submit_many(made: Cluster, count: int, retries: int) -> dict[str, Any]:
    """The right result of each task. Every tenth is a mail, and is urgent."""
    tasks: list[dict[str, Any]] = [
        {"type": "resize", "params": {"path": f"{number}.jpg"}}
        if number % 10
        else {"type": "send_mail", "params": {"to": str(number)}, "priority": 5}
        for number in range(count)
    ]
    ids = made.head.submit(*({**task, "retries": retries} for task in tasks))
    return {
        task_id: {**task["params"], "width": 640} if task["type"] == "resize" else f"sent to {task['params']['to']}"
        for task_id, task in zip(ids, tasks, strict=True)
    }


def broken_services(made: Cluster) -> set[str]:
    problems = made.head.ok("GET", "/v1/cluster")["problems"]
    return {f"{problem['node']} {problem['kind']}" for problem in problems}


@pytest.mark.parametrize(("stopped", "retries"), [("nginx", 0), ("php-fpm", 1)])
def test_the_other_workers_share_the_load_while_a_server_is_down(
    made: Cluster, servers: list[PhpServer], stopped: str, retries: int
) -> None:
    before = [len(server.calls()) for server in servers]
    expected = submit_many(made, 2000, retries)
    eventually(lambda: len(servers[0].calls()) > before[0] + 100)
    servers[0].stop(stopped)
    try:
        eventually(lambda: broken_services(made) - {"web0 failing_worker"} == {"web0 service"})
        results = made.head.wait(list(expected), 120)
    finally:
        servers[0].start(stopped)

    failed = [result for task, result in results.items() if result.get("result") != expected[task]]
    shares = [len(server.calls()) - count for server, count in zip(servers, before, strict=True)]
    print(stopped, shares, Counter(result["error"]["type"] for result in failed))
    assert len(failed) <= (0 if retries else SLOTS), "only the calls that nginx had accepted"
    assert not any("Connector" in result["error"]["type"] for result in failed)
    assert min(shares[1:]) > 600
    first_calls = [line.split()[0] for line in servers[1].calls()[before[1] :][:30]]
    assert all(isinstance(expected[task], str) for task in first_calls if task in expected), "the mails come first"

    def is_well_after_more_work() -> bool:
        made.head.wait(list(submit_many(made, 20, 0)))
        return not broken_services(made)

    made.head.ok("POST", "/v1/nodes/web0/resume")  # The pause before the next probe has grown with the outage.
    eventually(is_well_after_more_work, 60)
    assert "healthy" in typed(made, "taskd status | tr '\\n' ' '")
