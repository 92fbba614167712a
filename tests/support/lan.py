"""A LAN on one machine, built from network namespaces and bridges.

Each host is a namespace with one interface. The bridges are in a separate namespace.

Fault injection needs only `ip`, because not every kernel has packet filters or traffic shaping. A host is disconnected
at its switch port. A partition moves ports to another bridge, which the hosts' interfaces do not notice. A one-way cut
gives the sender a wrong MAC address for the receiver.
"""

import itertools
import json
import os
import shutil
import subprocess
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager

UNUSED_MAC = "02:00:00:00:00:01"

_numbers = itertools.count(1)


def lan_skip_reason() -> str | None:
    """Return the reason why this machine cannot build a LAN, or None."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if shutil.which("ip") is None:
        return "the program `ip` (package iproute2) is missing"
    probe = f"taskd-probe-{os.getpid()}"
    completed = subprocess.run(["ip", "netns", "add", probe], capture_output=True, text=True, check=False)
    if completed.returncode != 0:
        return f"network namespaces are not permitted: {completed.stderr.strip()}"
    try:
        veth = ["ip", "-n", probe, "link", "add", "one", "type", "veth", "peer", "name", "two"]
        bridge = ["ip", "-n", probe, "link", "add", "three", "type", "bridge"]
        for command in (veth, bridge):
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            if result.returncode != 0:
                return f"veth or bridge interfaces are not permitted: {result.stderr.strip()}"
    finally:
        _ip("netns", "del", probe)
    return None


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


def _limit_rate(namespace: str, interface: str, bytes_per_s: int) -> None:
    rule = (
        "root",
        "tbf",
        "rate",
        f"{bytes_per_s}bps",
        "burst",
        str(max(32 << 10, bytes_per_s // 100)),
        "latency",
        "100ms",
    )
    subprocess.run(["tc", "-n", namespace, "qdisc", "replace", "dev", interface, *rule], check=True)


class Lan:
    """Hosts numbered from 1, at 10.99.0.N. IPv6 is off, so that a one-way cut involves only one address."""

    def __init__(self, count: int) -> None:
        self._prefix = f"tk{os.getpid()}-{next(_numbers)}"
        self._switch = f"{self._prefix}-sw"
        self._count = count
        self._bridges = 0
        self._one_way_cuts: list[tuple[int, int]] = []

    def host(self, number: int) -> str:
        """Return the name of a host's namespace."""
        return f"{self._prefix}-{number}"

    def prefix(self, number: int) -> tuple[str, ...]:
        """Return the argv prefix that runs a command on a host."""
        return ("ip", "netns", "exec", self.host(number))

    def up(self) -> None:
        """Create the namespaces, the bridge and the links."""
        _ip("netns", "add", self._switch)
        bridge = self._bridge(0)
        for number in range(1, self._count + 1):
            host, port = self.host(number), f"p{number}"
            _ip("netns", "add", host)
            _ip("-n", host, "link", "set", "lo", "up")
            _ip("-n", self._switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", host)
            _ip("-n", self._switch, "link", "set", port, "master", bridge, "up")
            _ip("-n", host, "link", "set", "eth0", "addrgenmode", "none")
            _ip("-n", host, "addr", "add", f"10.99.0.{number}/24", "dev", "eth0")
            _ip("-n", host, "link", "set", "eth0", "up")

    def _bridge(self, index: int) -> str:
        """Return a bridge's name, creating the bridge if necessary."""
        name = f"br{index}"
        if index >= self._bridges:
            # Snooping would block multicast, because there is no querier on this LAN.
            _ip("-n", self._switch, "link", "add", name, "type", "bridge", "mcast_snooping", "0")
            _ip("-n", self._switch, "link", "set", name, "up")
            self._bridges = index + 1
        return name

    def limit(self, number: int, bytes_per_s: int) -> None:
        """Limit a host's upload rate."""
        _limit_rate(self.host(number), "eth0", bytes_per_s)

    def limit_download(self, number: int, bytes_per_s: int) -> None:
        """Limit a host's download rate."""
        _limit_rate(self._switch, f"p{number}", bytes_per_s)

    def traffic(self) -> dict[int, tuple[int, int]]:
        """Return the bytes sent and received per host."""
        links = json.loads(
            subprocess.check_output(["ip", "-n", self._switch, "-s", "-j", "link", "show", "type", "veth"])
        )
        return {int(it["ifname"][1:]): (it["stats64"]["rx"]["bytes"], it["stats64"]["tx"]["bytes"]) for it in links}

    def cut(self, number: int) -> None:
        """Disconnect a host from the switch."""
        _ip("-n", self._switch, "link", "set", f"p{number}", "down")

    def reconnect(self, number: int) -> None:
        _ip("-n", self._switch, "link", "set", f"p{number}", "up")

    @contextmanager
    def flapping(self, number: int, period_s: float = 1.0) -> Iterator[None]:
        """Disconnect and reconnect a host repeatedly, leaving it connected on exit."""
        stop = threading.Event()

        def flap() -> None:
            while not stop.is_set():
                self.cut(number)
                stop.wait(period_s / 2)
                self.reconnect(number)
                stop.wait(period_s / 2)

        thread = threading.Thread(target=flap)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def cut_one_way(self, sender: int, receiver: int) -> None:
        """Silently drop packets from `sender` to `receiver`; the other direction still works."""
        self._one_way_cuts.append((sender, receiver))
        _ip(
            "-n", self.host(sender), "neigh", "replace", f"10.99.0.{receiver}", "lladdr", UNUSED_MAC,
            "nud", "permanent", "dev", "eth0",
        )  # fmt: skip

    def route(self, others: Collection[int]) -> None:
        """Move hosts to the subnet 10.99.1.0/24, behind a router that passes no multicast."""
        for subnet in (0, 1):
            _ip("-n", self._switch, "addr", "add", f"10.99.{subnet}.254/24", "dev", self._bridge(subnet))
        _ip("netns", "exec", self._switch, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        for number in range(1, self._count + 1):
            subnet = int(number in others)
            _ip("-n", self._switch, "link", "set", f"p{number}", "master", self._bridge(subnet))
            _ip("-n", self.host(number), "addr", "flush", "dev", "eth0")
            _ip("-n", self.host(number), "addr", "add", f"10.99.{subnet}.{number}/24", "dev", "eth0")
            _ip("-n", self.host(number), "route", "add", "10.99.0.0/16", "via", f"10.99.{subnet}.254")

    def partition(self, *groups: Collection[int]) -> None:
        """Let hosts reach only their own group. Unlisted hosts stay with the first group."""
        for index, group in enumerate(groups):
            bridge = self._bridge(index)
            for number in group:
                _ip("-n", self._switch, "link", "set", f"p{number}", "master", bridge)

    def heal(self) -> None:
        """Undo all disconnections, one-way cuts and partitions."""
        for sender, receiver in self._one_way_cuts:
            _ip("-n", self.host(sender), "neigh", "del", f"10.99.0.{receiver}", "dev", "eth0")
        self._one_way_cuts.clear()
        for number in range(1, self._count + 1):
            _ip("-n", self._switch, "link", "set", f"p{number}", "master", "br0", "up")

    def down(self) -> None:
        """Delete the namespaces. Their processes must have exited."""
        for name in [self._switch, *(self.host(number) for number in range(1, self._count + 1))]:
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)


@contextmanager
def lan(count: int) -> Iterator[Lan]:
    network = Lan(count)
    try:
        network.up()
        yield network
    finally:
        network.down()
