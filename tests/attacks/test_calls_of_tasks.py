"""An HTTP task on a worker that runs as root must not reach local services as root."""

from __future__ import annotations

import pwd
import socket

from taskd.dashboard.socket_owner import peer_uid
from tests.support.cluster import LOOPBACK, Daemon
from tests.support.handler_stage import python_for_everybody
from tests.support.stage import USER, WAIT_S, needs_root, open_directory


@needs_root
def test_a_local_service_sees_the_task_user() -> None:
    with python_for_everybody(), open_directory() as directory, socket.create_server(("127.0.0.1", 0)) as service:
        settings = {**LOOPBACK, "TASKD_WORKER_TASK_USER": USER}
        daemon = Daemon(directory / "node", directory / "cluster.key", "scheduler,worker", env=settings)
        daemon.is_forked = False  # It has to start with the Python that the task user can read.
        daemon.start()
        try:
            daemon.submit({"type": "http", "http": {"url": f"http://127.0.0.1:{service.getsockname()[1]}/"}})
            service.settimeout(WAIT_S)
            connection, address = service.accept()
            with connection:
                assert peer_uid(address, service.getsockname()) == pwd.getpwnam(USER).pw_uid
        finally:
            daemon.stop()
