"""An HTTP task on a worker that runs as root must not reach local services as root."""

import pwd
import socket

from taskd.dashboard.socket_owner import peer_uid
from tests.support.cluster import LOOPBACK, Daemon
from tests.support.handler_harness import world_executable_python
from tests.support.runner_harness import USER, WAIT_S, needs_root, traversable_directory


@needs_root
def test_local_service_sees_task_user_instead_of_root() -> None:
    with (
        world_executable_python(),
        traversable_directory() as directory,
        socket.create_server(("127.0.0.1", 0)) as service,
    ):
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
