"""Worker capacity: detected from /proc and cgroups, or configured."""

from __future__ import annotations

import os
import platform
import socket
from pathlib import Path

import pytest

from taskd.config.settings import Config, WorkerSection, load
from taskd.core.tasks.constraints import matches, parse
from taskd.daemon.worker import runners
from taskd.daemon.worker.capacity import build_offer, default_labels, usable_cpus, usable_memory_bytes, usable_pids
from taskd.daemon.worker.runners import resolve_task_user
from taskd.errors import ConfigError
from taskd.protocol.messages import HandlerInfo
from taskd.util.system.user_directory import UserDirectory
from taskd.worker.runner.base import WorkerContext

MIB = 1 << 20
FOR_TASKS = (1024 - 320) * MIB - 1024 * MIB // 20
AFFINITY = len(os.sched_getaffinity(0))


@pytest.fixture
def machine(tmp_path: Path):
    """Return a function that creates a fake filesystem root containing the given files."""

    def machine(files: dict[str, str] | None = None) -> Path:
        for name, text in {"proc/meminfo": "MemTotal:       1048576 kB\nMemFree: 1 kB\n", **(files or {})}.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        return tmp_path

    return machine


def test_a_plain_machine_offers_all_but_a_reserve(machine):
    root = machine({"proc/self/cgroup": "0::/user.slice\n", "sys/fs/cgroup/user.slice/cpu.max": "max 100000\n"})
    assert usable_cpus(root) == AFFINITY
    assert usable_memory_bytes(root) == FOR_TASKS


def test_the_tightest_group_above_us_counts(machine):
    root = machine(
        {
            "proc/self/cgroup": "0::/system.slice/taskd.service/daemon\n",
            "sys/fs/cgroup/system.slice/cpu.max": "25000 100000\n",
            "sys/fs/cgroup/system.slice/memory.max": f"{512 * MIB}\n",
            "sys/fs/cgroup/system.slice/taskd.service/cpu.max": "50000 100000\n",
            "sys/fs/cgroup/system.slice/taskd.service/memory.max": f"{256 * MIB}\n",
            "sys/fs/cgroup/system.slice/taskd.service/daemon/memory.max": "max\n",
        }
    )
    assert usable_cpus(root) == 0.25
    assert usable_memory_bytes(root) == 256 * MIB


def test_a_container_that_cannot_see_its_path_finds_its_limits_at_the_top(machine):
    root = machine(
        {
            "proc/self/cgroup": "0::/docker/abc\n",
            "sys/fs/cgroup/cpu.max": "50000 100000\n",
            "sys/fs/cgroup/memory.max": f"{64 * MIB}\n",
        }
    )
    assert usable_cpus(root) == 0.5
    assert usable_memory_bytes(root) == 64 * MIB


def test_files_that_make_no_sense_set_no_limit(machine):
    root = machine(
        {
            "proc/self/cgroup": "0::/a\nrubbish\n",
            "sys/fs/cgroup/a/cpu.max": "\n",
            "sys/fs/cgroup/cpu.max": "100000 0\n",
            "sys/fs/cgroup/a/memory.max": "much\n",
        }
    )
    assert usable_cpus(root) == AFFINITY
    assert usable_memory_bytes(root) == FOR_TASKS


def test_an_unlimited_group_gives_no_memory_size(machine):
    files = {"proc/self/cgroup": "0::/\n", "proc/meminfo": "", "sys/fs/cgroup/memory.max": "max\n"}
    assert usable_memory_bytes(machine(files)) == 0


def test_every_worker_has_labels_to_be_chosen_by(machine):
    labels = default_labels(machine({"etc/os-release": 'NAME="Debian"\nVERSION_ID="12"\nID=debian\n'}))
    assert labels["host"] == socket.gethostname()
    assert (labels["os"], labels["distro"], labels["arch"]) == ("linux", "debian", platform.machine())
    assert matches(parse(f"python={labels['python']}"), labels)


def test_processes_are_limited_by_the_machine_and_by_the_group(machine):
    files = {"proc/self/cgroup": "0::/box\n", "proc/sys/kernel/pid_max": "4194304\n"}
    assert usable_pids(machine(files)) == 4194304
    assert usable_pids(machine({**files, "sys/fs/cgroup/box/pids.max": "500\n"})) == 500
    assert usable_pids(machine({**files, "sys/fs/cgroup/box/pids.max": "max\n"})) == 4194304
    settings = load(Path("/dev/null"), {}, {"worker.resources": {"pids": 50}}).worker
    assert build_offer(settings, (), machine(files)).capacity["pids"] == 50_000, "the configured value takes precedence"


def test_an_unknown_distribution_has_no_label(machine):
    assert "distro" not in default_labels(machine())


def test_detected_capacity_becomes_the_offer(machine):
    root = machine({"proc/self/cgroup": "0::/\n"})
    handler = HandlerInfo("resize", b"{}")
    found = build_offer(Config().worker, (handler,), root)
    assert found.slots == AFFINITY
    assert found.capacity == {"cpus": AFFINITY * 1000, "memory": FOR_TASKS * 1000, "pids": 32_768_000}
    assert found.types == ("command", "http", "python", "notify")
    assert found.handlers == (handler,)


def test_settings_override_detected_capacity(machine):
    settings = load(
        Path("/dev/null"),
        {},
        {
            "worker.cpus": 2.5, "worker.memory": "2GiB", "worker.resources": {"tape": 2},
            "worker.labels": {"room": "b12", "host": "other"}, "worker.types": ["http"],
        },
    ).worker  # fmt: skip
    found = build_offer(settings, (), machine())
    assert found.slots == 2  # One per whole CPU.
    pids = 32_768_000
    assert found.capacity == {"cpus": 2500, "memory": (2 << 30) * 1000, "pids": pids, "tape": 2000}
    assert (found.labels["room"], found.labels["host"]) == ("b12", "other")
    assert found.types == ("http",)
    assert build_offer(WorkerSection(slots=7), (), machine()).slots == 7


def test_half_a_processor_is_still_one_slot(machine):
    assert build_offer(WorkerSection(cpus=0.5), (), machine()).slots == 1


def test_this_machine_has_something_to_offer():
    found = build_offer(WorkerSection(), ())
    assert found.slots >= 1
    assert 0 < found.capacity["cpus"] <= AFFINITY * 1000
    assert found.capacity["memory"] > 0


@pytest.mark.skipif(os.geteuid() != 0, reason="other users run tasks as themselves")
async def test_root_runs_tasks_as_the_packages_do_where_their_user_exists(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runners, "DEFAULT_TASK_USER", "no-such-user")
    assert await resolve_task_user(WorkerSection(), UserDirectory()) == ""
    monkeypatch.setattr(runners, "DEFAULT_TASK_USER", "daemon")
    assert await resolve_task_user(WorkerSection(), UserDirectory()) == "daemon"
    assert await resolve_task_user(WorkerSection(task_user="self"), UserDirectory()) == "self"


def test_only_the_service_runs_tasks_as_their_submitters(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="only the installed service"):
        runners._create_supervisor_client(
            WorkerContext(tmp_path, "", "00" * 16), WorkerSection(task_user="@submitter"), 1 << 30, tmp_path
        )
