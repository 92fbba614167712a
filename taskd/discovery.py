"""Scheduler discovery over mDNS. Schedulers announce `_taskd._tcp.local.` and every node listens.

Announcements are untrusted and contain no secrets. They are only hints about which addresses to try, and their number
and size are limited. If the LAN is flooded with announcements, listening pauses for a while. mDNS errors are never
fatal: each is logged once and discovery retries with backoff. mDNS takes an hour to report a killed scheduler, so the
mesh reconnects on its own. A restart with the same name on a different port updates the record.

Schedulers announce themselves only at startup, and the mDNS library queries only at 0, 1, 5 and 14 s. Because the
network may come up later, every node repeats its queries periodically.
"""

import asyncio
import ipaddress
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from random import uniform
from typing import NamedTuple, Protocol

import ifaddr
from zeroconf import Error as ZeroconfError
from zeroconf import (
    IPVersion,
    RecordUpdate,
    RecordUpdateListener,
    ServiceBrowser,
    ServiceInfo,
    ServiceStateChange,
    Zeroconf,
)
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from taskd.protocol.messages import NodeInfo
from taskd.transport.connection import format_address
from taskd.util.system.time_scale import scaled

SERVICE = "_taskd._tcp.local."
RESCAN_S = 10.0
RETRY_S_MAX = 60.0
QUERY_INTERVAL_S_MIN = 30.0
QUERY_INTERVAL_S_MAX = 60.0  # The interval between query rounds is jittered so that nodes do not synchronize.
LEADERLESS_QUERY_INTERVAL_S = 15.0  # Used while no leader is connected. A round takes 14 s.
RESOLVE_TIMEOUT_MS = 3000
RESOLVING_MAX = 64  # Concurrent name lookups. Any machine on the LAN can announce any number of names.
NAMES_MAX = 256  # Tracked announcements.
ADDRESSES_PER_NAME_MAX = 8
IGNORED_LOGGED_MAX = 16  # Ignored addresses logged per process lifetime.
FLOOD_CHECK_S = 1.0
RECORDS_PER_S_MAX = 1000  # New or changed mDNS records per second. A LAN full of printers has a few hundred in total.
CACHED_NAMES_MAX = 20_000  # Names of any service in the mDNS library's cache.
_INSTANCE_NAME = re.compile(r"[0-9a-f]{32}")  # A node announces itself under its store ID.
_CLUSTER_NAME = re.compile(r"[\w.-]{1,63}", re.ASCII)  # Untrusted input that is shown to users.
# Container and VM bridges and tunnels, which do not connect to other machines on the LAN.
_VIRTUAL_INTERFACE = re.compile(
    r"(docker|veth|br-|virbr|vnet|cni|flannel|cali|podman|lxc|lxd|incus|kube|vmnet|vboxnet|tap|zt)"
)


class HintReceiver(Protocol):
    """The part of the mesh that discovery uses: it receives hints about scheduler addresses."""

    port: int
    hosts: tuple[str, ...]
    cluster: str

    def add_hint(self, node_id: int, addresses: Sequence[str], name: str) -> None: ...
    def remove_hint(self, node_id: int, name: str) -> None: ...
    def add_duplicate_node(self, addresses: Sequence[str]) -> None: ...
    def add_foreign_node(self, address: str, cluster: str = "") -> None: ...


Adapters = Iterable[ifaddr.Adapter]
Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class _LocalAddress(NamedTuple):
    """A local IP address and its interface."""

    text: str
    prefix_bits: int
    interface: str
    # Sockets join multicast groups by interface index. A recreated interface gets a new index even if its name and
    # address are unchanged.
    interface_index: int | None


def lan_addresses(interfaces: Sequence[str] = (), adapters: Adapters | None = None) -> list[str]:
    """Return the addresses of `interfaces` or, by default, of all interfaces that connect to other machines.

    Falls back to the loopback addresses if there are none.
    """
    found: list[str] = []
    loopback: list[str] = []
    for text, _, interface, _ in _local_addresses(adapters):
        address = ipaddress.ip_address(text)
        if interfaces:
            if interface in interfaces or text in interfaces:
                found.append(text)
        elif address.is_loopback:
            loopback.append(text)
        elif address.version == 6 and address.is_link_local:
            continue  # A link-local address is unusable without an interface name.
        elif not _VIRTUAL_INTERFACE.match(interface):
            found.append(text)
    return sorted(set(found or loopback))


