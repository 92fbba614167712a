"""CLI tests for queues, schedules, nodes, cluster status, keys, tokens, config and doctor."""

import io
import json
import os
import re
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from taskd.cli.commands import doctor_machine
from taskd.core.tasks.schedule import Schedule, watermark_name
from taskd.protocol.messages import MetadataRow
from taskd.schema.cluster import ClusterView, Replication, SchedulerView, SupervisorView
from taskd.util.system.paths import is_in_memory
from taskd.version import VERSION
from tests.cli.conftest import Taskd
from tests.support.fake_daemon import FakeDaemon
from tests.support.scripted_service import ARM, HEAD, problem


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a non-root user with XDG directories under `tmp_path`."""
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() or 1000)
    for name, directory in (("XDG_CONFIG_HOME", "config"), ("XDG_STATE_HOME", "state"), ("XDG_RUNTIME_DIR", "run")):
        monkeypatch.setenv(name, str(tmp_path / directory))
    monkeypatch.setattr(doctor_machine, "is_in_memory", lambda path: False)  # /tmp may be a tmpfs on the test machine.
    return tmp_path


@pytest.fixture
def stdin(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    return lambda text: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))


# -- Queues ------------------------------------------------------------------------------------------------------------


def test_queue_commands_preserve_unspecified_settings(taskd: Taskd, daemon: FakeDaemon) -> None:
    assert (
        taskd("queue", "set", "gpu", "--max-concurrent", "8").out
        == "gpu: at most 8 running; no unfinished task uses this queue\n"
    )
    assert taskd("queue", "pause", "gup").out == "gup: paused; no unfinished task uses this queue; did you mean gpu?\n"
    taskd("submit", "--queue", "gpu", "--", "hold")
    daemon.service.is_busy = True
    for queue in ("gpu", "gpu", "gup", "gup"):
        taskd("submit", "--queue", queue, "--", "true")
    assert taskd("queue", "remove", "gup").out == "gup no longer has any settings; 2 waiting tasks may start now\n"
    assert taskd("queue", "pause", "gpu").out == "gpu: paused; 1 running, 2 tasks waiting\n"
    assert taskd("queue", "set", "gpu", "--priority", "3").code == 0
    lines = taskd("queue").out.splitlines()
    assert lines[0].split("  ")[0] == "QUEUE"
    assert lines[1].split() == ["gpu", "1", "2", "8", "-", "3", "paused"]
    assert lines[-1].split() == ["matlab", "5", "alice,", "bob"]
    assert taskd("queue", "set", "gpu", "--max-concurrent", "0").code == 0
    taskd("queue", "resume", "gpu")
    assert (daemon.service.queues()[0].max_concurrent, daemon.service.queues()[0].paused) == (None, False)
    assert taskd("queue", "remove", "gpu").out == "gpu no longer has any settings\n"
    result = taskd("queue", "set", "gpu")
    assert (result.code, "--max-concurrent 8" in result.err) == (2, True)


def test_queue_rate_is_set_preserved_and_cleared(taskd: Taskd, daemon: FakeDaemon) -> None:
    assert "rate 30/m" in taskd("queue", "set", "mail", "--rate", "30/m").out
    taskd("queue", "pause", "mail")
    assert daemon.service.queues()[0].rate == 0.5
    assert "30/m" in taskd("queue").out
    taskd("queue", "set", "mail", "--rate", "0")
    assert daemon.service.queues()[0].rate is None
    for invalid in ("10", "-1/s", "nan/s", "10/week"):
        assert taskd("queue", "set", "mail", f"--rate={invalid}").code == 2


def test_schedule_add_replaces_or_reschedules_existing_schedule(
    taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "Europe/Berlin")
    add = ("schedule", "add", "nightly", "--cron")
    assert "No command given" in taskd(*add, "0 3 * * *").err
    options = ("--zone", "Asia/Tokyo", "--overlap", "allow")
    assert taskd(*add, "0 3 * * *", *options, "--", "true").out.startswith(
        "nightly: 0 3 * * *, Asia/Tokyo; next run 20"
    )
    before = daemon.bodies[-1]
    assert " (replaces 0 3 * * *, Asia/Tokyo); next run " in taskd("schedule", "add", "nightly", "--every", "15").out
    changed = daemon.bodies[-1]
    assert changed == {**before, "cron": "", "every": 15.0, "missed": "last", "paused": False}
    taskd("schedule", "pause", "nightly")
    out = "nightly: 0 4 * * * (replaces every 15s); still paused: taskd schedule resume nightly\n"
    assert taskd(*add, "0 4 * * *", "--", "false").out == out
    assert "overlap" not in daemon.bodies[-1]
    assert daemon.bodies[-1]["tasks"]["argv"] == ["false"]


def store_schedule(daemon: FakeDaemon, owner: str, name: str, **fields: Any) -> MetadataRow:
    schedule = Schedule(int(time.time()), msgspec.Raw(b'{"argv": ["true"]}'), every_s=15, **fields)
    daemon.run(daemon.service.set_metadata("schedule", owner, name, msgspec.json.encode(schedule)))
    return daemon.service.named_rows["schedule", owner, name]


def test_schedules_lists_skipped_run_and_schedule_show_gives_reason(taskd: Taskd, daemon: FakeDaemon) -> None:
    poll = store_schedule(daemon, "ann", "poll", last_run_utc=1.0)
    skipped = replace(poll, kind="mark", name=watermark_name("dealt", poll), value=b"so", number=2.0)
    daemon.service.named_rows[skipped.key] = skipped
    header, line = taskd("schedules").out.splitlines()
    assert header.split() == ["NAME", "WHEN", "NEXT", "LAST"]
    assert line.endswith("  skipped")
    store_schedule(daemon, "bob", "other")
    assert taskd("schedules").out.splitlines()[0].endswith("OWNER")
    assert " ago): so\n" in taskd("schedule", "show", "poll").out


# -- Nodes -------------------------------------------------------------------------------------------------------------


def test_node_list_shows_machine_once_if_its_scheduler_is_stopped(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.change_node(HEAD, name="arm", roles=["scheduler", "worker"], state="stopped", is_leader=False)
    (line,) = taskd("node", "list").out.splitlines()[1:]
    assert (line.split()[:2], line.endswith("its scheduler is stopped")) == (["arm", "up"], True)


def test_node_list_and_show(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.change_node(ARM, clock_offset_s=-90.0)
    lines = taskd("node", "list").out.splitlines()
    assert [" ".join(line.split()) for line in lines] == [
        "MACHINE STATE ROLES RUNNING CPU MEMORY HAS NOTE",
        "arm up worker 1 - - cpus 4, memory 8GiB clock -1m30s",
        "head up scheduler - - - - leader",
    ]
    daemon.service.change_node(HEAD, name="arm")
    (line,) = taskd("node", "list").out.splitlines()[1:]
    assert line.split()[:5] == ["arm", "up", "scheduler,", "worker", "1"]
    daemon.service.change_node(HEAD, name="head")
    daemon.service.change_node(ARM, state="lost", seen=time.time() - 61.5, clock_offset_s=None)
    assert taskd("node", "list").out.splitlines()[1].endswith("last seen 1m2s ago")
    daemon.service.change_node(ARM, drain_reason="kernel\x1b")
    assert taskd("node", "list").out.splitlines()[1].endswith("last seen 1m2s ago, kernel\\x1b")
    daemon.service.change_node(ARM, state="up", drain_reason="", clock_offset_s=-90.0)
    assert [json.loads(line)["name"] for line in taskd("node", "list", "--json").out.splitlines()] == ["head", "arm"]
    page = taskd("node", "show", "arm").out
    for text in ("arm  up", "cpus        1 of 4 reserved", "memory      0B of 8GiB reserved", "labels      os=debian"):
        assert text in page
    assert json.loads(taskd("node", "show", "2", "--json").out)["name"] == "arm"
    result = taskd("node", "show", "nobody")
    assert (result.code, result.err) == (1, "taskd: node nobody not found\n")


def test_node_drain_and_resume(taskd: Taskd, daemon: FakeDaemon) -> None:
    drained = taskd("node", "drain", "arm", "-m", "kernel update")
    assert "`taskd pause --stop` on arm" in drained.err
    assert drained.out == "arm is drained; 1 still running there\n"
    assert daemon.service.nodes_by_id[ARM].drain_reason == "kernel update"
    assert "kernel update" in taskd("node", "list").out
    assert taskd("node", "resume", "arm").out == "arm is up\n"
    assert json.loads(taskd("node", "drain", "2", "--json").out)["state"] == "drained"
    assert json.loads(taskd("node", "resume", "2", "--json").out)["state"] == "up"


@pytest.mark.parametrize(("end", "code"), [("drained", 0), ("stopped", 0), ("lost", 1), ("up", 1)])
def test_drain_wait_polls_until_node_stops_draining(
    taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch, end: str, code: int
) -> None:
    taskd("submit", "--", "hold")
    polled_states = []

    def sleep(seconds: float) -> None:
        polled_states.append(daemon.service.nodes_by_id[ARM].state)
        if len(polled_states) == 2:
            daemon.service.change_node(ARM, state=end, running=0)

    monkeypatch.setattr(time, "sleep", sleep)
    result = taskd("node", "drain", "arm", "--wait")
    assert (result.code, result.out) == (code, f"arm is {end}\n")
    assert polled_states == ["draining", "draining"]
    assert taskd("node", "drain", "arm").code == 0, "does not block without --wait"


def test_node_forget_requires_disconnected_node(taskd: Taskd, daemon: FakeDaemon) -> None:
    result = taskd("node", "forget", "arm")
    assert (result.code, result.err) == (1, "taskd: the node is connected: stop taskd there first\n")
    daemon.service.change_node(ARM, state="lost")
    assert taskd("node", "forget", "arm").out == "arm is forgotten\n"
    assert [node.name for node in daemon.service.nodes()] == ["head"]


def replica(node_id: int, name: str, replication: Replication | None, **fields: Any) -> SchedulerView:
    return replace(SchedulerView(node_id, name, replication, lag_commits=None, lag_s=None, may_lead=True), **fields)


def test_cluster_status_summarizes_cluster(taskd: Taskd, daemon: FakeDaemon) -> None:
    result = taskd("cluster", "status")
    assert (result.code, result.err) == (0, "")
    assert result.out.splitlines() == [
        "cluster default is ok",
        "leader      head (id 1), term 3",
        "nodes       1 scheduler, 1 worker",
        "slots       4, 1 busy",
        "unfinished  2 queued, 1 running",
        "durability  local: accepted tasks are on one disk; a second scheduler would keep a replica",
        "queried     head (id 1, scheduler)",
        f"version     {VERSION}",
        "",
        "ID  SCHEDULER  STATE    BEHIND",
        "1   head       leading  -",
    ]


def test_drained_slots_are_not_counted_as_free(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.change_cluster(workers=2, slots=8, workers_drained=1, slots_drained=4)
    lines = taskd("cluster", "status").out.splitlines()
    assert "nodes       1 scheduler, 2 workers (1 drained)" in lines
    assert "slots       8, 1 busy, 4 drained" in lines


def test_cluster_status_shows_replication_lag_per_scheduler(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.change_cluster(
        leader=3, leader_name="c", health="degraded", problems=[problem("a", "this"), problem("b", "that", "b")],
        replicas=[
            replica(3, "c", "leading", lag_commits=0, lag_s=0.0),
            replica(1, "a", "in_sync", lag_commits=0, lag_s=0.0),
            replica(2, "b", "in_sync", lag_commits=0, lag_s=0.0, may_lead=False),
            replica(4, "d", "in_sync", lag_commits=2, lag_s=1.5),
            replica(5, "e", "catching_up", replicated=12_500),
            replica(6, "f", "catching_up", lag_commits=1, lag_s=3.0),
            replica(7, "g", "away", seen=time.time() - 190.2),
            replica(8, "h", "away"),
            replica(9, "i", None),
        ],
    )  # fmt: skip
    result = taskd("cluster", "status")
    assert result.code == 0
    lines = result.out.splitlines()
    assert lines[:4] == ["cluster default is degraded", "! this", "  repair it", "! b: that"]
    assert "durability  local: accepted tasks are on one disk until a standby is in sync" in lines
    assert lines[lines.index("") + 1 :] == [
        "ID  SCHEDULER  STATE                 BEHIND               NOTE",
        "3   c          leading               -",
        "1   a          standby, in sync      nothing              will lead soon, because its ID is lower",
        "2   b          standby, in sync      nothing",
        "4   d          standby, in sync      2 commits, for 1.5s",
        "5   e          standby, catching up  -                    12,500 tasks replicated so far",
        "6   f          standby, catching up  1 commit, for 3s",
        "7   g          away                  -                    last seen 3m10s ago",
        "8   h          away                  -",
        "9   i          up                    -",
    ]
    daemon.service.change_cluster(refuses="min_replicas requires a replica")
    assert "durability  local: no standby is in sync" in taskd("cluster", "status").out.splitlines()
    daemon.service.change_cluster(durability="replicated")
    assert "replicated: accepted tasks are on the disks of two or more schedulers" in taskd("cluster", "status").out


def test_cluster_status_without_a_leader(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.change_cluster(
        leader=None, leader_name=None, term=None, health="down", by_leader=False, name="arm",
        problems=(problem("no_leader", "none is connected"),),
        node_id=2, roles=["worker"], schedulers=0, workers=0, slots=0, running=0, tasks={}, replicas=[],
    )  # fmt: skip
    result = taskd("cluster", "status")
    assert result.code == 1
    assert result.out.splitlines() == [
        "cluster default is down",
        "! none is connected",
        "  repair it",
        "leader   none",
        "nodes    0 schedulers",
        "queried  arm (id 2, worker), which has no further details without a leader",
        f"version  {VERSION}",
    ]
    result = taskd("cluster", "status", "--json")
    assert result.code == 1
    assert msgspec.json.decode(result.out, type=ClusterView) == daemon.service.status()
    daemon.stop()
    result = taskd("cluster", "status")
    assert (result.code, result.out) == (3, "")
    assert "taskd start" in result.err


def test_cluster_status_escapes_control_characters(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.change_cluster(
        problems=[problem("a", "\x1b[2J")], leader_name="\x1b[1m", replicas=[replica(1, "\x1b[0m", "leading")]
    )
    assert "\x1b" not in taskd("cluster", "status").out


# -- Keys --------------------------------------------------------------------------------------------------------------


def test_cluster_key_can_be_shown_rotated_and_imported_as_worker_key(
    taskd: Taskd, home: Path, stdin: Callable[[str], None]
) -> None:
    from taskd.transport.tls import SchedulerKey

    path = home / "config" / "taskd" / "cluster.key"
    result = taskd("key", "show")
    assert result.code == 1
    assert str(path) in result.err
    key = SchedulerKey.generate()
    key.save(path)
    assert taskd("key", "show", "--role", "scheduler") == (0, key.text + "\n", "")
    worker_key_text = taskd("key", "show").out
    assert worker_key_text == key.worker_key.text + "\n"
    assert taskd("key", "rotate").code == 0
    current, previous = taskd("key", "fingerprint").out.splitlines()
    assert re.fullmatch(r"scheduler key of cluster [0-9a-f]{16}", current)
    assert previous.startswith(f"previous key {key.fingerprint}, accepted until 20")
    fingerprints = json.loads(taskd("key", "fingerprint", "--json").out)
    assert (fingerprints["fingerprint"], fingerprints["previous"]["fingerprint"]) == (
        current.split()[-1],
        key.fingerprint,
    )

    other = home / "other.key"
    stdin(worker_key_text)
    assert taskd("key", "import", "--key-file", str(other)).code == 0
    assert other.stat().st_mode & 0o777 == 0o600
    assert taskd("key", "show", "--key-file", str(other)).out == worker_key_text
    result = taskd("key", "show", "--role", "scheduler", "--key-file", str(other))
    assert (result.code, "contains a worker key" in result.err) == (1, True)


def test_key_create_never_overwrites(taskd: Taskd, home: Path) -> None:
    assert taskd("key", "create").code == 0
    fingerprint = taskd("key", "fingerprint").out
    again = taskd("key", "create")
    assert (again.code, "taskd key rotate" in again.err) == (1, True)
    assert taskd("key", "fingerprint").out == fingerprint


def test_key_import_overwrites_only_with_force(taskd: Taskd, home: Path, stdin: Callable[[str], None]) -> None:
    from taskd.transport.tls import SchedulerKey

    first, second = SchedulerKey.generate(), SchedulerKey.generate()
    path = home / "config" / "taskd" / "cluster.key"
    first.save(path)
    stdin(second.text)
    result = taskd("key", "import")
    assert (result.code, "--force" in result.err) == (1, True)
    stdin(second.text)
    assert taskd("key", "import", "--force", "--role", "worker").code == 0
    assert path.read_text().strip() == second.worker_key.text
    stdin(second.worker_key.text)
    assert "taskd key show --role scheduler" in taskd("key", "import", "--role", "scheduler", "--force").err
    stdin("nonsense")
    result = taskd("key", "import")
    assert (result.code, "not a cluster key" in result.err) == (1, True)


# -- Tokens ------------------------------------------------------------------------------------------------------------


def test_token_create_warns_if_https_is_off_or_cluster_key_is_missing(
    taskd: Taskd, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = taskd("token", "create", "laptop")
    assert (result.code, "token = " in result.out) == (0, True)
    assert "HTTPS is off, so this token cannot be used yet" in result.err
    assert 'set listen = [":7711"]' in result.err
    monkeypatch.setenv("TASKD_API_LISTEN", ":7712")
    assert "cluster.key, which does not exist" in taskd("token", "create", "astray").err
    assert taskd("key", "create").code == 0
    result = taskd("token", "create", "desktop")
    assert (result.code, ':7712"' in result.out, result.err) == (0, True, "")


# -- Settings ----------------------------------------------------------------------------------------------------------


def test_config_check_validates_file_and_environment(taskd: Taskd, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = taskd("config", "check")
    assert result.code == 0
    assert "(does not exist): no errors; 0 settings differ from the defaults" in result.out
    file = home / "taskd.toml"
    file.write_text('[node]\nname = "arm"\n[worker]\nslots = 3\nlabels = { disk = "ssd" }\n')
    result = taskd("config", "check", str(file))
    assert f"{file}: no errors; 3 settings differ" in result.out
    assert "worker.labels  disk=ssd" in result.out
    assert json.loads(taskd("config", "check", str(file), "--json").out)["changed"]["worker.slots"] == 3
    assert json.loads(taskd("config", "show", "--config", str(file), "--json").out)["worker.slots"] == 3
    file.write_text("[worker]\nslots = 3\n")
    assert "1 setting differs from the default\n" in taskd("config", "check", str(file)).out
    assert "api.socket_mode = 0660\n" in taskd("config", "show").out
    file.write_text("[worker]\nslot = 3\n[nodes]\n")
    result = taskd("config", "check", str(file))
    assert result.code == 1
    assert "[worker] slot" in result.err
    assert "worker.slot" not in result.err, "the message already identifies the setting"
    monkeypatch.setenv("TASKD_WORKER_SLOTS", "many")
    assert "TASKD_WORKER_SLOTS" in taskd("config", "check").err
    assert taskd("config", "check", str(home / "none.toml")).code == 1


# -- Doctor ------------------------------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def _short_discovery_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the mDNS wait, because nothing announces itself in these tests."""
    monkeypatch.setattr(doctor_machine, "MDNS_LISTEN_S", 0.02)


