"""Settings: precedence, validation errors, and consistency of the bundled taskd.toml with the code."""

import tomllib
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.config.settings import PORT_DEFAULT, RELOADABLE, SETTINGS, Config, changed_keys, get_setting, load
from taskd.core.settings import SchedulerSettings as CoreSettings
from taskd.errors import ConfigError
from taskd.transport.mesh import PORT_DEFAULT as MESH_PORT_DEFAULT
from taskd.util.system import paths

ROOT = Path(__file__).parents[2]
BUNDLED_CONFIG = ROOT / "config" / "taskd.toml"
DOCUMENT = ROOT / "docs" / "how-to/configuration.md"


@pytest.fixture
def write(tmp_path: Path):
    def write(text: str) -> Path:
        path = tmp_path / "taskd.toml"
        path.write_text(text)
        return path

    return write


def load_errors(path: Path | None = None, environ: dict[str, str] | None = None, **flags: object) -> list[str]:
    """Return the lines of the ConfigError that `load` raises. Flags are written as section__key."""
    with pytest.raises(ConfigError) as caught:
        load(path, environ or {}, {key.replace("__", "."): value for key, value in flags.items()})
    return caught.value.message.split("\n")


# -- Sources and precedence --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("default", [paths.key_file, paths.secrets_directory])
def test_bundled_config_file_documents_default_key_and_secrets_paths(default, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert f"Empty: {default()} for root" in BUNDLED_CONFIG.read_text()


def test_defaults_apply_without_config_file_environment_or_flags(tmp_path, monkeypatch):
    monkeypatch.setattr(paths, "SYSTEM", paths.BaseDirectories(str(tmp_path), str(tmp_path), str(tmp_path)))
    assert load(None, {"HOME": str(tmp_path)}, {}) == Config()


def test_precedence_is_flags_then_environment_then_file(write):
    path = write('[worker]\nslots = 2\ncpus = 2\nmemory = "2GiB"\n')
    config = load(path, {"TASKD_WORKER_CPUS": "3", "TASKD_WORKER_MEMORY": "3GiB"}, {"worker.memory": "4GiB"})
    assert (config.worker.slots, config.worker.cpus, config.worker.memory) == (2, 3.0, 4 << 30)
    assert config.node == Config().node


@pytest.mark.parametrize("is_root", [True, False])
def test_default_file_is_per_user_or_system_wide_for_root(tmp_path, monkeypatch, is_root):
    monkeypatch.setattr(paths.os, "geteuid", lambda: 0 if is_root else 1000)
    monkeypatch.setattr(paths, "SYSTEM", paths.BaseDirectories(str(tmp_path / "etc"), "", ""))
    for directory, cluster in (("etc", "of-root"), ("xdg/taskd", "of-user")):
        (tmp_path / directory).mkdir(parents=True)
        (tmp_path / directory / "taskd.toml").write_text(f'[node]\ncluster = "{cluster}"\n')
    config = load(None, {"XDG_CONFIG_HOME": str(tmp_path / "xdg")}, {})
    assert config.node.cluster == ("of-root" if is_root else "of-user")


def test_toml_and_environment_parse_to_same_values(write):
    from_file = load(
        write("""
[node]
id = 7
state_dir = "/var/lib/elsewhere/"
key_grace = "1d12h"
[network]
listen = ["10.0.0.1", "[fe80::1%eth0]:7711", ":0"]
mdns = false
heartbeat_s = 1
[worker]
gpus = 2
resources = { tape = 2, licence = 0.5 }
software = { torch = "/opt/torch/" }
labels = { room = "b12", disk = "fast=yes" }
types = ["http"]
handlers = ["myapp.tasks", "myapp.more"]
output_bytes_max = 104857600
[api]
socket_mode = "0600"
"""),
        {},
        {},
    )
    from_text = load(
        write(""),
        {
            "TASKD_NODE_ID": "7",
            "TASKD_NODE_STATE_DIR": "/var/lib/elsewhere",
            "TASKD_NETWORK_LISTEN": "10.0.0.1, [fe80::1%eth0]:7711, :0",
            "TASKD_NETWORK_MDNS": "no",
            "TASKD_NETWORK_HEARTBEAT_S": "1.0",
            "TASKD_WORKER_RESOURCES": "tape=2,licence=0.5",
            "TASKD_WORKER_GPUS": "2",
            "TASKD_WORKER_SOFTWARE": "torch=/opt/torch",
            "TASKD_WORKER_LABELS": "room=b12,disk=fast=yes",
            "TASKD_WORKER_TYPES": "http",
            "TASKD_WORKER_HANDLERS": "myapp.tasks,myapp.more,",
            "TASKD_NODE_KEY_GRACE": "36h",
            "TASKD_WORKER_OUTPUT_BYTES_MAX": "100MiB",
            "TASKD_API_SOCKET_MODE": "600",
        },
        {},
    )
    assert from_file == from_text
    assert from_file.network.listen == ("10.0.0.1:7710", "[fe80::1%eth0]:7711", ":0")
    assert from_file.node.key_grace == 36 * 3600
    assert from_file.worker.output_bytes_max == 100 << 20
    assert from_file.worker.resources == {"tape": 2.0, "licence": 0.5}
    assert from_file.worker.labels == {"room": "b12", "disk": "fast=yes"}
    assert from_file.api.socket_mode == 0o600
    assert from_file.node.state_dir == "/var/lib/elsewhere"


def test_flags_accept_strings_or_typed_values():
    config = load(None, {}, {"node.id": "5", "network.join": ("a:1", "a:1", "b"), "network.mdns": False})
    assert (config.node.id, config.network.join, config.network.mdns) == (5, ("a:1", "b:7710"), False)


def test_relative_paths_resolve_in_flags_but_are_rejected_in_file(write, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/someone")
    environ = {"TASKD_NODE_KEY_FILE": "~/key", "TASKD_WORKER_HANDLER_PATH": "a,/b"}
    config = load(write(""), environ, {"node.state_dir": "../state"})
    assert config.node.state_dir == str(tmp_path.parent / "state")
    assert config.node.key_file == "/home/someone/key"
    assert config.worker.handler_path == (str(tmp_path / "a"), "/b")
    (error_line,) = load_errors(write('[node]\nstate_dir = "state"\n'))
    assert "[node] state_dir" in error_line
    assert 'must be an absolute path, or one that begins with "~/"' in error_line


def test_taskd_environment_variables_that_are_not_settings_are_ignored():
    from taskd.config.sources import OTHER_VARIABLES

    unrelated = (
        "TASKD_JOB_ID",
        "TASKD_BACKUP_DIR",
        "TASKD_HOME",
        "TASKD_VERSION",
        "TASKD_NODE",
        "TASKD_PORT",
        "TASKD_",
    )
    environ = dict.fromkeys((*OTHER_VARIABLES, *unrelated), "1")
    assert load(None, environ, {"node.id": 1}) == load(None, {}, {"node.id": 1})


# -- Validation --------------------------------------------------------------------------------------------------------


def test_error_messages_match_documentation(write):
    path = write('[worker]\nslots = "many"\nslot = 3\n')
    errors = load_errors(path, {"TASKD_NODE_LOG_LEVEL": "warn"})
    text = "\n".join(errors).replace(str(path), "/etc/taskd/taskd.toml")
    assert f"```\n{text}\n```" in DOCUMENT.read_text()


def test_config_error_identifies_first_invalid_setting(write):
    with pytest.raises(ConfigError) as caught:
        load(write("[worker]\nslots = -1\n"), {}, {"node.id": -1})
    assert caught.value.field == "worker.slots"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("slots = 3", "slots belongs in a section: write it below [worker]"),
        ("worker = 3", "worker must be a section: write [worker] above its keys"),
        ("[workers]", "[workers]: there is no such section; did you mean worker?"),
        ("[zzz]", "[zzz]: there is no such section; valid sections are node, network, scheduler, store, worker, api"),
        ("[node]\nslots = 3", "[node] slots: there is no such key; it belongs in [worker]"),
        (
            "[api]\nzzz = 3",
            "[api] zzz: there is no such key; valid keys are socket_mode, socket_group, read, restricted_users, "
            "body_bytes_max, requests_per_s_max, audit_bytes_max, listen, certificate, certificate_key, tokens_file",
        ),
        ("[worker]\nslots = true", "slots = true: must be an integer from 0 to 2_000"),
        ("[worker]\nslots = 2.0", "slots = 2.0: must be an integer from 0 to 2_000"),
        ("[worker]\nslots = 2001", "slots = 2001: must be an integer from 0 to 2_000"),
        ("[node]\nid = -1", "id = -1: must be an integer from 0 up"),
        ("[worker]\ncpus = nan", "cpus = NaN: must be a number from 0 to 1000000"),
        ('[worker]\ncpus = "2"', 'cpus = "2": must be a number from 0 to 1000000'),
        ("[network]\nmdns = 1", "mdns = 1: must be true or false"),
        ('[worker]\nmemory = "lots"', 'memory = "lots": must be a size such as "512MiB"'),
        ("[node]\nkey_grace = -1", 'key_grace = -1: must be a duration such as "7d"'),
        ('[node]\nkey_grace = "7 parsecs"', "must be a duration such as"),
        ("[api]\nsocket_mode = 0o660", "socket_mode = 432: must be octal permissions in quotes"),
        ('[api]\nsocket_mode = "0060"', "must be octal permissions in quotes"),
        ('[api]\nsocket_mode = "0888"', "must be octal permissions in quotes"),
        ('[worker]\ntypes = "http"', "must be a list of at most 64, each one of command, http"),
        ('[worker]\ntypes = ["comand"]', "'comand' is invalid: did you mean command?"),
        ('[worker]\nresources = ["a=1"]', "must be a table of at most 64"),
        ("[worker]\nsoftware = { torch = 1 }", "'torch' is invalid"),
        ("[worker]\ngpus = true", "must be a number from 0 to 1000000, or a list of at most 1000, each the name of"),
        ("[worker]\nresources = { memory = 1 }", "memory is not allowed in this table"),
        ('[scheduler]\nuser_max = { memory = "64GiB" }', "not memory, which tasks use without reserving it"),
        ("[worker]\nresources = { tape = -1 }", "'tape' is invalid"),
        ('[worker]\nlabels = { "a b" = "x" }', "'a b' is invalid"),
        ('[worker]\nlabels = { a = "x\\ny" }', "'a' is invalid"),
        ('[worker]\nhandlers = ["my-app"]', "'my-app' is invalid"),
        ('[worker]\nhandlers = ["os; x"]', "the name of a Python module such as myapp.tasks"),
        ('[network]\nlisten = ["::1"]', "IPv6 in brackets"),
        ('[network]\nlisten = ["a:70000"]', "'a:70000' is invalid"),
        ('[network]\njoin = [":7710"]', "':7710' is invalid"),
        ('[network]\njoin = ["a:0"]', "'a:0' is invalid"),
        ('[network]\njoin = [""]', "'' is invalid"),
        ('[network]\njoin = ["http://a"]', "must be a list of at most 256, each HOST:PORT or HOST"),
        ('[node]\nname = "a b"', "up to 63 letters, digits"),
        ('[node]\ncluster = ""', "up to 63 letters, digits"),
        ('[node]\nstate_dir = "/a\\u0000b"', "must be an absolute path"),
        ("[node", "is not valid TOML: Expected ']'"),
    ],
)
def test_invalid_setting_gets_specific_error(write, text, expected):
    path = write(text)
    (error_line,) = load_errors(path)
    assert error_line.startswith(f"{path}: ")
    assert expected in error_line