def networks(addresses: Sequence[str], adapters: Adapters | None = None) -> list[Network]:
    """Return the networks that these local addresses belong to."""
    return [
        ipaddress.ip_network(f"{local.text}/{local.prefix_bits}", strict=False)
        for local in _local_addresses(adapters)
        if local.text in addresses
    ]


def _addresses_in_use(interfaces: Sequence[str]) -> set[_LocalAddress]:
    """Return `lan_addresses` with their interfaces. mDNS must restart whenever this set changes."""
    adapters = list(ifaddr.get_adapters())
    addresses = lan_addresses(interfaces, adapters)
    return {local for local in _local_addresses(adapters) if local.text in addresses}


def _local_addresses(adapters: Adapters | None) -> Iterator[_LocalAddress]:
    for adapter in ifaddr.get_adapters() if adapters is None else adapters:
        for ip in adapter.ips:
            text = ip.ip if isinstance(ip.ip, str) else ip.ip[0]
            yield _LocalAddress(text, ip.network_prefix, adapter.name, adapter.index)


def can_dial(address: str, local_networks: Iterable[Network]) -> bool:
    """Whether an announced address is safe to dial: it must be private or in a local network.

    Otherwise an attacker could make every node on a LAN connect to Internet hosts or to its own loopback services.
    """
    ip = ipaddress.ip_address(address.partition("%")[0])
    if ip.is_unspecified or ip.is_multicast or ip.is_reserved:
        return False
    if ip.is_loopback or ip.is_global:
        return any(ip in network for network in local_networks)
    return True