def run_doctor(taskd: Taskd, *options: str) -> tuple[int, dict[str, tuple[str, str]]]:
    result = taskd("doctor", "--json", *options)
    return result.code, {item["subject"]: (item["level"], item["text"]) for item in json.loads(result.out)}


def test_doctor_passes_on_healthy_machine(taskd: Taskd, daemon: FakeDaemon, home: Path) -> None:
    # Prevents the smoke test, which needs a real daemon.
    daemon.service.change_node(ARM, unavailable_reason="outside its hours")
    code, findings = run_doctor(taskd)
    levels = {subject: level for subject, (level, _) in findings.items()}
    assert {
        "settings",
        "key",
        "state",
        "secrets",
        "disk",
        "sync",
        "interfaces",
        "discovery",
        "daemon",
        "socket",
        "leader",
        "workers",
        "keys",
    } == set(levels)
    assert (code, levels["key"], levels["daemon"], levels["leader"]) == (0, "ok", "ok", "ok"), str(findings)
    text = taskd("doctor").out
    assert "responds on" not in text
    assert re.search(r"\d+ (other )?checks passed\n$", text)
    daemon.stop()
    assert "taskd key import" in taskd("doctor").out


def test_doctor_reports_config_key_and_daemon_problems(
    taskd: Taskd, daemon: FakeDaemon, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = home / "config" / "taskd" / "cluster.key"
    key.parent.mkdir(parents=True)
    key.write_text("x")
    key.chmod(0o644)
    daemon.service.change_cluster(version="9.9", read=["own", "all"])
    monkeypatch.setenv("TASKD_NETWORK_MDNS", "maybe")
    monkeypatch.setenv("TASKD_SCHEDULER_FREE_DISK_MIN_BYTES", "1KiB")
    code, findings = run_doctor(taskd)
    assert code == 1
    assert findings["settings"][0] == "fail"
    assert findings["key"][0] == "fail"
    assert "can be read by other users" in findings["key"][1]
    assert findings["version"][0] == findings["privacy"][0] == "warn"
    daemon.service.change_cluster(health="down", problems=[problem("no_leader", "the leader, head, is not responding")])
    assert run_doctor(taskd)[1]["no leader"] == ("fail", "the leader, head, is not responding")
    daemon.stop()
    code, findings = run_doctor(taskd)
    assert (code, findings["daemon"][0]) == (1, "fail")
    assert "taskd start" in findings["daemon"][1]


def test_doctor_reports_mismatched_cluster_keys_and_task_origin_restriction(
    taskd: Taskd, daemon: FakeDaemon, home: Path
) -> None:
    daemon.service.change_node(HEAD, fingerprint="aa")
    daemon.service.change_node(ARM, fingerprint="bb")
    findings = run_doctor(taskd)[1]
    assert findings["keys"][0] == "warn"
    assert findings["keys"][1] == "aa: head; bb: arm"
    assert "task user" not in findings
    daemon.service.change_node(ARM, labels={"files": "yes", "taskd.origin": "scheduler"})
    level, text = run_doctor(taskd)[1]["task user"]
    assert (level, text) == ("note", "arm: only tasks submitted on a scheduler's machine run there")
    daemon.service.change_node(ARM, fingerprint="aa")
    findings = run_doctor(taskd)[1]
    assert findings["keys"] == ("ok", "aa: arm, head")


def test_doctor_fails_if_cluster_status_reports_handler_import_error(
    taskd: Taskd, daemon: FakeDaemon, home: Path
) -> None:
    daemon.service.change_cluster(
        problems=[problem("handlers", "module shop", "arm", advice="restart it", detail="ImportError")]
    )
    code, findings = run_doctor(taskd)
    assert (code, findings["handlers"]) == (1, ("fail", "arm: module shop: ImportError"))
    assert "restart it" in taskd("doctor").out


def test_schedule_resume_shows_automatic_pause_reason(taskd: Taskd, daemon: FakeDaemon, home: Path) -> None:
    store_schedule(daemon, "bob", "poll", paused=True, paused_reason="bob has left")
    assert "poll was paused, because bob has left" in taskd("schedule", "resume", "poll", "--owner", "bob").err


def test_doctor_warns_if_all_users_tasks_run_as_one_system_user(taskd: Taskd, daemon: FakeDaemon, home: Path) -> None:
    supervisor = SupervisorView(VERSION, no_limits_reason="")
    daemon.service.change_cluster(supervisor=supervisor)
    assert "task user" not in run_doctor(taskd)[1]
    daemon.service.change_cluster(supervisor=replace(supervisor, shared_user="taskd-task"))
    level, text = run_doctor(taskd)[1]["task user"]
    assert level == "warn"
    assert "all users share the system user taskd-task" in text


def test_unavailable_worker_is_shown_with_reason(taskd: Taskd, daemon: FakeDaemon, home: Path) -> None:
    daemon.service.change_node(ARM, slots=0, running=1, unavailable_reason="paused by alice until 17:30")
    for command in ("status", "nodes"):
        (line,) = (line for line in taskd(command).out.splitlines() if line.startswith("arm "))
        assert "1" in line.split()
        assert line.endswith("paused by alice until 17:30")
    assert "arm is paused by alice until 17:30" in taskd("doctor").out


def test_doctor_finds_state_dir_from_daemon_option_or_config(
    taskd: Taskd, daemon: FakeDaemon, home: Path, tmp_path: Path
) -> None:
    for name in ("daemons", "own", "files"):
        (tmp_path / name).mkdir(mode=0o700)
    daemon.service.change_cluster(state_dir=str(tmp_path / "daemons"))
    assert run_doctor(taskd)[1]["state"] == ("ok", f"{tmp_path / 'daemons'} is private")
    assert run_doctor(taskd, "--state-dir", str(tmp_path / "own"))[1]["state"] == (
        "ok",
        f"{tmp_path / 'own'} is private",
    )
    daemon.stop()
    (tmp_path / "taskd.toml").write_text(f'[node]\nstate_dir = "{tmp_path / "files"}"\n')
    findings = run_doctor(taskd, "--config", str(tmp_path / "taskd.toml"))[1]
    assert findings["state"] == ("ok", f"{tmp_path / 'files'} is private")


def test_doctor_checks_state_and_socket_permissions(
    taskd: Taskd, daemon: FakeDaemon, home: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    state = tmp_path / "kept"
    (state / "scheduler").mkdir(parents=True)
    monkeypatch.setenv("TASKD_NODE_STATE_DIR", str(state))
    (state / "scheduler").chmod(0o777)
    assert run_doctor(taskd)[1]["state"] == ("fail", f"{state / 'scheduler'} is writable by other users")
    (state / "scheduler").chmod(0o700)
    Path(daemon.path).chmod(0o666)
    findings = run_doctor(taskd)[1]
    assert findings["state"][0] == "ok"
    assert findings["socket"][0] == "warn"
    assert list(state.iterdir()) == [state / "scheduler"], "nothing is left behind"


@pytest.mark.skipif(not is_in_memory("/dev/shm"), reason="/dev/shm is not in memory")
def test_doctor_warns_if_state_is_on_tmpfs(taskd: Taskd, daemon: FakeDaemon) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as state:
        level, text = run_doctor(taskd, "--state-dir", state)[1]["state"]
    assert (level, text) == ("warn", f"{state} is in memory (tmpfs): a reboot deletes it")


def test_doctor_checks_secret_permissions(
    taskd: Taskd, daemon: FakeDaemon, home: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    secrets = tmp_path / "secrets"
    monkeypatch.setenv("TASKD_WORKER_SECRETS_DIR", str(secrets))
    assert run_doctor(taskd)[1]["secrets"] == ("ok", f"directory {secrets} not found")
    secrets.mkdir(mode=0o750)
    (secrets / "token").touch(mode=0o640)
    assert run_doctor(taskd)[1]["secrets"] == ("fail", f"{secrets} can be read by other users")
    secrets.chmod(0o700)
    assert run_doctor(taskd)[1]["secrets"] == ("fail", f"{secrets / 'token'} can be read by other users")
    (secrets / "token").chmod(0o600)
    assert run_doctor(taskd)[1]["secrets"] == ("ok", f"{secrets} is private")
    if os.geteuid() == 0:
        os.chown(secrets / "token", 65534, 65534)
        assert "does not belong to the owner" in run_doctor(taskd)[1]["secrets"][1]


def test_doctor_detects_port_conflict(
    taskd: Taskd, daemon: FakeDaemon, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setenv("TASKD_NETWORK_LISTEN", f"127.0.0.1:{port}")

        def greet(banner: bytes) -> None:
            with server.accept()[0] as connection:
                connection.sendall(banner)

        daemon.stop()  # While the daemon responds, doctor assumes that it owns the port.
        monkeypatch.setattr(doctor_machine, "PORT_TIMEOUT_S", 0.05)
        assert run_doctor(taskd)[1]["port"][0] == "warn", "this server waits for the client to send first"
        with server.accept()[0]:
            pass
        for greeting, level in ((b"taskd1 f00d\n", "ok"), (b"SSH-2.0\r\n", "warn"), (b"", "warn")):
            thread = threading.Thread(target=greet, args=(greeting,))
            thread.start()
            assert run_doctor(taskd)[1]["port"][0] == level
            thread.join()
    assert run_doctor(taskd)[1]["port"] == ("ok", f"TCP {port} is free for a scheduler")


def test_doctor_checks_disk_space_and_interfaces(
    taskd: Taskd, daemon: FakeDaemon, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TASKD_SCHEDULER_FREE_DISK_MIN_BYTES", "1000TiB")
    code, findings = run_doctor(taskd)
    assert (code, findings["disk"][0]) == (1, "fail")
    monkeypatch.setenv("TASKD_NETWORK_INTERFACES", "none0")
    monkeypatch.setenv("TASKD_SCHEDULER_FREE_DISK_MIN_BYTES", "1KiB")
    code, findings = run_doctor(taskd)
    assert findings["interfaces"] == ("fail", "no usable interface (configured: none0)")
    assert findings["discovery"][0] == "warn"
    monkeypatch.setenv("TASKD_NETWORK_MDNS", "off")
    assert run_doctor(taskd)[1]["discovery"][0] == "ok"
