"""A daemon as its operator sees it: startup errors, signals, and unauthenticated connections to the peer port."""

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

NO_DISCOVERY = {**LOOPBACK, "TASKD_NETWORK_MDNS": "false"}


def count_log_lines(daemon: Daemon, text: str) -> int:
    return sum(text in line for line in daemon.log.read_text().splitlines())


def test_second_daemon_on_same_state_directory_refuses_to_start(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", env=NO_DISCOVERY).start()
    second = Daemon(head.home, fresh.key, "scheduler", env=NO_DISCOVERY).start(wait=False)
    assert second.process is not None
    assert second.process.wait(20) == 1
    assert head.process is not None
    assert str(head.process.pid) in head.log.read_text()
    assert head.is_ready()


def test_unknown_setting_fails_startup_with_clear_error(fresh: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "taskd.toml"
    config.write_text("[worker]\nslotz = 3\n")
    head = fresh.add("head", "scheduler", "--config", str(config)).start(wait=False)
    assert head.process is not None
    assert head.process.wait(20) != 0
    assert "slotz" in head.log.read_text()
    assert "Traceback" not in head.log.read_text()
    head.process = None


def test_port_in_use_fails_startup_with_clear_error(fresh: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        head = fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=NO_DISCOVERY).start(wait=False)
        assert head.process is not None
        assert head.process.wait(20) == 1
        head.process = None
    assert f"127.0.0.1:{port}" in head.log.read_text()
    assert "bug" not in head.log.read_text()


def test_sigterm_exits_cleanly_and_removes_socket(fresh: Cluster) -> None:
    fresh.start(1)
    worker = fresh.daemons[1]
    assert worker.stop() == 0
    assert fresh.head.stop() == 0
    assert not fresh.head.socket.exists()
    assert "Traceback" not in fresh.head.log.read_text() + worker.log.read_text()


def test_daemon_on_terminal_prints_greeting_and_exits_on_hangup(fresh: Cluster) -> None:
    terminal, terminal_slave = pty.openpty()
    head = Daemon(fresh.directory / "head", fresh.key, "scheduler,worker")
    process = head.process = subprocess.Popen(
        [sys.executable, "-m", "taskd", "start", "--role", head.role, "--state-dir", str(head.home),
         "--key-file", str(fresh.key)],
        stdin=terminal_slave, stdout=terminal_slave, stderr=terminal_slave, env={**os.environ, **NO_DISCOVERY},
    )  # fmt: skip
    os.close(terminal_slave)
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

    def is_reloaded() -> bool:
        (view,) = (view for view in fresh.head.ok("GET", "/v1/nodes")["nodes"] if view["name"] == "worker1")
        return view["slots"] == 5 and view["labels"].get("disk") == "ssd"

    eventually(is_reloaded)
    config.write_text("[worker]\nslots = many\n")
    worker.process.send_signal(signal.SIGHUP)
    eventually(lambda: count_log_lines(worker, "slots") and worker.is_ready())


def test_connections_without_cluster_key_are_rejected_and_logged_once(fresh: Cluster) -> None:
    port = free_port()
    head = fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=NO_DISCOVERY).start()
    worker_options = ("--join", f"127.0.0.1:{port}")
    fresh.add("worker", "worker", *worker_options, env=NO_DISCOVERY).start()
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
            except ssl.SSLError, ConnectionError:
                pass
    foreign_key = fresh.directory / "other" / "cluster.key"
    foreign_key.parent.mkdir()
    other = Daemon(fresh.directory / "other-head", foreign_key, "scheduler", env=NO_DISCOVERY)
    other.start()
    foreign_worker = Daemon(
        fresh.directory / "stranger", foreign_key, "worker", *worker_options, env=NO_DISCOVERY
    ).start(wait=False)
    try:
        eventually(lambda: count_log_lines(head, "refused"))
        eventually(lambda: foreign_worker.log.exists() and count_log_lines(foreign_worker, "refused"))
        (result,) = head.ok("POST", "/v1/tasks?wait=30", {"argv": ["true"]})["results"]
        assert result["state"] == "succeeded"
        assert head.ok("GET", "/v1/cluster")["workers"] == 1
        assert count_log_lines(head, "peer refused") == 1, (
            "expected one line per address per minute, not one per attempt"
        )
        assert "Traceback" not in head.log.read_text()
    finally:
        foreign_worker.kill()
        other.stop()


def drain(connection: socket.socket) -> None:
    """Read until the other side closes."""
    connection.settimeout(20)
    try:
        while connection.recv(65536):
            pass
    except ConnectionError:
        pass


def test_worker_key_is_enough_for_worker_but_not_scheduler(fresh: Cluster) -> None:
    port = free_port()
    fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=NO_DISCOVERY).start()
    key = fresh.directory / "worker.key"
    show = [sys.executable, "-m", "taskd", "key", "show", "--role", "worker", "--key-file", str(fresh.key)]
    text = subprocess.run(show, check=True, capture_output=True, text=True).stdout
    import_ = [sys.executable, "-m", "taskd", "key", "import", "--key-file", str(key)]
    subprocess.run(import_, input=text, check=True, capture_output=True, text=True)
    assert os.stat(key).st_mode & 0o077 == 0
    worker = Daemon(fresh.directory / "worker", key, "worker", "--join", f"127.0.0.1:{port}", env=NO_DISCOVERY).start()
    fresh.daemons.append(worker)
    fresh.wait_for_workers(1)
    scheduler = Daemon(fresh.directory / "bad", key, "scheduler", env=NO_DISCOVERY).start(wait=False)
    assert scheduler.process is not None
    assert scheduler.process.wait(20) != 0
    assert "worker key" in scheduler.log.read_text()


def test_worker_reports_why_it_cannot_join(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", "--listen", address := f"127.0.0.1:{free_port()}").start()
    other_key = fresh.directory / "other.key"
    Keys(SchedulerKey.generate().worker_key).save(other_key)
    closed = f"127.0.0.1:{free_port()}"
    options = ("--key-file", str(other_key), "--join", address, "--join", closed)
    worker = fresh.add("worker", "worker", *options).start(wait=False)

    def reason() -> str:
        try:
            return str(worker.ok("GET", "/v1/cluster")["reason"])
        # The socket file exists briefly before the daemon listens on it.
        except FileNotFoundError, ConnectionRefusedError:
            return ""

    eventually(lambda: f"{closed} is not responding" in reason() and "cluster key" in reason())
    assert head.is_ready()
