"""The `taskd doctor` checks for this machine: settings, key, disk, permissions, network."""

import os
import re
import shlex
import stat
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from taskd.cli.output import size_text
from taskd.errors import TaskdError
from taskd.util.system import mounts, paths
from taskd.util.system.file_status import path_exists
from taskd.util.system.paths import is_in_memory

if TYPE_CHECKING:
    from taskd.config.settings import Config

# Warn when free space is below this multiple of the threshold at which a scheduler stops accepting tasks.
DISK_WARN_FACTOR = 4
SYNC_SAMPLES = 9  # The result is the median of this many writes.
SYNC_WARN_S = 0.05  # Warn if an fsync is slower than this, because each submission waits for one.
SYNC_FAIL_S = 1.0
PORT_TIMEOUT_S = 1.0
# How long to listen for mDNS responses. If a local daemon uses mDNS too, the first response takes 1.2 s.
MDNS_LISTEN_S = 2.5

SUDO_ADVICE = "run: sudo taskd doctor"

OK = "ok"
NOTE = "note"  # Informational: something is missing, but nothing is wrong.
WARN = "warn"
FAIL = "fail"


class Finding(NamedTuple):
    """The result of one check: its severity, subject, description and suggested fix."""

    level: str
    subject: str
    text: str
    advice: str = ""


class Installation(NamedTuple):
    """The default directories and environment of the daemon being checked."""

    directories: paths.BaseDirectories
    environ: Mapping[str, str]
    key_file: str = ""  # the default key file, used if the settings are invalid
    needs_sudo: bool = False  # This user cannot read the key, the secrets or the state.


def check_machine(
    file: str | None, state_dir: str, installation: Installation, *, has_daemon: bool
) -> Iterator[Finding]:
    """Run all checks for this machine.

    `file` is the settings file, or None for the default. An empty `state_dir` means the directory in the settings.
    `has_daemon` is whether the local daemon responds.
    """
    settings, finding = _load_settings(file, state_dir, installation)
    yield finding
    checks = [_check_state_dir, _check_disk_space, _check_interfaces, _check_discovery]
    if installation.needs_sudo:
        text = "only root can check the key, the secrets and the state of the system service"
        yield Finding(NOTE if has_daemon else WARN, "service", text, SUDO_ADVICE)
    else:
        yield _check_key(settings, has_daemon=has_daemon, are_settings_loaded=finding.level == OK)
        checks = [
            _check_state_dir,
            _check_secrets,
            _check_disk_space,
            _check_fsync,
            _check_interfaces,
            _check_discovery,
        ]
    for check in checks:
        yield check(settings)
    if settings.worker.task_user == "@submitter":
        yield from check_shared_memory()
    if not has_daemon:  # Otherwise taskd itself uses the port, and would log the probe as a rejected peer.
        yield _check_port(settings)


def _load_settings(file: str | None, state_dir: str, installation: Installation) -> tuple[Config, Finding]:
    """Return the settings with all paths filled in, and a finding about the settings file.

    If the file is unreadable or invalid, the defaults are returned so that the other checks can still run.
    """
    from msgspec.structs import replace

    from taskd.config import settings as config

    directories = installation.directories
    path = file or f"{directories.config}/{paths.CONFIG_NAME}"
    settings = config.Config(config.NodeSection(key_file=installation.key_file))
    finding = Finding(OK, "settings", f"no errors in {path}" if os.path.exists(path) else "no errors")
    try:
        if installation.needs_sudo and os.path.exists(path) and not os.access(path, os.R_OK, effective_ids=True):
            finding = Finding(WARN, "settings", f"this user cannot read {path}", SUDO_ADVICE)
        else:
            settings = config.load(path if os.path.exists(path) else file, installation.environ)
    except TaskdError as error:
        check_command = "sudo taskd config check" if installation.needs_sudo else "taskd config check"
        if file:
            check_command += f" --config {shlex.quote(file)}"
        finding = Finding(FAIL, "settings", error.message, f"fix the file or the variable, then: {check_command}")
    node = replace(
        settings.node,
        state_dir=os.path.abspath(state_dir or settings.node.state_dir or directories.state),
        key_file=settings.node.key_file or f"{directories.config}/{paths.KEY_NAME}",
    )
    worker = replace(settings.worker, secrets_dir=settings.worker.secrets_dir or f"{directories.config}/secrets")
    return replace(settings, node=node, worker=worker), finding


def _check_key(settings: Config, *, has_daemon: bool, are_settings_loaded: bool) -> Finding:
    from taskd.config.settings import key_path
    from taskd.transport.keyring import load_keys

    path = key_path(settings)
    try:
        keys = load_keys(path)
    except TaskdError as error:
        return Finding(FAIL, "key", error.message, "repair the file, or import the key again: taskd key import --force")
    if keys is None and has_daemon:
        return Finding(OK, "key", "the daemon uses a key from another location")
    if keys is None and not are_settings_loaded:
        return Finding(NOTE, "key", "not checked until the settings are valid, because they may specify the key file")
    if keys is None:
        advice = "a scheduler creates the key on first start; a worker needs: taskd key import"
        return Finding(WARN, "key", f"no key found in {path}", advice)
    return Finding(OK, "key", f"{keys.role} key of cluster {keys.current.fingerprint} in {path}")


