"""Defines every setting: its key, type, range and default.

config/taskd.toml documents each setting. Later sources win: defaults, /etc/taskd/taskd.toml, TASKD_* variables, flags.

Each field below is one key. Values are normalized: sizes in bytes, durations in seconds, absolute paths, and addresses
with a port.
"""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, get_args, get_type_hints

from msgspec import Struct

from taskd.config import rules
from taskd.config.hours import HOURS_PATTERN
from taskd.config.services import SERVICES, TYPE_PATTERNS, ServiceDeclaration
from taskd.config.sources import Sources
from taskd.util.formats.urls import DATABASE_URL_PATTERN, STORE_URL_EXAMPLE
from taskd.util.system import paths

PORT_DEFAULT = 7710
API_PORT_DEFAULT = 7711
TOKENS_NAME = "tokens.json"
_DAY_S = 86400.0
_PIB = 1 << 50
_AMOUNT = rules.number(0, 1_000_000)
_QUOTA_RESOURCE_NAME = rules.text(
    r"(?!(gpu|cpu|slot|mem|memory|GPUs?|CPUs?)$)[\w./-]+",
    "gpus, cpus, slots, or a custom resource (not memory, which tasks use without reserving it)",
)
_AMOUNT_OR_NAMES = rules.one_or_list(
    _AMOUNT, rules.list_of(rules.text(r"[A-Za-z0-9_.:/-]{1,255}", "the name of a device"), 1000)
)
_NAME = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_NODE_NAME = rules.text(_NAME, "up to 63 letters, digits, dots, hyphens, underscores")
_LABEL_NAME = rules.text(
    r"[A-Za-z0-9_][A-Za-z0-9_.\-/]{0,62}", "up to 63 letters, digits, dots, slashes, hyphens, underscores"
)
_LABEL = rules.printable(255)
_ARGUMENT = rules.text(r"[^\x00]{1,4096}", "text")
_VARIABLE = rules.text(
    r"(?!LD_|PYTHON|TASKD_|BASH_ENV|ENV$)[A-Za-z_][A-Za-z0-9_]{0,254}\*?",
    "the name of a variable, or a prefix followed by *; none of LD_*, PYTHON*, TASKD_*, ENV, BASH_ENV",
)
_GROUP = rules.text(r"|[A-Za-z_][A-Za-z0-9_.-]{0,31}", "the name of a group")
_INHERITED_VARIABLES = ("PATH", "HOME", "LANG", "LC_*", "TZ", "USER", "LOGNAME", "SHELL")
_MODULE = rules.text(r"[^\W\d]\w*(\.[^\W\d]\w*)*", "the name of a Python module such as myapp.tasks")


class NodeSection(Struct, frozen=True):
    """[node] The name of this node and its files."""

    name: Annotated[str, rules.text("|" + _NAME, _NODE_NAME.allowed)] = ""
    id: Annotated[int, rules.integer(0, (1 << 63) - 1)] = 0
    cluster: Annotated[str, _NODE_NAME] = "default"
    state_dir: Annotated[str, rules.file_path()] = ""
    socket: Annotated[str, rules.file_path()] = ""
    key_file: Annotated[str, rules.file_path()] = ""
    key_grace: Annotated[float, rules.duration(0, 366 * _DAY_S)] = _DAY_S
    files_max: Annotated[int, rules.size(0, _PIB)] = 0
    log_level: Annotated[str, rules.one_of("debug", "info", "warning", "error")] = "info"
    log_format: Annotated[str, rules.one_of("auto", "text", "json")] = "auto"


class NetworkSection(Struct, frozen=True):
    """[network] How nodes find each other."""

    listen: Annotated[tuple[str, ...], rules.list_of(rules.address(PORT_DEFAULT, is_listen=True))] = ()
    join: Annotated[tuple[str, ...], rules.list_of(rules.address(PORT_DEFAULT), items_max=256)] = ()
    mdns: Annotated[bool, rules.boolean()] = True
    interfaces: Annotated[
        tuple[str, ...],
        rules.list_of(rules.text(r"[A-Za-z0-9_.:%@-]{1,64}", "the name or address of a network interface")),
    ] = ()
    heartbeat_s: Annotated[float, rules.number(0.05, 60, "seconds")] = 0.5
    peer_timeout_s: Annotated[float, rules.number(0.2, 600, "seconds")] = 2.5
    redial_max_s: Annotated[float, rules.number(0.1, 600, "seconds")] = 3.0


