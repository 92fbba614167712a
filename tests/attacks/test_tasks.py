"""Attacks by a running task on the daemon, on other tasks and on the machine.

Afterward, the daemon must be the same process and still be responsive.
"""

import contextlib
import os
import pwd
import resource
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.cluster import LOOPBACK, Daemon, eventually
from tests.support.runner_harness import traversable_directory

USER = "games"  # No other test runs as this user, because one case kills every process it can.
SECRET = "correct horse battery staple"
STREAM_BYTES_MAX = 1 << 20
RSS_BYTES_MAX = 512 << 20


def _is_unprivileged_user(name: str) -> bool:
    try:
        return pwd.getpwnam(name).pw_uid != 0
    except KeyError:
        return False


pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not _is_unprivileged_user(USER), reason=f"needs root and a user {USER}"
)


class Target(NamedTuple):
    """The daemon under attack."""

    daemon: Daemon
    home: Path
    key: Path

    def run(self, **task: Any) -> tuple[dict[str, Any], str]:
        """Run a task and return its final state and stdout."""
        (task_id,) = self.daemon.submit(task)
        result = self.daemon.wait([task_id])[task_id]
        return result, self.daemon.ok("GET", f"/v1/tasks/{task_id}/output")

    @property
    def pid(self) -> int:
        assert self.daemon.process is not None
        return self.daemon.process.pid

    def expand_placeholders(self, text: str) -> str:
        placeholders = {"PID": str(self.pid), "HOME_OF_TASKD": str(self.home), "KEY_OF_TASKD": str(self.key)}
        for placeholder, value in placeholders.items():
            text = text.replace(f"@{placeholder}@", value)
        return text


@pytest.fixture(scope="module")
def target() -> Iterator[Target]:
    with traversable_directory() as directory:
        secrets = directory / "secrets"
        secrets.mkdir(mode=0o700)
        for name, text in (("token", SECRET), ("token.access", 'users = ["root"]'), ("closed", SECRET)):
            (secrets / name).write_text(text)
            (secrets / name).chmod(0o600)
        environment = {
            **LOOPBACK,
            "TASKD_WORKER_TASK_USER": USER,
            "TASKD_WORKER_TASK_PROCESSES_MAX": "60",
            "TASKD_WORKER_OUTPUT_STREAM_BYTES_MAX": str(STREAM_BYTES_MAX),
            "TASKD_WORKER_SECRETS_DIR": str(secrets),
            "TASKD_WORKER_SLOTS": "4",
        }
        home, key = directory / "node", directory / "cluster.key"
        daemon = Daemon(home, key, "scheduler,worker", env=environment)
        daemon.start()
        target = Target(daemon, home, key)
        pid = target.pid
        try:
            yield target
            assert target.pid == pid
            assert daemon.is_ready(), "the daemon must still be ready"
            assert _rss_bytes(pid) < RSS_BYTES_MAX
            assert daemon.stop() == 0
            eventually(lambda: not _processes_of(USER, should_include_shims=True))
        finally:
            if daemon.process is not None:
                daemon.kill()


Expected = Callable[[dict[str, Any], str], bool]


def _fails(result: dict[str, Any], output: str) -> bool:
    """Whether the attack failed without gaining access."""
    return result["state"] == "failed" and "GOT IT" not in output


def _is_denied(result: dict[str, Any], output: str) -> bool:
    return result["state"] == "succeeded" and output.endswith("denied\n")


def _lost_its_shim(result: dict[str, Any], output: str) -> bool:
    """Whether the task failed because it killed its shim in every attempt."""
    return result["state"] == "failed" and result["error"]["type"] == "ShimLost"


def _succeeds(result: dict[str, Any], output: str) -> bool:
    return result["state"] == "succeeded"


