"""Worker capacity: detected from /proc and cgroups, or configured."""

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
TASK_MEMORY_BYTES = (1024 - 384) * MIB - 1024 * MIB // 20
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


def test_worker_without_cgroup_limits_advertises_all_cpus_and_memory_minus_system_overhead(machine):
    root = machine({"proc/self/cgroup": "0::/user.slice\n", "sys/fs/cgroup/user.slice/cpu.max": "max 100000\n"})
    assert usable_cpus(root) == AFFINITY
    assert usable_memory_bytes(root) == TASK_MEMORY_BYTES


def test_tightest_ancestor_cgroup_limit_applies(machine):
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


def test_container_falls_back_to_cgroup_root_limits(machine):
    root = machine(
        {
            "proc/self/cgroup": "0::/docker/abc\n",
            "sys/fs/cgroup/cpu.max": "50000 100000\n",
            "sys/fs/cgroup/memory.max": f"{64 * MIB}\n",
        }
    )
    assert usable_cpus(root) == 0.5
    assert usable_memory_bytes(root) == 64 * MIB


def test_malformed_cgroup_files_are_ignored(machine):
    root = machine(
        {
            "proc/self/cgroup": "0::/a\nrubbish\n",
            "sys/fs/cgroup/a/cpu.max": "\n",
            "sys/fs/cgroup/cpu.max": "100000 0\n",
            "sys/fs/cgroup/a/memory.max": "much\n",
        }
    )
    assert usable_cpus(root) == AFFINITY
    assert usable_memory_bytes(root) == TASK_MEMORY_BYTES


def test_memory_is_zero_without_meminfo_or_cgroup_limit(machine):
    files = {"proc/self/cgroup": "0::/\n", "proc/meminfo": "", "sys/fs/cgroup/memory.max": "max\n"}
    assert usable_memory_bytes(machine(files)) == 0


def test_default_labels_describe_host(machine):
    labels = default_labels(machine({"etc/os-release": 'NAME="Debian"\nVERSION_ID="12"\nID=debian\n'}))
    assert labels["host"] == socket.gethostname()
    assert (labels["os"], labels["distro"], labels["arch"]) == ("linux", "debian", platform.machine())
    assert matches(parse(f"python={labels['python']}"), labels)


def test_pid_capacity_comes_from_kernel_cgroup_or_settings(machine):
    files = {"proc/self/cgroup": "0::/box\n", "proc/sys/kernel/pid_max": "4194304\n"}
    assert usable_pids(machine(files)) == 4194304
    assert usable_pids(machine({**files, "sys/fs/cgroup/box/pids.max": "500\n"})) == 500
    assert usable_pids(machine({**files, "sys/fs/cgroup/box/pids.max": "max\n"})) == 4194304
    settings = load(Path("/dev/null"), {}, {"worker.resources": {"pids": 50}}).worker
    assert build_offer(settings, (), machine(files)).capacity["pids"] == 50_000, "the configured value takes precedence"


def test_unknown_linux_distribution_gets_no_distro_label(machine):
    assert "distro" not in default_labels(machine())


def test_worker_advertises_detected_capacity_by_default(machine):
    root = machine({"proc/self/cgroup": "0::/\n"})
    handler = HandlerInfo("resize", b"{}")
    worker_offer = build_offer(Config().worker, (handler,), root)
    assert worker_offer.slots == AFFINITY
    assert worker_offer.capacity == {"cpus": AFFINITY * 1000, "memory": TASK_MEMORY_BYTES * 1000, "pids": 32_768_000}
    assert worker_offer.types == ("command", "http", "python", "notify")
    assert worker_offer.handlers == (handler,)


def test_settings_override_detected_capacity(machine):
    settings = load(
        Path("/dev/null"),
        {},
        {
            "worker.cpus": 2.5, "worker.memory": "2GiB", "worker.resources": {"tape": 2},
            "worker.labels": {"room": "b12", "host": "other"}, "worker.types": ["http"],
        },
    ).worker  # fmt: skip
    worker_offer = build_offer(settings, (), machine())
    assert worker_offer.slots == 2  # One per whole CPU.
    pids = 32_768_000
    assert worker_offer.capacity == {"cpus": 2500, "memory": (2 << 30) * 1000, "pids": pids, "tape": 2000}
    assert (worker_offer.labels["room"], worker_offer.labels["host"]) == ("b12", "other")
    assert worker_offer.types == ("http",)
    assert build_offer(WorkerSection(slots=7), (), machine()).slots == 7


def test_fractional_cpu_still_gives_one_slot(machine):
    assert build_offer(WorkerSection(cpus=0.5), (), machine()).slots == 1


def test_real_machine_has_nonzero_capacity():
    worker_offer = build_offer(WorkerSection(), ())
    assert worker_offer.slots >= 1
    assert 0 < worker_offer.capacity["cpus"] <= AFFINITY * 1000
    assert worker_offer.capacity["memory"] > 0


@pytest.mark.skipif(os.geteuid() != 0, reason="other users run tasks as themselves")
async def test_root_worker_uses_default_task_user_if_it_exists(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runners, "DEFAULT_TASK_USER", "no-such-user")
    assert await resolve_task_user(WorkerSection(), UserDirectory()) == ""
    monkeypatch.setattr(runners, "DEFAULT_TASK_USER", "daemon")
    assert await resolve_task_user(WorkerSection(), UserDirectory()) == "daemon"
    assert await resolve_task_user(WorkerSection(task_user="self"), UserDirectory()) == "self"


def test_run_as_submitter_requires_installed_service(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="only the installed service"):
        runners._create_supervisor_client(
            WorkerContext(tmp_path, "", "00" * 16), WorkerSection(task_user="@submitter"), 1 << 30, tmp_path
        )