class SchedulerSection(Struct, frozen=True):
    """[scheduler] How tasks are stored and dispatched to workers."""

    queued_max: Annotated[int, rules.integer(1, 1_000_000_000)] = 10_000_000
    worker_grace_s: Annotated[float, rules.number(0, 86400, "seconds")] = 5.0
    long_task_grace_s: Annotated[float, rules.number(0, 86400, "seconds")] = 300.0
    restart_grace_s: Annotated[float, rules.number(0, 86400, "seconds")] = 10.0
    prefetch_s: Annotated[float, rules.number(0, 0.5, "seconds")] = 0.25
    prefetch_max: Annotated[int, rules.integer(1, 10_000)] = 512
    crash_limit: Annotated[int, rules.integer(1, 10_000)] = 3
    min_replicas: Annotated[int, rules.integer(0, 1)] = 0
    standby_grace_s: Annotated[float, rules.number(0, 60, "seconds")] = 0.0
    hand_over_after_s: Annotated[float, rules.number(0, 3600, "seconds")] = 10.0
    empty_wait_s: Annotated[float, rules.number(0, 3600, "seconds")] = 10.0
    finished_age_max: Annotated[float, rules.duration(0, 3660 * _DAY_S)] = 7 * _DAY_S
    free_disk_min_bytes: Annotated[int, rules.size(0, _PIB)] = 256 << 20
    fair_share: Annotated[bool, rules.boolean()] = True
    preemption: Annotated[bool, rules.boolean()] = False
    user_max: Annotated[dict[str, int], rules.table_of(rules.integer(0, 1_000_000), _QUOTA_RESOURCE_NAME)] = {}
    trust_workers_about_users: Annotated[bool, rules.boolean()] = False


class StoreSection(Struct, frozen=True):
    """[store] Where schedulers store tasks."""

    url: Annotated[str, rules.text(f"({DATABASE_URL_PATTERN})?", f"a URL such as {STORE_URL_EXAMPLE}")] = ""


class WorkerSection(Struct, frozen=True):
    """[worker] What tasks get from this machine."""

    slots: Annotated[int, rules.integer(0, 2000)] = 0
    cpus: Annotated[float, _AMOUNT] = 0.0
    memory: Annotated[int, rules.size(0, _PIB)] = 0
    gpus: Annotated[float | tuple[str, ...], _AMOUNT_OR_NAMES] = 0.0
    resources: Annotated[
        dict[str, float | tuple[str, ...]],
        rules.table_of(_AMOUNT_OR_NAMES, _LABEL_NAME, reserved=("cpus", "memory", "gpus")),
    ] = {}
    software: Annotated[
        dict[str, str | tuple[str, ...]],
        rules.table_of(
            rules.one_or_list(rules.file_path(), rules.list_of(_ARGUMENT, keeps_duplicates=True)), _LABEL_NAME
        ),
    ] = {}
    labels: Annotated[dict[str, str], rules.table_of(_LABEL, _LABEL_NAME)] = {}
    types: Annotated[tuple[str, ...], rules.list_of(rules.one_of("command", "http"))] = ("command", "http")
    hours: Annotated[
        tuple[str, ...],
        rules.list_of(rules.text(HOURS_PATTERN, 'days and times such as "Mon-Fri 19:00-07:00" or "Sat-Sun"')),
    ] = ()
    pause_group: Annotated[str, _GROUP] = ""
    nice: Annotated[int, rules.integer(0, 19)] = 0
    handlers: Annotated[tuple[str, ...], rules.list_of(_MODULE, items_max=256)] = ()
    handler_path: Annotated[tuple[str, ...], rules.list_of(rules.file_path())] = ()
    handler_processes: Annotated[int, rules.integer(0, 10_000)] = 0
    handler_calls_max: Annotated[int, rules.integer(1, 1_000_000_000)] = 100_000
    handler_memory_max: Annotated[int, rules.size(0, _PIB)] = 1 << 30
    services: Annotated[dict[str, ServiceDeclaration], SERVICES] = {}
    environment: Annotated[tuple[str, ...], rules.list_of(_VARIABLE)] = _INHERITED_VARIABLES
    cpu_limit: Annotated[str, rules.one_of("quota", "share")] = "quota"
    task_user: Annotated[
        str, rules.text(r"|@submitter|[A-Za-z_][A-Za-z0-9_.-]{0,31}", "the name of a user, or @submitter")
    ] = ""
    task_processes_max: Annotated[int, rules.integer(1, 4_000_000)] = 16_384
    allow_exec: Annotated[bool, rules.boolean()] = True
    secrets_dir: Annotated[str, rules.file_path()] = ""
    output_bytes_max: Annotated[int, rules.size(1 << 20, _PIB)] = 10 << 30
    output_stream_bytes_max: Annotated[int, rules.size(1 << 16, _PIB)] = 1 << 30
    stop_grace_s: Annotated[float, rules.number(0, 86400, "seconds")] = 10.0


class ApiSection(Struct, frozen=True):
    """[api] The local socket, and HTTPS for other machines."""

    socket_mode: Annotated[int, rules.file_mode()] = 0o660
    socket_group: Annotated[str, _GROUP] = "taskd"
    read: Annotated[str, rules.one_of("all", "own")] = "own"
    restricted_users: Annotated[dict[str, tuple[str, ...]], rules.table_of(TYPE_PATTERNS, rules.printable(255))] = {}
    body_bytes_max: Annotated[int, rules.size(1 << 16, 64 << 20)] = 16 << 20
    requests_per_s_max: Annotated[int, rules.integer(0, 1_000_000)] = 1000
    audit_bytes_max: Annotated[int, rules.size(0, 1 << 40)] = 64 << 20
    listen: Annotated[tuple[str, ...], rules.list_of(rules.address(API_PORT_DEFAULT, is_listen=True))] = ()
    certificate: Annotated[str, rules.file_path()] = ""
    certificate_key: Annotated[str, rules.file_path()] = ""
    tokens_file: Annotated[str, rules.file_path()] = ""


