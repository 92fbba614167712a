"""Memory exhaustion under the installed service. Runs as root in a guest with systemd, 1 GiB and four slots."""

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd import Client
from taskd.util.system.memory import bytes_for_tasks

MIB = 1 << 20
SLOTS = 4
TOTAL_MIB = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // MIB
# An emulated CPU can stall for seconds, even for a real-time process, so the default peer timeout is too short.
SETTINGS = f"[worker]\nslots = {SLOTS}\n[network]\npeer_timeout_s = 20\n"
MAJOR_FAULTS_MAX = 20  # for both daemons; an unprotected service such as journald has hundreds at each OOM kill
UNITS = "taskd@scheduler taskd@worker taskd-tasks"
TRAINING_MIB = 240
COMPETING_SWEEPS = 10 if os.environ.get("WEEKLY") == "1" else 3
# Like PyTorch, forks new helpers for each epoch. After SIGUSR1 its memory grows without limit.
TRAINING = f"""
import os, signal, time
kept = [b"x" * ({TRAINING_MIB} << 20)]
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print(os.getpid(), flush=True)
while True:
    for _ in range(2):
        if not os.fork():
            time.sleep(2)
            os._exit(0)
    os.wait()
    os.wait()
    if signal.sigpending():
        kept.append(b"x" * (10 << 20))
"""


def run(command: str) -> str:
    process = subprocess.run(
        ["/bin/sh", "-c", command], capture_output=True, text=True, timeout=900, check=False, cwd="/"
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout.strip()


def allocate(mib: int, then: str = "time.sleep(3)") -> str:
    """Return a shell command that allocates `mib` MiB and then runs the Python statement `then`."""
    return f"""python3 -S -c 'import os, time; kept = b"x" * ({mib} << 20); {then}'"""


def attempts_of(task_id: str) -> list[dict[str, Any]]:
    return list(json.loads(run(f"taskd show --json {task_id}"))["attempts"])


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    Path("/etc/taskd").mkdir()
    Path("/etc/taskd/taskd.toml").write_text(SETTINGS)
    run("taskd install --role scheduler,worker --now && useradd -m -G taskd bert && taskd run -- true")
    pids = run(f"systemctl show -p MainPID {UNITS}")
    with Client() as client:
        yield client
    assert run(f"systemctl show -p MainPID {UNITS}") == pids


@pytest.fixture(autouse=True)
def _cancel_leftover_tasks(client: Client) -> Iterator[None]:
    """Cancel leftover tasks: those of a failed test would hold their memory and block the next test forever."""
    yield
    leftover = [client.handle(task.id) for task in client.tasks(states=["unfinished"])]
    client.cancel(leftover)
    assert not client.wait(leftover, timeout=120).pending


def count_daemon_major_faults() -> int:
    """Return how often the scheduler and the worker have waited for a page to be read from disk or swap."""
    pids = run("systemctl show --value -p MainPID taskd@scheduler taskd@worker").split()
    return sum(int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[9]) for pid in pids)


@pytest.fixture
def stays_responsive(client: Client) -> Iterator[None]:
    """Assert that the daemons' memory is not reclaimed during the test, and that the worker stays connected."""
    started_utc = int(time.time())
    faults_before = count_daemon_major_faults()
    yield
    faults = count_daemon_major_faults() - faults_before
    print(f"\nmajor faults of the daemons: {faults}")
    assert faults <= MAJOR_FAULTS_MAX
    around_losses = run(f"journalctl --since @{started_utc} | grep -C 15 'worker lost'; true")
    assert not around_losses, around_losses


@pytest.fixture(params=["no swap", "swap"])
def swap(request: pytest.FixtureRequest) -> Iterator[None]:
    if request.param == "swap":
        run("fallocate -l 256M /swap && chmod 600 /swap && mkswap /swap && swapon /swap")
    yield
    run("swapoff -a; rm -f /swap")


def run_to_completion(client: Client, command: str, **options: Any) -> dict[str, Any]:
    """Run a command to completion and return its last attempt."""
    handle = client.submit_command(command, **options)
    handle.wait()
    return attempts_of(handle.id)[-1]


def test_daemon_memory_is_protected_by_cgroup_memory_min(client: Client) -> None:
    for group in ("taskd_daemons.slice", "taskd_daemons.slice/taskd@worker.service"):
        assert int(Path("/sys/fs/cgroup", group, "memory.min").read_text()) >= 128 * MIB