def detect_schedulers(addresses: Sequence[str], listen_s: float) -> bool:
    """Return whether a scheduler of any cluster responds within `listen_s`. Blocking. Raises OSError."""
    detected = threading.Event()

    def on_change(zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if (
            state_change is not ServiceStateChange.Removed
            and _INSTANCE_NAME.fullmatch(_instance_name(name)) is not None
        ):
            detected.set()

    with closing(Zeroconf(interfaces=list(addresses), ip_version=_ip_version(list(addresses)))) as zeroconf:
        ServiceBrowser(zeroconf, SERVICE, handlers=[on_change])
        return detected.wait(listen_s)


class Discovery:
    """Announces this node if it is a scheduler, and reports other schedulers to the mesh."""

    def __init__(
        self,
        node: NodeInfo,
        fingerprints: Callable[[], tuple[str, ...]],
        mesh: HintReceiver,
        interfaces: Sequence[str],
        log: Callable[..., None],
        has_leader: Callable[[], bool],
    ) -> None:
        self._node = node
        self._fingerprints = fingerprints  # returns the fingerprints of the accepted cluster keys
        self._mesh = mesh
        self._interfaces = interfaces
        self._log = log
        self._has_leader = has_leader
        self._browser: AsyncServiceBrowser | None = None
        self._resolving: set[asyncio.Task[None]] = set()
        self._ids_by_name: dict[str, int] = {}
        self._networks: list[Network] = []
        self._logged_as_ignored: set[str] = set()
        self._last_error = ""
        self._has_logged_other_cluster = False  # a cluster with another key or name was found

    async def run(self) -> None:
        """Announce and listen until cancelled, restarting whenever addresses or interfaces change."""
        retry_s = RESCAN_S
        while True:
            try:
                await self._serve(_addresses_in_use(self._interfaces))
                retry_s = RESCAN_S
            except (OSError, ZeroconfError, AssertionError, RuntimeError) as error:
                if str(error) != self._last_error:
                    self._last_error = str(error)
                    self._log(
                        "warning",
                        "mDNS is not working; only schedulers listed in [network] join will be found",
                        reason=str(error),
                    )
                await asyncio.sleep(scaled(retry_s))
                retry_s = min(retry_s * 2, RETRY_S_MAX)

    async def _serve(self, in_use: set[_LocalAddress]) -> None:
        """Announce and listen until mDNS needs a restart."""
        addresses = sorted({local.text for local in in_use})
        if not addresses:
            raise OSError("no network interface has an address")
        self._networks = networks(addresses)
        zeroconf = AsyncZeroconf(interfaces=addresses, ip_version=_ip_version(addresses))
        try:
            # All waiters for the library's startup share one future. Cancelling any of them, such as a browser, would
            # leave the instance unable to resolve names or to close its sockets.
            await asyncio.shield(zeroconf.zeroconf.async_wait_for_start())
            await self._start_queries(zeroconf.zeroconf)
            if "scheduler" in self._node.roles:
                # Our instance name is unique, so checking for conflicts would only cost a second.
                await zeroconf.async_register_service(self._build_announcement(addresses), cooperating_responders=True)
            if self._last_error:
                self._last_error = ""
                self._log("info", "mDNS is working again")
            await self._wait_for_change(zeroconf.zeroconf, in_use)
        finally:
            for task in self._resolving:
                task.cancel()
            await asyncio.gather(*self._resolving, return_exceptions=True)
            try:
                if self._browser is not None:
                    await self._browser.async_cancel()
                    self._browser = None
                await zeroconf.async_unregister_all_services()
            finally:
                await zeroconf.async_close()

    async def _start_queries(self, zeroconf: Zeroconf) -> None:
        """Start a round of queries. Known schedulers are reported again, so they are dialed immediately."""
        previous_browser = self._browser
        self._browser = AsyncServiceBrowser(zeroconf, SERVICE, handlers=[self._on_change])
        if previous_browser is not None:
            await previous_browser.async_cancel()

    async def _wait_for_change(self, zeroconf: Zeroconf, in_use: set[_LocalAddress]) -> None:
        """Query periodically until the local addresses, interfaces or cluster keys change.

        Raises OSError if the LAN is flooded with announcements.
        """
        records = _RecordCounter()
        fingerprints = self._fingerprints()
        zeroconf.add_listener(records, None)
        rescanned_at = queried_at = asyncio.get_running_loop().time()
        query_interval_s = uniform(QUERY_INTERVAL_S_MIN, QUERY_INTERVAL_S_MAX)  # noqa: S311  # not a secret
        while True:
            await asyncio.sleep(scaled(FLOOD_CHECK_S))
            if records.count > RECORDS_PER_S_MAX * FLOOD_CHECK_S or len(zeroconf.cache.names()) > CACHED_NAMES_MAX:
                raise OSError("the LAN is flooded with mDNS announcements: ignoring them for a while")
            records.count = 0
            if self._fingerprints() != fingerprints:
                return
            now = asyncio.get_running_loop().time()
            if now - queried_at >= scaled(query_interval_s if self._has_leader() else LEADERLESS_QUERY_INTERVAL_S):
                queried_at = now
                query_interval_s = uniform(QUERY_INTERVAL_S_MIN, QUERY_INTERVAL_S_MAX)  # noqa: S311
                await self._start_queries(zeroconf)
            if now - rescanned_at >= scaled(RESCAN_S):
                rescanned_at = now
                if _addresses_in_use(self._interfaces) != in_use:
                    self._log("info", "local addresses or interfaces changed")
                    return

    def _build_announcement(self, addresses: list[str]) -> ServiceInfo:
        """Build this scheduler's mDNS record from its listen addresses, falling back to `addresses`."""
        name = self._node.store_id.hex()
        properties = {
            "id": str(self._node.node_id),
            "boot": str(self._node.boot),
            "cluster": ",".join(self._fingerprints()),
            "name": self._mesh.cluster,
            "roles": ",".join(self._node.roles),
        }
        return ServiceInfo(
            SERVICE,
            f"{name}.{SERVICE}",
            port=self._mesh.port,
            properties=properties,
            server=f"taskd-{name}.local.",
            parsed_addresses=list(self._mesh.hosts) or addresses,
        )

    def _on_change(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        """Handle an mDNS event: drop a withdrawn announcement's hint, or resolve a new or changed one.

        Announcements are untrusted, so names and concurrent lookups are limited.
        """
        if state_change is ServiceStateChange.Removed:
            node_id = self._ids_by_name.pop(name, None)
            if node_id is not None:
                self._mesh.remove_hint(node_id, _instance_name(name))
            return
        if _INSTANCE_NAME.fullmatch(_instance_name(name)) is None:
            return  # taskd nodes use their store ID as the instance name.
        if len(self._resolving) >= RESOLVING_MAX or (
            name not in self._ids_by_name and len(self._ids_by_name) >= NAMES_MAX
        ):
            return  # The name is reported again when its record is refreshed.
        task = asyncio.get_running_loop().create_task(self._resolve(zeroconf, name))
        self._resolving.add(task)
        task.add_done_callback(self._resolving.discard)

    async def _resolve(self, zeroconf: Zeroconf, name: str) -> None:
        """Fetch an announcement's record, validate it, and report it to the mesh.

        The result is a foreign node (another cluster), a duplicate of our node ID, or an address hint.
        """
        info = AsyncServiceInfo(SERVICE, name)
        try:
            is_resolved = await info.async_request(zeroconf, RESOLVE_TIMEOUT_MS)
        except OSError, ZeroconfError, AssertionError:  # The network is down, which `run` detects.
            return
        if not is_resolved or not info.port:
            return
        fingerprints = (info.properties.get(b"cluster") or b"").decode(errors="replace").split(",")
        has_our_key = bool(set(fingerprints) & set(self._fingerprints()))
        # Machines with a shared home directory share the key, so only their cluster names differ.
        cluster = (info.properties.get(b"name") or b"").decode(errors="replace")
        if not has_our_key or (_CLUSTER_NAME.fullmatch(cluster) and cluster != self._mesh.cluster):
            address = next(iter(info.parsed_addresses(IPVersion.All)), "?")
            self._mesh.add_foreign_node(address, cluster if has_our_key else "")
            self._log_other_cluster(address)
            return
        self._report_member(name, info, info.port)

    def _report_member(self, name: str, info: AsyncServiceInfo, port: int) -> None:
        """Report an announced member of our cluster to the mesh, if it has a valid ID and a dialable address."""
        try:
            node_id = int(info.properties.get(b"id") or b"")
        except ValueError:
            return
        addresses = info.parsed_scoped_addresses(IPVersion.All)[:ADDRESSES_PER_NAME_MAX]
        ignored = [address for address in addresses if not can_dial(address, self._networks)]
        dialable = [format_address(address, port) for address in addresses if address not in ignored]
        if node_id != self._node.node_id:
            for address in ignored:
                self._log_ignored(format_address(address, port), has_other_address=bool(dialable))
        if not 0 < node_id < 1 << 63 or not dialable:
            return
        if node_id == self._node.node_id:
            has_our_store = _instance_name(name) == self._node.store_id.hex()
            is_this_process = has_our_store and info.properties.get(b"boot") == str(self._node.boot).encode()
            if not is_this_process:
                self._mesh.add_duplicate_node(dialable)
            return
        previous_id = self._ids_by_name.get(name)
        if previous_id not in (None, node_id):
            self._mesh.remove_hint(previous_id, _instance_name(name))
        self._ids_by_name[name] = node_id
        self._mesh.add_hint(node_id, dialable, _instance_name(name))

    def _log_other_cluster(self, address: str) -> None:
        """Log once that another cluster was found, because the user may have started a second one by mistake.

        Workers that are connected to a leader log nothing.
        """
        if self._has_logged_other_cluster:
            return
        if "scheduler" not in self._node.roles and self._has_leader():
            return
        self._has_logged_other_cluster = True
        is_local = address in lan_addresses(self._interfaces)
        location = "on this machine" if is_local else "on this network"
        self._log("info", f"another cluster runs {location}", address=address)

    def _log_ignored(self, address: str, *, has_other_address: bool) -> None:
        """Log once per address that an announced address is not safe to dial. Warn if the node has no other address."""
        if address in self._logged_as_ignored or len(self._logged_as_ignored) >= IGNORED_LOGGED_MAX:
            return
        self._logged_as_ignored.add(address)
        self._log(
            "info" if has_other_address else "warning",
            "ignoring an announced address outside this machine's networks",
            address=address,
            advice="if this is your scheduler and it is not found, specify it with --join or in [network] join",
        )


class _RecordCounter(RecordUpdateListener):
    """Counts new and changed mDNS records of all services on the LAN."""

    def __init__(self) -> None:
        self.count = 0

    def async_update_records(self, zc: Zeroconf, now: float, records: list[RecordUpdate]) -> None:
        self.count += len(records)


def _instance_name(name: str) -> str:
    return name.removesuffix(f".{SERVICE}")


def _ip_version(addresses: list[str]) -> IPVersion:
    versions = {ipaddress.ip_address(address).version for address in addresses}
    if versions == {4, 6}:
        return IPVersion.All
    return IPVersion.V4Only if versions == {4} else IPVersion.V6Only