class Config(Struct, frozen=True):
    """All settings of one daemon."""

    node: NodeSection = NodeSection()
    network: NetworkSection = NetworkSection()
    scheduler: SchedulerSection = SchedulerSection()
    store: StoreSection = StoreSection()
    worker: WorkerSection = WorkerSection()
    api: ApiSection = ApiSection()


SETTINGS: dict[str, rules.Rule] = {
    f"{section}.{name}": get_args(hint)[1]
    for section, section_type in get_type_hints(Config).items()
    for name, hint in get_type_hints(section_type, include_extras=True).items()
}
"""Every key, as `section.key`, in the same order as the configuration file."""

RELOADABLE = frozenset({
    "node.key_grace", "node.files_max", "node.log_level",
    "scheduler.queued_max", "scheduler.worker_grace_s", "scheduler.long_task_grace_s",
    "scheduler.prefetch_s", "scheduler.prefetch_max",
    "scheduler.min_replicas", "scheduler.standby_grace_s", "scheduler.hand_over_after_s",
    "scheduler.finished_age_max", "scheduler.fair_share", "scheduler.preemption", "scheduler.user_max",
    "worker.slots", "worker.cpus", "worker.memory", "worker.gpus", "worker.resources", "worker.labels", "worker.types",
    "worker.hours", "worker.software", "worker.handlers", "worker.handler_path", "worker.allow_exec",
    "worker.services", "api.restricted_users",
})  # fmt: skip
"""The keys that SIGHUP can reload. Changing any other key requires a restart."""


def load(
    path: Path | str | None = None, environ: Mapping[str, str] = os.environ, overrides: Mapping[str, object] = {}
) -> Config:
    """Load the settings from a file, the environment, and `overrides` (flags, keyed by `section.key`).

    If `path` is None, the default file is read if it exists. Raises ConfigError with one line per problem: its source,
    the key, the value, and what is allowed.
    """
    sources = Sources(SETTINGS)
    default_path = Path(paths.base_directories(environ).config, paths.CONFIG_NAME)
    sources.read_file(Path(path or default_path), must_exist=path is not None)
    sources.read_environment(environ)
    sources.read_flags(overrides)
    sources.check()
    config = Config(
        **{
            section: section_type(**sources.section(section))
            for section, section_type in get_type_hints(Config).items()
        }
    )
    heartbeat_s = config.network.heartbeat_s
    timeout_s = config.network.peer_timeout_s
    if timeout_s < 2 * heartbeat_s:
        sources.report_conflict(
            {"network.heartbeat_s": heartbeat_s, "network.peer_timeout_s": timeout_s},
            "the timeout must be at least twice the heartbeat, or one late heartbeat is mistaken for a lost node",
        )
    if bool(config.api.certificate) != bool(config.api.certificate_key):
        sources.report_conflict(
            {"api.certificate": config.api.certificate, "api.certificate_key": config.api.certificate_key},
            "specify both the certificate and its key, or neither",
        )
    sources.reject_world_writable("worker.handler_path", config.worker.handler_path)
    sources.check()
    return config


def socket_path(node: NodeSection, roles: Sequence[str]) -> str:
    """Return the daemon's socket path: the configured one, or one in the configured state directory or run directory.

    A single-role daemon uses a role-specific name, because the other role may run on the same machine. If that makes
    the path too long for a socket, it falls back to the default name.
    """
    if node.socket:
        return node.socket
    directory = os.path.abspath(node.state_dir or paths.base_directories().runtime)
    role_socket_path = f"{directory}/{paths.ROLE_SOCKET_NAMES[roles[0]]}"
    if len(roles) == 1 and len(os.fsencode(role_socket_path)) <= paths.SOCKET_PATH_BYTES_MAX:
        return role_socket_path
    return f"{directory}/{paths.SOCKET_NAME}"


def key_path(config: Config) -> Path:
    return Path(config.node.key_file or paths.key_file())


def tokens_path(config: Config) -> Path:
    """Return the path of the file that stores token digests."""
    return Path(config.api.tokens_file or key_path(config).with_name(TOKENS_NAME))


def changed_keys(old: Config, new: Config) -> tuple[list[str], list[str]]:
    """Return the keys that differ, as (reloadable, requiring a restart)."""
    changed = [key for key in SETTINGS if get_setting(old, key) != get_setting(new, key)]
    return [key for key in changed if key in RELOADABLE], [key for key in changed if key not in RELOADABLE]


def get_setting(config: Config, key: str) -> Any:
    """Return the value of the setting `key`, given as `section.key`."""
    section, _, name = key.partition(".")
    return getattr(getattr(config, section), name)