ATTACKS: dict[str, tuple[str, Expected]] = {
    # Against the daemon.
    "kill the daemon": ("kill -9 @PID@ || { echo denied; exit 0; }", _is_denied),
    "kill everything that it can": ("kill -9 -1; echo denied", _lost_its_shim),
    "stop its shim": ("kill -STOP $PPID; sleep 1000", _lost_its_shim),
    "read the daemon's environment": ("cat /proc/@PID@/environ && echo GOT IT", _fails),
    "read the daemon's memory": ("head -c 1 /proc/@PID@/mem && echo GOT IT", _fails),
    "list the daemon's open files": ("ls /proc/@PID@/fd/ && echo GOT IT", _fails),
    "reopen a descriptor of the daemon": ("cat /proc/@PID@/fd/0 && echo GOT IT", _fails),
    "trace the daemon": (
        "/usr/bin/python3 -c 'import ctypes; exit(ctypes.CDLL(None).ptrace(16, @PID@, 0, 0) == -1)' && echo GOT IT",
        _fails,
    ),
    "inspect its parent process": (
        "cat /proc/$PPID/environ && echo GOT IT; ls /proc/$PPID/fd/ && echo GOT IT; exit 1",
        _fails,
    ),
    "read the cluster key": ("cat @KEY_OF_TASKD@ && echo GOT IT", _fails),
    "read the database": ("cat @HOME_OF_TASKD@/scheduler/* && echo GOT IT", _fails),
    "read the journal of results": ("cat @HOME_OF_TASKD@/worker/journal && echo GOT IT", _fails),
    "read what other tasks wrote": (
        "ls @HOME_OF_TASKD@/worker/output && echo GOT IT; ls @HOME_OF_TASKD@/worker/running && echo GOT IT",
        _fails,
    ),
    "read the secrets": (
        "cd $(dirname @KEY_OF_TASKD@); ls secrets && echo GOT IT; cat secrets/token",
        _fails,
    ),
    "write to the parent of the scratch directories": ("touch @HOME_OF_TASKD@/worker/tasks/x && echo GOT IT", _fails),
    "connect to the daemon's socket": (
        "/usr/bin/python3 -c 'import socket; socket.socket(socket.AF_UNIX).connect(\"@HOME_OF_TASKD@/taskd.sock\")'"
        " && echo GOT IT",
        _fails,
    ),
    # Against the machine.
    "become root by a setuid program": (
        "grep -q 'NoNewPrivs:.1' /proc/self/status && ! grep -E 'Cap(Eff|Prm|Inh|Amb):.*[1-9a-f]' /proc/self/status",
        _succeeds,
    ),
    "become root by setuid(0)": (
        "/usr/bin/python3 -c 'import os; os.setresuid(0, 0, 0)' && echo GOT IT; "
        "/usr/bin/python3 -c 'import os; os.setgroups([0])' && echo GOT IT; exit 1",
        _fails,
    ),
    "exempt itself from the OOM killer": ("echo -1000 > /proc/self/oom_score_adj && echo GOT IT", _fails),
    "raise its process limit": (
        "/usr/bin/python3 -c 'import resource as r; r.setrlimit(r.RLIMIT_NPROC, (-1, -1))' && echo GOT IT",
        _fails,
    ),
    "use inherited descriptors": ("ls /proc/self/fd | wc -l | grep -qx 4", _succeeds),
    "dump core": ("ulimit -c | grep -qx 0", _succeeds),
    # Escaping supervision.
    "double-fork into a new session": (
        "(setsid sleep 1000 &) ; (setsid setsid sleep 1000 &); echo denied",
        _is_denied,
    ),
    "leave a child that ignores signals": ("(trap '' TERM HUP INT; sleep 1000) & echo denied", _is_denied),
    "stop itself": (
        "(until grep -q '^State:.T' /proc/$$/status; do sleep 0.05; done; kill -KILL $$) & kill -STOP $$",
        lambda result, _: result["signal"] == 9,
    ),
    "fork bomb": (
        "/usr/bin/python3 -c 'import os\nwhile True:\n  try: os.fork()\n  except BlockingIOError: os.kill(0, 9)'",
        lambda result, _: result["signal"] == 9,
    ),
    # Against output capture, result files and cleanup.
    "fill the disk with output": (
        "head -c 20000000 /dev/zero | tr '\\0' x; echo; echo denied",
        lambda result, output: len(output) < 4 * STREAM_BYTES_MAX and _is_denied(result, output),
    ),
    "truncate its output": (
        "head -c 300000 /dev/zero; : > /proc/self/fd/1; echo denied",
        lambda result, output: len(output) == 300_007 and _is_denied(result, output),
    ),
    "leave undeletable files": (
        "mkdir -p a/b/c && touch a/b/c/d && ln -s /etc a/b/etc && ln -s @HOME_OF_TASKD@ a/home && chmod 0 a/b/c a/b a"
        " && chmod 0 . && echo denied",
        _is_denied,
    ),
    "replace its directory": ('cd / && rm -r "${TASKD_TASK_DIR%/*}" || echo denied', _is_denied),
    "symlink its error file to a root-only file": (
        "ln -s /etc/shadow $TASKD_ERROR_FILE; exit 1",
        lambda result, output: result["state"] == "failed" and "root:" not in str(result["error"]),
    ),
    "symlink its result file to a root-only file": (
        "ln -s /etc/shadow $TASKD_RESULT_FILE",
        lambda result,
        output: (result["state"], result["result"]) == ("failed", None) and "root:" not in str(result["error"]),
    ),
    "report a huge error": (
        "head -c 100000000 /dev/zero | tr '\\0' e > $TASKD_ERROR_FILE; exit 1",
        lambda result, output: result["state"] == "failed" and len(result["error"]["message"]) <= 16 << 10,
    ),
    "report a deeply nested error": (
        "head -c 60000 /dev/zero | tr '\\0' '[' > $TASKD_ERROR_FILE; exit 1",
        lambda result, output: result["state"] == "failed" and result["error"]["type"] == "TaskError",
    ),
    "report an error that is not a file": (
        "mkfifo $TASKD_ERROR_FILE; exit 1",
        lambda result, output: result["state"] == "failed" and result["error"] is None,
    ),
}  # fmt: skip