@pytest.mark.parametrize("role", ["scheduler", "worker"])
def test_daemon_code_is_locked_in_memory(client: Client, role: str) -> None:
    mappings = run(f"cat /proc/$(systemctl show --value -p MainPID taskd@{role})/smaps")
    code = re.findall(r" r-xp .* (/\S+)\n(?:.*\n)*?VmFlags:(.*)", mappings)
    assert code
    assert [path for path, flags in code if "lo" not in flags.split()] == []


def test_sweep_that_exhausts_memory_succeeds(client: Client, swap: None, stays_responsive: None) -> None:
    array = exhaust_memory(client, task_mib=TOTAL_MIB // 3)
    assert count_killed_attempts(client, array) <= SLOTS
    assert "global_oom" not in run("dmesg"), "too little memory is reserved for the system"


def test_sweep_succeeds_while_another_program_uses_memory_reserved_for_system(client: Client) -> None:
    """As on a desktop, the machine runs out of memory before the tasks reach their limit.

    The scheduler cannot see the other program. Once the sweep has the machine to itself, two of its tasks fit by their
    estimates, so any of them may be OOM-killed and requeued.
    """
    kills_before = run("dmesg").count("global_oom")
    with subprocess.Popen(allocate(120, "os.read(0, 1)"), shell=True, stdin=subprocess.PIPE):
        exhaust_memory(client, task_mib=TOTAL_MIB // 4)
    assert run("dmesg").count("global_oom") > kills_before


def exhaust_memory(client: Client, task_mib: int) -> str:
    """Run a sweep that exhausts memory next to another user's task, and return the sweep's ID.

    Assert that the other task survives, although the OOM killer would choose its process by size, and that at most
    `SLOTS` attempts are killed while it runs. It is then cancelled, because the sweep may be waiting for its memory.
    One task of `task_mib` must fit next to it.
    """
    colleague = run(f"runuser -u bert -- taskd submit --memory 150MiB -- {allocate(125, 'time.sleep(9999)')}").split()[
        0
    ]
    Path("/entry.sh").write_text(f"for part in 1 2 3; do {allocate(task_mib // 3)} & done; wait")
    array = run("taskd submit --array 1-16 -- /bin/sh -c '. /entry.sh' {}").split()[0]
    wait_until_finished_or_blocked(client, array)
    assert [attempt["outcome"] for attempt in attempts_of(colleague)] == [None]
    assert count_killed_attempts(client, array) <= SLOTS
    run(f"taskd cancel {colleague}")
    run(f"timeout 300 taskd wait {array} || {{ taskd list; taskd explain {array}; false; }}")
    return array


def count_killed_attempts(client: Client, array: str) -> int:
    attempts = [attempt for number in range(1, 17) for attempt in client.find(f"{array}.{number}").info().attempts]
    killed = sum(bool(attempt.started) and attempt.outcome not in (None, "ok") for attempt in attempts)
    print(f"\nkilled attempts: {killed}")
    return killed


def wait_until_finished_or_blocked(client: Client, array: str) -> None:
    """Wait until the sweep has finished, or waits for memory that another task holds.

    Which of these happens depends on when the OOM killer strikes. The margin of a task that was killed near its full
    size exceeds the free memory, and a task that was killed twice needs the whole machine.
    """
    sweep = client.find(array)
    deadline = time.monotonic() + 300
    while not sweep.wait(timeout=5):
        reason = sweep.explain().text
        if re.match("0 of its tasks are running.*(for lack of memory|tasks of this sweep need)", reason):
            print(f"\n{reason}")
            return
        assert time.monotonic() < deadline, reason


def start_long_running_task(client: Client) -> tuple[str, int]:
    """Start a training task, wait until 90% of its memory counts as steady, and return its ID and PID."""
    Path("/training.py").write_text(TRAINING)
    task_id = client.submit_command(["python3", "-S", "/training.py"]).id
    while not (pid := run(f"taskd logs {task_id}; true")).isdigit():
        time.sleep(1)
    steady_score = 1000 - 900 * TRAINING_MIB * MIB / bytes_for_tasks(TOTAL_MIB * MIB)
    while int(Path(f"/proc/{pid}/oom_score_adj").read_text()) > steady_score:
        time.sleep(1)
    return task_id, int(pid)


def oom_kill_count() -> int:
    return int(run("grep oom_kill /proc/vmstat").split()[1])


def test_oom_killer_spares_long_running_task_for_new_sweeps_unless_its_memory_grows(client: Client) -> None:
    """Each process of the long-running task is the largest, so the OOM killer would choose it by size."""
    long_running, pid = start_long_running_task(client)
    for number in range(1, COMPETING_SWEEPS + 1):
        kills = oom_kill_count()
        command = allocate(TRAINING_MIB * 3 // 4, "time.sleep(9999)")
        array = run(f"runuser -u bert -- taskd submit --array 1-3 -- {command} {{}}").split()[0]
        while oom_kill_count() == kills:
            time.sleep(0.2)
        client.find(array).cancel()
        client.find(array).wait()
        assert [attempt.outcome for attempt in client.find(long_running).info().attempts] == [None]
        print(f"\nthe long-running task survived sweep {number}; kills: {oom_kill_count() - kills}")

    assert_dies_alone_when_it_grows(client, long_running, pid)


def test_growing_long_running_task_is_oom_killed_first_when_other_program_uses_memory(client: Client) -> None:
    long_running, pid = start_long_running_task(client)
    with subprocess.Popen(allocate(190, "os.read(0, 1)"), shell=True, stdin=subprocess.PIPE):
        assert_dies_alone_when_it_grows(client, long_running, pid)


def assert_dies_alone_when_it_grows(client: Client, long_running: str, pid: int) -> None:
    reserved = client.submit_command(allocate(50, "time.sleep(9999)"), memory="70MiB")
    small = client.submit_command(allocate(10, "time.sleep(9999)"))
    while any(handle.info().state != "running" for handle in (reserved, small)):
        time.sleep(1)
    os.kill(pid, signal.SIGUSR1)
    while (first := attempts_of(long_running)[0])["outcome"] is None:
        time.sleep(1)
    assert first["error"]["type"] == "MemoryFull"
    assert [attempt.outcome for handle in (reserved, small) for attempt in handle.info().attempts] == [None, None]


def test_oom_killer_spares_task_within_its_memory_request_over_long_running_task(client: Client) -> None:
    grows = f"while [ ! -e /grow ]; do sleep 1; done; {allocate(420)}"
    reserved = client.submit_command(grows, memory="450MiB")
    while reserved.info().state != "running":
        time.sleep(1)
    long_running, _ = start_long_running_task(client)
    Path("/grow").touch()
    reserved.wait()
    assert [attempt["outcome"] for attempt in attempts_of(reserved.id)] == ["ok"]
    assert attempts_of(long_running)[0]["error"]["type"] == "MemoryFull"


@pytest.mark.usefixtures("stays_responsive")
@pytest.mark.parametrize("options", [{}, {"cpus": 1}])
def test_pipeline_with_oom_killed_process_fails(client: Client, options: dict[str, int]) -> None:
    last = run_to_completion(client, f"{allocate(TOTAL_MIB)} | cat; sleep 5; echo survived", **options)
    print("\n", last["error"])
    assert (last["outcome"], last["error"]["type"], last["stdout_tail"]) == ("oom", "MemoryFull", "")


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(allocate(150), id="one process"),
        pytest.param(f"{allocate(75)} & {allocate(75)}; wait", id="two processes"),
        pytest.param(allocate(150, "os.fork(); os.fork(); time.sleep(3)") + " | cat", id="forks that share pages"),
        pytest.param("head -c 150M /dev/zero >/dev/shm/part; sleep 3; rm /dev/shm/part", id="/dev/shm"),
        pytest.param(allocate(150, 'os.system("head -c 300M /dev/zero >large; sleep 2; rm large")'), id="a large file"),
    ],
)
def test_reported_peak_memory_is_accurate_and_usable_as_memory_limit(client: Client, command: str) -> None:
    peak_bytes = run_to_completion(client, command)["memory_peak_bytes"]
    print(f"\n150 MiB are reported as {peak_bytes / MIB:.1f} MiB")
    assert peak_bytes == pytest.approx(150 * MIB, rel=0.15)
    limited = run_to_completion(client, command, memory=int(1.2 * peak_bytes))
    assert limited["outcome"] == "ok", limited
    assert limited["memory_peak_bytes"] == pytest.approx(150 * MIB, rel=0.15)


def test_page_cache_does_not_count_toward_peak_memory(client: Client) -> None:
    last = run_to_completion(client, "head -c 300M /dev/zero >large; sleep 2; rm large", cpus=1)
    assert last["memory_peak_bytes"] < 5 * MIB


def test_benchmark_task_startup_time_with_and_without_dedicated_cgroup(client: Client) -> None:
    """Only prints timings, because the CPU is emulated."""
    cases: dict[str, dict[str, Any]] = {"in its shim's cgroup": {}, "in a dedicated cgroup": {"memory": "50MiB"}}
    for name, options in cases.items():
        started_at = time.monotonic()
        for handle in [client.submit_command(["true"], **options) for _ in range(50)]:
            handle.wait()
        print(f"\na task {name}: {(time.monotonic() - started_at) / 50 * 1000:.0f} ms")
