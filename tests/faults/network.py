"""Link, port and DNS faults."""

import re
import socket
import socketserver
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

import pytest

from tests.faults.fault import OnMachine
from tests.faults.lab import LEADER, STANDBY, Lab, run, run_or_skip

CLUSTER_PORT, FILES_PORT, MDNS_PORT, DNS_PORT = 7710, 7712, 5353, 53
DOMAIN = "lab.test"
UNUSED_ADDRESS = "10.99.0.200"


@dataclass
class CablePulled(OnMachine):
    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        lab.network.cut(lab.host(self.machine))
        yield
        lab.network.reconnect(lab.host(self.machine))


@dataclass
class OneWay(OnMachine):
    """Packets from the machine to `other` are silently dropped."""

    other: str

    @property
    def machines(self) -> tuple[str, ...]:
        """Both machines, because it is impossible to tell at which end packets are lost."""
        return self.machine, self.other

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        lab.network.cut_one_way(lab.host(self.machine), lab.host(self.other))
        yield
        lab.network.heal()


@dataclass
class Congested(OnMachine):
    """The machine's outgoing bandwidth is limited."""

    bytes_per_s: int = 300_000

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        host = lab.host(self.machine)
        lab.network.limit(host, self.bytes_per_s)
        yield
        run("tc", "-n", lab.network.host(host), "qdisc", "del", "dev", "eth0", "root")


@dataclass
class _AtPort(OnMachine):
    """The machine cannot reach `port` on `server`."""

    server: str
    port: int

    @property
    def machines(self) -> tuple[str, ...]:
        return (self.machine, self.server)  # The firewall could be on either side.


@dataclass
class PortClosed(_AtPort):
    """A firewall rejects the packets."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with _routing_rule(lab, self.machine, f"to {lab.address(self.server)} ipproto tcp dport {self.port} prohibit"):
            yield


@dataclass
class PortSilent(_AtPort):
    """A firewall drops the replies."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with _routing_rule(lab, self.server, f"to {lab.address(self.machine)} ipproto tcp sport {self.port} blackhole"):
            yield


@dataclass
class NoMulticast(OnMachine):
    """The daemon restarts and cannot discover schedulers by mDNS."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with _routing_rule(lab, self.machine, f"ipproto udp dport {MDNS_PORT} blackhole"):
            lab.restart(self.machine)
            yield


@contextmanager
def _routing_rule(lab: Lab, machine: str, rule: str) -> Iterator[None]:
    """Emulate a firewall with a routing rule, because not every kernel has a packet filter."""
    run_or_skip("ip", "-n", lab.network.host(lab.host(machine)), "rule", "add", *rule.split())
    yield
    lab.ip(machine, "rule", "del", *rule.split())


# -- DNS ---------------------------------------------------------------------------------------------------------------


class DnsMode(Enum):
    """How the name server responds."""

    CORRECT = auto()
    NXDOMAIN = auto()
    NO_RESPONSE = auto()
    WRONG_ADDRESS = auto()


@dataclass
class NameServer(OnMachine):
    """The machine knows the schedulers only by host name. Its name server fails, and its daemon restarts."""

    mode: DnsMode

    def prepare(self, lab: Lab) -> None:
        # The machine reads the real resolv.conf, so our server takes that address in the machine's network namespace.
        configured = re.search(r"^nameserver\s+([\d.]+)\s*$", Path("/etc/resolv.conf").read_text(), re.MULTILINE)
        if configured is None:
            pytest.skip("/etc/resolv.conf lists no IPv4 name server")
        lab.ip(self.machine, "addr", "replace", f"{configured[1]}/32", "dev", "lo")
        addresses = {f"{machine}.{DOMAIN}": lab.address(machine) for machine in (LEADER, STANDBY)}
        self._server = lab.call_on(self.machine, lambda: _DnsServer(configured[1], addresses))
        lab.cleanup.enter_context(self._server)
        threading.Thread(target=self._server.serve_forever).start()
        lab.cleanup.callback(self._server.shutdown)
        try:
            lab.call_on(self.machine, lambda: socket.gethostbyname(f"{LEADER}.{DOMAIN}"))
        except OSError:
            pytest.skip("this machine does not resolve names through /etc/resolv.conf")
        lab.settings[self.machine] |= {"TASKD_NETWORK_MDNS": "false", "TASKD_NETWORK_JOIN": ",".join(addresses)}

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        self._server.mode = self.mode
        lab.restart(self.machine)
        yield
        self._server.mode = DnsMode.CORRECT


class _DnsServer(socketserver.UDPServer):
    def __init__(self, address: str, addresses: dict[str, str]) -> None:
        super().__init__((address, DNS_PORT), _DnsHandler)
        self.addresses = addresses
        self.mode = DnsMode.CORRECT


class _DnsHandler(socketserver.BaseRequestHandler):
    """Responds to one RFC 1035 query."""

    HEADER = struct.Struct("!6H")  # ID, flags, question count and three record counts
    RECORD = struct.Struct("!3HIH4s")  # name, type, class, time to live, length, address
    FOUND, NOT_FOUND = 0x8180, 0x8183
    NAME_IN_QUESTION = 0xC00C
    TYPE_A = CLASS_INTERNET = 1

    server: _DnsServer

    def handle(self) -> None:
        query, channel = self.request
        mode = self.server.mode
        if mode is DnsMode.NO_RESPONSE:
            return
        labels = []
        end = self.HEADER.size
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode())
            end += 1 + length
        (query_type,) = struct.unpack_from("!H", query, end + 1)
        question = query[self.HEADER.size : end + 5]
        address = None if mode is DnsMode.NXDOMAIN else self.server.addresses.get(".".join(labels))
        records = []
        if address is not None and query_type == self.TYPE_A:
            packed = socket.inet_aton(UNUSED_ADDRESS if mode is DnsMode.WRONG_ADDRESS else address)
            records.append(self.RECORD.pack(self.NAME_IN_QUESTION, self.TYPE_A, self.CLASS_INTERNET, 0, 4, packed))
        flags = self.NOT_FOUND if address is None else self.FOUND
        header = self.HEADER.pack(self.HEADER.unpack_from(query)[0], flags, 1, len(records), 0, 0)
        channel.sendto(b"".join([header, question, *records]), self.client_address)