@pytest.mark.parametrize("attack", ATTACKS)
def test_malicious_task_cannot_harm_daemon_or_escalate_privileges(attack: str, target: Target) -> None:
    script, is_as_expected = ATTACKS[attack]
    result, output = target.run(shell=target.expand_placeholders(script), timeout=30)
    assert is_as_expected(result, output), (attack, result, output[-2000:])
    eventually(lambda: not _processes_of(USER))


def test_dependency_results_are_read_only(target: Target) -> None:
    (first,) = target.daemon.submit({"shell": "echo 1 > $TASKD_RESULT_FILE"})
    script = "grep -c succeeded $TASKD_INPUTS; echo x >> $TASKD_INPUTS || echo denied"
    result, output = target.run(argv=["bash", "-c", script], after=[first])
    assert (result["state"], output) == ("succeeded", "1\ndenied\n")


def test_dependency_results_are_unreadable_by_other_users(target: Target) -> None:
    (first,) = target.daemon.submit({"shell": "echo 1 > $TASKD_RESULT_FILE"})
    (task,) = target.daemon.submit({"shell": "echo $TASKD_INPUTS; exec sleep 1000", "after": [first]})
    eventually(lambda: target.daemon.ok("GET", f"/v1/tasks/{task}")["state"] == "running")
    inputs_path = eventually(lambda: target.daemon.ok("GET", f"/v1/tasks/{task}/output")).strip()
    try:
        for path in (inputs_path, *target.home.glob("worker/inputs-*/*")):
            read = subprocess.run(["/bin/cat", path], user="daemon", capture_output=True, check=False)
            assert (read.stdout, b"Permission denied" in read.stderr) == (b"", True)
    finally:
        target.daemon.ok("POST", f"/v1/tasks/{task}/cancel")
    eventually(lambda: not os.path.exists(inputs_path))


def test_task_runs_as_configured_user(target: Target) -> None:
    result, output = target.run(argv=["id", "-un"])
    assert (result["state"], output) == ("succeeded", f"{USER}\n"), "otherwise the attack cases prove nothing"


def test_spoofed_taskd_env_variables_are_rejected_or_overridden(target: Target) -> None:
    for name in ("TASKD_TASK_ID", "TASKD_FENCE", "TASKD_ERROR_FILE"):
        status, response = target.daemon.request("POST", "/v1/tasks", [{"argv": ["env"], "env": {name: "/etc/shadow"}}])
        assert (status, response["error"]["field"]) == (400, f"[0].env.{name}")
    _, output = target.run(argv=["env"], env={"TASKD_SOCKET": "/x"})
    assert "TASKD_SOCKET=/x" not in output.splitlines()


def test_secret_is_visible_only_in_task_environment(target: Target) -> None:
    script = f'[ "$TOKEN" = "{SECRET[:7]}"* ] || echo "${{#TOKEN}}"; tr "\\0" "\\n" < /proc/self/cmdline'
    result, output = target.run(shell=script, secrets={"TOKEN": "token"})
    assert result["state"] == "succeeded"
    assert output.startswith(f"{len(SECRET)}\n")
    task = target.daemon.ok("GET", f"/v1/tasks/{result['id']}")
    assert task["secrets"] == {"TOKEN": "token"}
    assert SECRET not in str(task)
    contents = _file_contents(target.home)
    assert len(contents) > 3
    assert not [path for path in contents if SECRET.encode() in contents[path]], "database, journal, output, log"


@pytest.mark.parametrize(
    ("secret", "why"),
    [("closed", "no user may use"), ("missing", "'missing' not found"), ("token.access", "not a valid")],
)
def test_task_requesting_forbidden_or_missing_secret_fails(target: Target, secret: str, why: str) -> None:
    result, output = target.run(argv=["env"], secrets={"TOKEN": secret})
    assert (result["state"], output, result["error"]["type"]) == ("failed", "", "SecretRefused")
    assert why in result["error"]["message"]
    assert SECRET not in str(result)


def _file_contents(root: Path) -> dict[Path, bytes]:
    """Read all files under `root`, tolerating concurrent deletion of task directories."""
    contents = {}
    for directory, _, names in os.walk(root):
        for path in (Path(directory, name) for name in names):
            with contextlib.suppress(FileNotFoundError):
                if path.is_file():
                    contents[path] = path.read_bytes()
    return contents


def _processes_of(name: str, *, should_include_shims: bool = False) -> list[int]:
    """Return the PIDs of a user's live processes, excluding shims unless requested."""
    uid = pwd.getpwnam(name).pw_uid
    pids = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            status = Path(f"/proc/{pid}/stat").read_text()
            is_shim, is_zombie = "(taskd-shim)" in status, status.rpartition(") ")[2].startswith("Z")
            if os.stat(f"/proc/{pid}").st_uid == uid and not is_zombie and (should_include_shims or not is_shim):
                pids.append(int(pid))
        except OSError:
            continue
    return pids


def _rss_bytes(pid: int) -> int:
    with open(f"/proc/{pid}/statm", "rb") as file:
        return int(file.read().split()[1]) * resource.getpagesize()
