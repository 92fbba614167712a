"""The servers of `make bench NAME=services`: instances of a PHP service, HAProxy in front of them, and Gearman."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.cluster import accepts_connections, eventually, free_port, is_listening

SLOTS = 4  # PHP processes per instance
SCRIPT = Path(__file__).with_name("service.php")
GEARMAN_SCRIPT = Path(__file__).with_name("gearman.php")

PHP_FPM = """
[global]
error_log = {directory}/php.log
[service]
listen = {directory}/php.sock
listen.mode = 0666
pm = static
pm.max_children = {slots}
"""
NGINX = """
daemon off;
user root;  # Ignored unless root runs the benchmark, whose directory is closed to other users.
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path temporary;
    fastcgi_temp_path temporary;
    proxy_temp_path temporary;
    scgi_temp_path temporary;
    uwsgi_temp_path temporary;
    server {{
        listen 127.0.0.1:{port};
        location / {{
            include /etc/nginx/fastcgi_params;
            fastcgi_param SCRIPT_FILENAME {script};
            fastcgi_param INSTANCE_DIRECTORY {directory};
            fastcgi_pass unix:{directory}/php.sock;
        }}
    }}
}}
"""
# Three consecutive failures take an instance out. The health check that brings it back only connects, like a worker's.
# `observe` never counts 404 as a failure. The callers limit concurrency instead of `maxconn`, which would leave the
# broken instance as the only one with capacity for a retry.
HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen service
    bind 127.0.0.1:{port}
    balance leastconn
    option http-buffer-request
    option redispatch 1
    retries 1
    retry-on {retry_on}
    default-server check inter 2s observe layer7 error-limit 3 on-error mark-down
"""


class PhpInstance:
    """PHP-FPM behind a dedicated nginx. Both run until `stack` closes."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}/"
        self._directory = directory
        directory.mkdir()
        (directory / "fault").touch()
        (directory / "calls").touch()
        (directory / "php.conf").write_text(PHP_FPM.format(directory=directory, slots=SLOTS))
        (directory / "nginx.conf").write_text(NGINX.format(directory=directory, port=self.port, script=SCRIPT))
        php_options = ("--nodaemonize", "--allow-to-run-as-root", "--fpm-config", directory / "php.conf")
        stack.enter_context(_running("php-fpm", *php_options))
        self._nginx = stack.enter_context(_running("nginx", "-p", directory, "-c", "nginx.conf", "-e", "nginx.log"))
        eventually(lambda: is_listening(directory / "php.sock") and accepts_connections(self.port))

    def calls(self) -> int:
        """Return the number of calls that reached PHP."""
        return (self._directory / "calls").stat().st_size

    def set_fault(self, fault: str) -> None:
        """Inject a fault: a status, `slow`, `flaps`, `half`, or "" for none. `closed` is final and lets running calls
        finish.
        """
        if fault == "closed":
            self._nginx.send_signal(signal.SIGQUIT)
        else:
            (self._directory / "fault").write_text(fault)


class Gearman:
    """gearmand with its persistent queue in SQLite, and resident PHP workers. All run until `stack` closes."""

    def __init__(self, stack: ExitStack, directory: Path, workers: int) -> None:
        self._port = free_port()
        self._finished = directory / "finished"
        directory.mkdir()
        self._finished.touch()
        options = {
            "listen": "127.0.0.1",
            "port": self._port,
            "queue-type": "libsqlite3",
            "libsqlite3-db": directory / "queue.db",
            "log-file": directory / "log",
            "config-file": "/dev/null",
        }
        stack.enter_context(_running("gearmand", *(f"--{name}={value}" for name, value in options.items())))
        eventually(lambda: accepts_connections(self._port))
        for _ in range(workers):
            worker = subprocess.Popen(["php", GEARMAN_SCRIPT, "work", str(self._port), self._finished])
            stack.enter_context(worker)
            stack.callback(worker.terminate)

    def run(self, jobs: Sequence[Mapping[str, int]], timeout_s: float) -> None:
        """Submit background jobs with these params in one pipeline, and wait until all have finished."""
        deadline = time.monotonic() + timeout_s
        total = self._finished.stat().st_size + len(jobs)
        submit = ["php", str(GEARMAN_SCRIPT), "submit", str(self._port)]
        subprocess.run(submit, input=json.dumps(jobs), text=True, check=True, timeout=timeout_s)
        while self._finished.stat().st_size < total:
            assert time.monotonic() < deadline, "Gearman has not finished its jobs"
            time.sleep(0.002)


@contextmanager
def haproxy(directory: Path, instances: Sequence[PhpInstance], *, has_retry: bool) -> Iterator[str]:
    """Run HAProxy and yield its URL. A refused connection is always retried elsewhere, as taskd does."""
    port = free_port()
    retry_on = "all-retryable-errors 404" if has_retry else "conn-failure"
    servers = "".join(f"    server php{it.port} 127.0.0.1:{it.port}\n" for it in instances)
    config = directory / "haproxy.cfg"
    config.write_text(HAPROXY.format(port=port, retry_on=retry_on) + servers)
    with _running("haproxy", "-q", "-db", "-f", config):
        eventually(lambda: accepts_connections(port))
        yield f"http://127.0.0.1:{port}/"


@contextmanager
def _running(name: str, *arguments: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    program = min(Path("/usr/sbin").glob(f"{name}*"), default=None)  # The name of PHP-FPM ends with its version.
    if program is None:
        sys.exit(f"{name} is missing: install it with `sudo .ci/setup --all`")
    with subprocess.Popen([program, *arguments]) as process:
        try:
            yield process
        finally:
            process.terminate()
