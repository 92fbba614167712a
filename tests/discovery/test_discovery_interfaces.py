"""Tests mDNS between two LAN hosts when one host's interface changes but its address does not."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.support.gate import NOT_APPLICABLE
from tests.support.lan import Lan, lan, lan_skip_reason

REASON = lan_skip_reason()
pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(REASON is not None, reason=str(REASON))]

# Runs only discovery, with short intervals. A full daemon would also dial cached addresses.
NODE = """
import asyncio, sys
from taskd import discovery
from taskd.protocol.messages import NodeInfo

class Mesh:
    port, hosts, cluster = 7710, (), "default"
    def add_hint(self, node_id, addresses, name):
        print("found", *addresses)
    def remove_hint(self, node_id, name):
        pass

def has_leader():
    print("listening")
    return False

from taskd.util.system import time_scale
time_scale.factor, time_scale.floor_s = 0.2 / discovery.RESCAN_S, 0.2
number = int(sys.argv[1])
node = NodeInfo(number, "node", (sys.argv[2],), bytes([number]) * 16, 1, "1.0")
log = lambda *words, **fields: print(*words, fields)
asyncio.run(discovery.Discovery(node, lambda: ("f" * 16,), Mesh(), (), log, has_leader).run())
"""


def on_new_interface(kind: str) -> list[str]:
    """Return the `ip` commands that move host 1's address to a new interface."""
    return [f"link add {kind}", "addr flush dev eth0", "addr add 10.99.0.1/24 dev lan0", "link set lan0 up"]


BRIDGE = [*on_new_interface("lan0 type bridge mcast_snooping 0"), "link set eth0 master lan0"]
# Stands in for a VLAN, which some kernels do not support.
MACVLAN = on_new_interface("link eth0 name lan0 type macvlan")
# (commands before the node starts, commands while it runs)
CHANGES = {
    "moved to a bridge": ([], BRIDGE),
    "recreated with the same name": (BRIDGE, ["link del lan0", *BRIDGE]),
    "MACVLAN recreated": (MACVLAN, ["link del lan0", *MACVLAN]),
    "down and up": ([], ["link set eth0 down", "link set eth0 up"]),
    "down at the start": (["link set eth0 down"], ["link set eth0 up"]),
}


def configure(network: Lan, host: int, commands: list[str]) -> None:
    ip = ["ip", "-n", network.host(host), "-batch", "-"]
    done = subprocess.run(ip, input="\n".join(commands), capture_output=True, text=True, check=False)
    if "Unknown device type" in done.stderr:
        pytest.skip(NOT_APPLICABLE + "this kernel does not support this interface type")
    assert done.returncode == 0, done.stderr


@contextmanager
def node(network: Lan, host: int, role: str, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [*network.prefix(host), sys.executable, "-u", "-c", NODE, str(host), role]
    with output.open("wb") as file, subprocess.Popen(command, stdout=file) as process:
        try:
            eventually(lambda: "listening" in output.read_text())
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("roles", [("scheduler", "worker"), ("worker", "scheduler")], ids=["announcing", "browsing"])
@pytest.mark.parametrize("change", CHANGES)
def test_worker_discovers_scheduler_after_interface_change(tmp_path: Path, change: str, roles: tuple[str, str]) -> None:
    before, meanwhile = CHANGES[change]
    changed_role, later_role = roles
    with lan(2) as network:
        configure(network, 1, before)
        with node(network, 1, changed_role, tmp_path / changed_role) as process:
            process.send_signal(signal.SIGSTOP)  # The node must not observe the interval without an address.
            configure(network, 1, meanwhile)
            process.send_signal(signal.SIGCONT)
            with node(network, 2, later_role, tmp_path / later_role):
                found = f"found 10.99.0.{roles.index('scheduler') + 1}:7710"
                eventually(lambda: found in (tmp_path / "worker").read_text())