@pytest.mark.parametrize(
    ("variable", "text", "expected"),
    [
        ("TASKD_WORKER_SLOTS", "", "TASKD_WORKER_SLOTS = \"\": must be an integer from 0 to 2_000"),
        ("TASKD_WORKER_SLOT", "3", "TASKD_WORKER_SLOT: there is no such key; did you mean slots?"),
        ("TASKD_WORKERS_SLOTS", "3", "TASKD_WORKERS_SLOTS: there is no such setting; did you mean the section worker?"),
        ("TASKD_SCHED_QUEUED_MAX", "3", "did you mean the section scheduler?"),
        ("TASKD_NODES_\x1bX", "3", "did you mean the section node?"),
        ("TASKD_LOG_LEVEL", "debug", "TASKD_LOG_LEVEL: there is no such setting; did you mean TASKD_NODE_LOG_LEVEL?"),
        ("TASKD_SLOTS", "3", "did you mean TASKD_WORKER_SLOTS?"),
        ("TASKD_NETWORK_MDNS", "maybe", "must be true or false"),
        ("TASKD_WORKER_LABELS", "a=b,c", "'c' is not name=value"),
        ("TASKD_WORKER_LABELS", "a=\x1b[2J", "TASKD_WORKER_LABELS = \"a=\\u001b[2J\""),
        ("TASKD_WORKER_LABELS", "a=\x9b2J", "printable"),  # Other nodes would close the connection.
        ("TASKD_WORKER_LABELS", "a=\u202eb", "printable"),
        ("TASKD_WORKER_CPUS", "1e400", "must be a number from 0 to 1000000"),
    ],
)  # fmt: skip
def test_invalid_environment_variable_gets_specific_error(variable, text, expected):
    (error_line,) = load_errors(None, {variable: text})
    assert error_line.startswith("the environment: ")
    assert expected in error_line
    assert error_line.isprintable()


