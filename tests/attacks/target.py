"""The daemon whose peer port is attacked, and the identities of its attackers."""

import os
from pathlib import Path

from taskd.protocol import messages as msg
from taskd.transport.keyring import Keys, load_keys
from taskd.transport.tls import SchedulerKey
from tests.attacks.intruder import Intruder
from tests.support.cluster import Cluster, free_port

RSS_KIB_MAX = 512 << 10
NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}
INT64_MAX = (1 << 63) - 1


class Target:
    """A scheduler with a worker, and its keys."""

    def __init__(self, directory: Path) -> None:
        self.cluster = Cluster(directory)
        self.port = free_port()
        self.head = self.cluster.add("head", "scheduler", "--listen", f"127.0.0.1:{self.port}", env=NO_MDNS).start()
        self.worker_daemon = self.cluster.add("hand", "worker", "--join", f"127.0.0.1:{self.port}", env=NO_MDNS).start()
        self.cluster.wait_for_workers(1)
        keys = load_keys(self.cluster.key)
        assert isinstance(keys, Keys)
        assert isinstance(keys.current, SchedulerKey)
        self.key = keys.current
        assert self.head.process is not None
        self.pid = self.head.process.pid
        view = self.head.ok("GET", "/v1/cluster")
        self.epoch, self.node_id = view["term"], view["node_id"]

    @property
    def worker(self) -> Intruder:
        """A new intruder, admitted with a worker key."""
        return Intruder.greeted(self.port, self.key.worker_key, intruder_node())

    @property
    def scheduler(self) -> Intruder:
        """A new intruder, admitted with the scheduler key. Its ID is higher than the leader's."""
        return Intruder.greeted(self.port, self.key, intruder_node("scheduler", node_id=INT64_MAX - 1))

    def assert_unharmed(self) -> None:
        """Assert that the leader is unchanged, still runs tasks, logged no bugs or floods, and used bounded memory."""
        assert self.head.process is not None
        assert self.head.process.poll() is None
        assert self.head.process.pid == self.pid
        view = self.head.ok("GET", "/v1/cluster")
        assert (view["term"], view["leader"]) == (self.epoch, self.node_id)
        (result,) = self.head.ok("POST", "/v1/tasks?wait=30", {"argv": ["true"]})["results"]
        assert result["state"] == "succeeded"
        log = self.head.log.read_text()
        assert "Traceback" not in log
        assert "a bug" not in log
        sources = [
            line.split("address=")[1].split()[0].rpartition(":")[0]
            for line in log.splitlines()
            if "peer refused" in line
        ]
        nodes = [source for source in set(sources) if sources.count(source) > 2]
        assert not nodes, f"too many rejection log lines for these addresses: {nodes}"
        peak = next(line for line in Path(f"/proc/{self.pid}/status").read_text().splitlines() if "VmHWM" in line)
        assert int(peak.split()[1]) < RSS_KIB_MAX


def intruder_node(*roles: msg.Role, node_id: int = 666, store_id: bytes = b"") -> msg.NodeInfo:
    return msg.NodeInfo(node_id, "somebody", roles or ("worker",), store_id or os.urandom(16), 7, "1.0")