def check_shared_memory(root: Path = Path("/")) -> Iterator[Finding]:
    """Warn if systemd-logind deletes the shared memory of a user's tasks when that user logs out.

    This is logind's RemoveIPC setting, which is on by default. Tests override `root`.
    """
    if not path_exists(root / "run/systemd/users"):
        return  # systemd-logind is not running.
    drop_in_dirs = (root / directory / "systemd/logind.conf.d" for directory in ("usr/lib", "run", "etc"))
    drop_ins = sorted(
        (drop_in for directory in drop_in_dirs for drop_in in directory.glob("*.conf")),
        key=lambda drop_in: drop_in.name,
    )
    files = [file for file in (root / "etc/systemd/logind.conf", *drop_ins) if path_exists(file)]
    values = re.findall(r"^\s*RemoveIPC\s*=\s*(\w+)", "\n".join(file.read_text() for file in files), re.MULTILINE)
    if not values or values[-1].lower() in ("yes", "true", "on", "1"):
        text = "tasks lose their shared memory when the person who submitted them logs out of this machine"
        advice = "write RemoveIPC=no to /etc/systemd/logind.conf, then: sudo systemctl restart systemd-logind"
        yield Finding(WARN, "shared memory", text, advice)


def _state_dir(settings: Config) -> Path:
    return Path(settings.node.state_dir)


def _nearest_existing(path: Path) -> Path:
    """Return `path`, or its nearest ancestor that exists and is accessible to this user."""
    return next(candidate for candidate in (path, *path.parents) if os.path.exists(candidate))


def _check_state_dir(settings: Config) -> Finding:
    """Check the state directory, and report the first problem.

    It should be writable only by its owner, be on a local disk, and belong to this cluster.
    """
    from taskd.store.cluster_name import ClusterMismatchError, check_cluster_name

    directory = _state_dir(settings)
    if not os.path.exists(directory):
        if not os.access(_nearest_existing(directory), os.X_OK, effective_ids=True):
            return Finding(WARN, "state", f"{directory} is not accessible to this user", SUDO_ADVICE)
        return Finding(OK, "state", f"{directory} will be created on first start")
    for path in (directory, *(directory / role for role in ("scheduler", "worker"))):
        try:
            mode = path.stat().st_mode
        # The service's directory is inaccessible to users, as it should be.
        except FileNotFoundError, PermissionError:
            continue
        if mode & (stat.S_IWGRP | stat.S_IWOTH):
            return Finding(FAIL, "state", f"{path} is writable by other users", f"chmod 700 {path}")
    if mounts.is_on_network(directory.stat().st_dev):
        text = f"{directory} is on a network disk: if its server hangs, the daemon can crash or lose its database"
        return Finding(WARN, "state", text, "choose a directory on a local disk: [node] state_dir, or --state-dir")
    if is_in_memory(str(directory)):
        advice = "choose a directory on a disk: [node] state_dir, or --state-dir"
        return Finding(WARN, "state", f"{directory} is in memory (tmpfs): a reboot deletes it", advice)
    try:
        check_cluster_name(directory, settings.node.cluster)
    except ClusterMismatchError as error:  # Only a note, because the daemon may get its name from --cluster.
        return Finding(
            NOTE,
            "state",
            error.problem,
            "pass the state directory's cluster name to the daemon in --cluster or [node] cluster",
        )
    return Finding(OK, "state", f"{directory} is private")


def _check_secrets(settings: Config) -> Finding:
    """Check that only the worker's user can read its secrets. Otherwise tasks do not receive them."""
    directory = Path(settings.worker.secrets_dir)
    try:
        owner = directory.stat().st_uid
        for path in (directory, *sorted(directory.iterdir())):
            status = path.lstat()
            if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                mode = "700" if path == directory else "600"
                return Finding(
                    FAIL, "secrets", f"{path} can be read by other users", shlex.join(["chmod", mode, str(path)])
                )
            if status.st_uid != owner:
                advice = shlex.join(["sudo", "chown", f"--reference={directory}", str(path)])
                return Finding(FAIL, "secrets", f"{path} does not belong to the owner of its directory", advice)
    except FileNotFoundError:
        return Finding(OK, "secrets", f"directory {directory} not found")
    except OSError as error:
        return Finding(WARN, "secrets", f"{directory}: {error.strerror}", SUDO_ADVICE)
    return Finding(OK, "secrets", f"{directory} is private")