def test_peer_timeout_below_twice_heartbeat_is_rejected(write):
    (error_line,) = load_errors(write("[network]\npeer_timeout_s = 1.5\n"), network__heartbeat_s="1")
    assert "network.heartbeat_s = 1.0 (the command line), network.peer_timeout_s = 1.5 (" in error_line
    assert "at least twice the heartbeat" in error_line


def test_cluster_key_pasted_into_key_file_setting_is_rejected_without_echoing_it(write):
    key = "taskd-worker-key-v1:c2VjcmV0"
    for errors in (
        load_errors(write(f'[node]\nkey_file = "{key}"\n')),
        load_errors(environ={"TASKD_NODE_KEY_FILE": key}),
        load_errors(node__key_file=key),
    ):
        assert "put it in a file" in errors[0]
        assert "c2VjcmV0" not in errors[0]


def test_unreadable_or_malformed_file_is_reported(tmp_path, write):
    assert load_errors(tmp_path / "none") == [f"{tmp_path / 'none'}: there is no such file"]
    assert load_errors(tmp_path) == [f"{tmp_path}: cannot be read: Is a directory"]
    assert "is not a configuration" in load_errors(write("#" * (1 << 20) + "\n"))[0]
    path = write("")
    path.write_bytes(b"[node]\nname = '\xff'\n")
    assert f"{path}: is not valid TOML" in load_errors(path)[0]
    assert "is not valid TOML" in load_errors(write("[node]\nid = " + "[" * 100_000))[0]


