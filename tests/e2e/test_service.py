"""A daemon as its operator sees it: startup errors, signals, and foreign connections to the peer port."""

from __future__ import annotations

import os
import pty
import signal
import socket
import ssl
import subprocess
import sys
from pathlib import Path

from taskd.transport.keyring import Keys
from taskd.transport.tls import SchedulerKey
from tests.support.cluster import LOOPBACK, Cluster, Daemon, eventually, free_port

ALONE = {**LOOPBACK, "TASKD_NETWORK_MDNS": "false"}


def count(daemon: Daemon, text: str) -> int:
    return sum(text in line for line in daemon.log.read_text().splitlines())


def test_a_second_daemon_on_the_same_state_is_refused(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", env=ALONE).start()
    second = Daemon(head.home, fresh.key, "scheduler", env=ALONE).start(wait=False)
    assert second.process is not None
    assert second.process.wait(20) == 1
    assert head.process is not None
    assert str(head.process.pid) in head.log.read_text()
    assert head.is_ready()


def test_a_wrong_setting_is_refused_with_a_message(fresh: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "taskd.toml"
    config.write_text("[worker]\nslotz = 3\n")
    head = fresh.add("head", "scheduler", "--config", str(config)).start(wait=False)
    assert head.process is not None
    assert head.process.wait(20) != 0
    assert "slotz" in head.log.read_text()
    assert "Traceback" not in head.log.read_text()
    head.process = None


def test_a_port_in_use_is_refused_with_a_message(fresh: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        head = fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=ALONE).start(wait=False)
        assert head.process is not None
        assert head.process.wait(20) == 1
        head.process = None
    assert f"127.0.0.1:{port}" in head.log.read_text()
    assert "bug" not in head.log.read_text()


def test_sigterm_ends_in_good_order_and_leaves_no_socket(fresh: Cluster) -> None:
    fresh.start(1)
    worker = fresh.daemons[1]
    assert worker.stop() == 0
    assert fresh.head.stop() == 0
    assert not fresh.head.socket.exists()
    assert "Traceback" not in fresh.head.log.read_text() + worker.log.read_text()


def test_at_a_terminal_it_greets_and_ends_with_the_terminal(fresh: Cluster) -> None:
    terminal, inside = pty.openpty()
    head = Daemon(fresh.directory / "head", fresh.key, "scheduler,worker")
    process = head.process = subprocess.Popen(
        [sys.executable, "-m", "taskd", "start", "--role", head.role, "--state-dir", str(head.home),
         "--key-file", str(fresh.key)],
        stdin=inside, stdout=inside, stderr=inside, env={**os.environ, **ALONE},
    )  # fmt: skip
    os.close(inside)
    fresh.daemons.append(head)
    shown = b""
    while b"taskd run -- hostname" not in shown:
        shown += os.read(terminal, 4096)
    assert b"node=" not in shown
    process.send_signal(signal.SIGHUP)
    eventually(head.is_ready)
    os.close(terminal)
    process.send_signal(signal.SIGHUP)  # As the kernel does for a session leader.
    assert process.wait(20) == 0


def test_sighup_reloads_the_reloadable_settings(fresh: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "worker.toml"
    config.write_text("[worker]\nslots = 2\n")
    fresh.start(1, "--config", str(config))
    worker = fresh.daemons[1]
    config.write_text('[worker]\nslots = 5\nlabels = { disk = "ssd" }\n')
    assert worker.process is not None
    worker.process.send_signal(signal.SIGHUP)

    def changed() -> bool:
        (view,) = (view for view in fresh.head.ok("GET", "/v1/nodes")["nodes"] if view["name"] == "worker1")
        return view["slots"] == 5 and view["labels"].get("disk") == "ssd"

    eventually(changed)
    config.write_text("[worker]\nslots = many\n")
    worker.process.send_signal(signal.SIGHUP)
    eventually(lambda: count(worker, "slots") and worker.is_ready())


def test_strangers_at_the_peer_port_are_refused_once_and_do_no_harm(fresh: Cluster) -> None:
    port = free_port()
    head = fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=ALONE).start()
    worker_options = ("--join", f"127.0.0.1:{port}")
    fresh.add("worker", "worker", *worker_options, env=ALONE).start()
    fresh.wait_for_workers(1)

    for _ in range(5):  # Plain bytes.
        with socket.create_connection(("127.0.0.1", port)) as plain:
            plain.sendall(b"GET / HTTP/1.1\r\n\r\n" * 100)
            drain(plain)
    for _ in range(5):  # TLS without a certificate.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with socket.create_connection(("127.0.0.1", port)) as raw:
            assert raw.recv(100).startswith(b"taskd1 ")
            try:
                with context.wrap_socket(raw) as wrapped:
                    wrapped.sendall(b"\xff\xff\xff\xff")
                    drain(wrapped)
            except (ssl.SSLError, ConnectionError):
                pass
    stranger_key = fresh.directory / "other" / "cluster.key"
    stranger_key.parent.mkdir()
    other = Daemon(fresh.directory / "other-head", stranger_key, "scheduler", env=ALONE)
    other.start()
    stranger = Daemon(fresh.directory / "stranger", stranger_key, "worker", *worker_options, env=ALONE).start(
        wait=False
    )
    try:
        eventually(lambda: count(head, "refused"))
        eventually(lambda: stranger.log.exists() and count(stranger, "refused"))
        (result,) = head.ok("POST", "/v1/tasks?wait=30", {"argv": ["true"]})["results"]
        assert result["state"] == "succeeded"
        assert head.ok("GET", "/v1/cluster")["workers"] == 1
        assert count(head, "peer refused") == 1, "expected one line per address per minute, not one per attempt"
        assert "Traceback" not in head.log.read_text()
    finally:
        stranger.kill()
        other.stop()


def drain(connection: socket.socket) -> None:
    """Read until the other side closes."""
    connection.settimeout(20)
    try:
        while connection.recv(65536):
            pass
    except ConnectionError:
        pass


def test_a_worker_with_a_worker_key_alone(fresh: Cluster) -> None:
    port = free_port()
    fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=ALONE).start()
    key = fresh.directory / "worker.key"
    show = [sys.executable, "-m", "taskd", "key", "show", "--role", "worker", "--key-file", str(fresh.key)]
    text = subprocess.run(show, check=True, capture_output=True, text=True).stdout
    import_ = [sys.executable, "-m", "taskd", "key", "import", "--key-file", str(key)]
    subprocess.run(import_, input=text, check=True, capture_output=True, text=True)
    assert os.stat(key).st_mode & 0o077 == 0
    worker = Daemon(fresh.directory / "worker", key, "worker", "--join", f"127.0.0.1:{port}", env=ALONE).start()
    fresh.daemons.append(worker)
    fresh.wait_for_workers(1)
    scheduler = Daemon(fresh.directory / "bad", key, "scheduler", env=ALONE).start(wait=False)
    assert scheduler.process is not None
    assert scheduler.process.wait(20) != 0
    assert "worker key" in scheduler.log.read_text()


def test_a_worker_that_cannot_join_names_the_cause(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", "--listen", address := f"127.0.0.1:{free_port()}").start()
    other_key = fresh.directory / "other.key"
    Keys(SchedulerKey.generate().worker_key).save(other_key)
    closed = f"127.0.0.1:{free_port()}"
    options = ("--key-file", str(other_key), "--join", address, "--join", closed)
    worker = fresh.add("worker", "worker", *options).start(wait=False)

    def why() -> str:
        try:
            return str(worker.ok("GET", "/v1/cluster")["reason"])
        # The socket file exists briefly before the daemon listens on it.
        except (FileNotFoundError, ConnectionRefusedError):
            return ""

    eventually(lambda: f"{closed} is not responding" in why() and "cluster key" in why())
    assert head.is_ready()