def _check_fsync(settings: Config) -> Finding:
    directory = _nearest_existing(_state_dir(settings))
    durations_s = []
    try:
        with tempfile.NamedTemporaryFile(dir=directory, prefix=".taskd-doctor-") as file:
            for _ in range(SYNC_SAMPLES):
                file.write(bytes(4096))
                file.flush()
                started_at = time.perf_counter()
                os.fdatasync(file.fileno())
                durations_s.append(time.perf_counter() - started_at)
    except OSError as error:
        return Finding(WARN, "sync", f"cannot be tested in {directory}: {error.strerror}", SUDO_ADVICE)
    median_s = statistics.median(durations_s)
    text = f"{median_s * 1000:.1f}ms to fsync a page in {directory}"
    if median_s >= SYNC_WARN_S:
        advice = "every submission waits for this: use a local disk that is not busy"
        return Finding(FAIL if median_s >= SYNC_FAIL_S else WARN, "sync", text, advice)
    return Finding(OK, "sync", text)


def _check_disk_space(settings: Config) -> Finding:
    """Check the state directory's free space against the threshold below which a scheduler rejects tasks."""
    directory = _state_dir(settings)
    disk = os.statvfs(_nearest_existing(directory))
    free_bytes = disk.f_bavail * disk.f_frsize
    free_bytes_min = settings.scheduler.free_disk_min_bytes
    text = f"{size_text(free_bytes)} free for {directory}"
    if free_bytes < free_bytes_min:
        return Finding(
            FAIL, "disk", text, f"free some space: below {size_text(free_bytes_min)}, a scheduler accepts no tasks"
        )
    if free_bytes < free_bytes_min * DISK_WARN_FACTOR:
        return Finding(WARN, "disk", text, f"a scheduler stops accepting tasks below {size_text(free_bytes_min)}")
    return Finding(OK, "disk", text)


def _check_interfaces(settings: Config) -> Finding:
    """Check that the configured network interfaces have an address that other machines can reach."""
    from ipaddress import ip_address

    from taskd.discovery import lan_addresses

    addresses = lan_addresses(settings.network.interfaces)
    address_list = ", ".join(addresses)
    if not addresses:
        configured = ", ".join(settings.network.interfaces) or "none"
        return Finding(
            FAIL, "interfaces", f"no usable interface (configured: {configured})", "see [network] interfaces"
        )
    if all(ip_address(address.partition("%")[0]).is_loopback for address in addresses):
        return Finding(
            WARN,
            "interfaces",
            f"only this machine: {address_list}",
            "on other machines, specify a scheduler: --join HOST:PORT",
        )
    return Finding(OK, "interfaces", address_list)


def _check_discovery(settings: Config) -> Finding:
    """Check that mDNS finds schedulers on the LAN. A scheduler on this machine must be among them."""
    if not settings.network.mdns:
        return Finding(OK, "discovery", "mDNS is off; schedulers are found by [network] join only")
    from taskd.discovery import detect_schedulers, lan_addresses

    addresses = lan_addresses(settings.network.interfaces)
    try:
        is_found = bool(addresses) and detect_schedulers(addresses, MDNS_LISTEN_S)
    except OSError as error:
        return Finding(
            WARN,
            "discovery",
            f"mDNS cannot be used: {error}",
            "see which program uses UDP port 5353: ss -lunp; or set [network] join",
        )
    if not is_found:
        advice = "if one is running, allow UDP 5353 through the firewalls, or specify it: --join HOST:PORT"
        return Finding(WARN, "discovery", "no scheduler was found by mDNS", advice)
    return Finding(OK, "discovery", "schedulers were found by mDNS")


def _check_port(settings: Config) -> Finding:
    """Check that the scheduler's listen port is free, or is used by taskd itself."""
    import socket

    from taskd.config.settings import PORT_DEFAULT

    # The first configured address, or else the default port.
    host, _, port_text = (*settings.network.listen, f":{PORT_DEFAULT}")[0].rpartition(":")
    host = host.strip("[]")
    port = int(port_text)
    if port == 0:
        return Finding(OK, "port", "any free port")
    probe_host = "127.0.0.1" if host in ("", "0.0.0.0", "::") else host  # noqa: S104  # compared, not bound
    greeting = b""
    try:
        with socket.create_connection((probe_host, port), timeout=PORT_TIMEOUT_S) as connection, suppress(TimeoutError):
            greeting = connection.recv(64)  # Many programs wait for the client to send first.
    except ConnectionRefusedError, TimeoutError:
        return Finding(OK, "port", f"TCP {port} is free for a scheduler")
    except OSError as error:
        return Finding(
            WARN, "port", f"TCP {probe_host}:{port} cannot be reached: {error.strerror or error}", "see listen"
        )
    if greeting.startswith(b"taskd"):
        return Finding(OK, "port", f"a scheduler listens on TCP {port}")
    advice = f"find it: ss -ltnp 'sport = :{port}'; or give taskd another port: [network] listen"
    return Finding(WARN, "port", f"another program uses TCP port {port}", advice)