def test_long_error_list_is_truncated(write):
    errors = load_errors(write("[node]\n" + "".join(f"x{number} = 1\n" for number in range(50))))
    assert len(errors) == 21
    assert errors[-1] == "and 30 more"


JUNK = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20) | st.binary(max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)


@given(key=st.sampled_from(list(SETTINGS)), value=JUNK)
def test_any_value_is_accepted_or_raises_config_error(key, value):
    try:
        config = load(Path("/dev/null"), {}, {key: value})
    except ConfigError as error:
        assert key in error.message  # noqa: PT017 # either outcome is acceptable
    else:
        assert isinstance(config, Config)


# -- Reloading ---------------------------------------------------------------------------------------------------------


def test_changes_are_split_into_reloadable_and_restart_required():
    old = load(None, {}, {"worker.slots": 1, "node.id": 1, "node.log_level": "info"})
    new = load(None, {}, {"worker.slots": 2, "node.id": 2, "node.log_level": "info"})
    assert changed_keys(old, new) == (["worker.slots"], ["node.id"])
    assert changed_keys(new, new) == ([], [])
    assert set(SETTINGS) >= RELOADABLE


def test_scheduler_config_defaults_match_defaults_of_scheduling_core():
    scheduler = Config().scheduler
    for name, default in msgspec.structs.asdict(CoreSettings()).items():
        if name in ("window", "is_shared", "preemption_wait_s", "preemption_exempt_s") or name.startswith("history_"):
            continue  # Not exposed to operators.
        # Keys of durations that accept text such as "7d" have no unit suffix.
        key = name if hasattr(scheduler, name) else name.removesuffix("_s")
        assert getattr(scheduler, key) == default, name


def test_default_port_setting_matches_transport_default_port():
    assert PORT_DEFAULT == MESH_PORT_DEFAULT


# -- The bundled taskd.toml --------------------------------------------------------------------------------------------


def test_bundled_config_file_equals_defaults(write):
    assert load(BUNDLED_CONFIG, {}, {}) == load(write(""), {}, {})


def test_bundled_config_file_documents_every_setting_and_default():
    documented: list[str] = []
    section = previous_line = ""
    for line in BUNDLED_CONFIG.read_text().splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif line.startswith("#") and " = " in line and not line.startswith("# "):
            name, value = next(iter(tomllib.loads(line.removeprefix("#")).items()))
            key = f"{section}.{name}"
            documented.append(key)
            assert SETTINGS[key].read(value) == get_setting(Config(), key), key
            assert previous_line.startswith("# "), f"add a comment above {key} that explains it"
        previous_line = line
    missing = [key for key in SETTINGS if key not in documented]
    assert not missing, f"add to config/taskd.toml, each with its default and a line about it: {missing}"
    assert documented == list(SETTINGS), "the order in config/taskd.toml differs from settings.py"


@pytest.mark.parametrize(("text", "gpus"), [("2", 2.0), ("0,2", ("0", "2"))])
def test_gpus_variable_accepts_count_or_list(text: str, gpus: object) -> None:
    assert load(None, {"TASKD_WORKER_GPUS": text}, {}).worker.gpus == gpus
