"""Tests `taskd exec`, `taskd run -t`, `--port` and `srun --pty`, with client, leader and task on separate nodes."""

import json
import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import chdir, closing
from pathlib import Path

import pytest

from taskd import Client
from taskd.client import Handle
from taskd.client.interactive.opening import StreamRefused, open_stream
from taskd.client.interactive.relay import relay_process
from taskd.client.transport import Transport
from taskd.transport.keyring import load_keys
from taskd.util.ipc.stream_frames import FrameKind
from tests.e2e.tmux import PROMPT, Tmux, tmux
from tests.support.cluster import Daemon, eventually
from tests.support.forwarding_ports import forwarded, taskd
from tests.support.replicas import Replicas, leader_at, replicas
from tests.support.runner_harness import descendants
from tests.support.slurm_users import environment_at

SHELL = 'env PS1="$(echo remote)> " bash --norc'
SIZE = 'echo size=$(stty size | tr " " x)'


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    with replicas(tmp_path_factory.mktemp("lab"), 2, 1) as cluster:
        eventually(lambda: any("files" in node["labels"] for node in cluster.head.ok("GET", "/v1/nodes")["nodes"]))
        yield cluster


@pytest.fixture
def client(lab: Replicas) -> Iterator[Client]:
    with Client(lab.schedulers[1].socket) as opened:
        yield opened


@pytest.fixture
def running(client: Client, tmp_path: Path) -> Iterator[Handle]:
    command = "touch marker; exec sleep 600"
    handle = client.with_options(env={"COLOUR": "green"}, cwd=str(tmp_path)).submit_command(command)
    eventually((tmp_path / "marker").exists)  # A task can be reported as running before its command has started.
    eventually(lambda: handle.info().state == "running")
    yield handle
    handle.cancel()


@pytest.fixture
def terminal(lab: Replicas, tmp_path: Path) -> Iterator[Tmux]:
    if not shutil.which("tmux"):
        pytest.skip("tmux is not installed")
    with tmux(tmp_path, {"TASKD_SOCKET": str(lab.schedulers[1].socket)}) as opened:
        opened.type("before=$(stty -g)")
        yield opened


def expect_exit(terminal: Tmux, exit_code: int) -> None:
    """Expect the local prompt again, with this exit code and the original terminal settings."""
    terminal.expect(rf"{PROMPT} *\n*\Z")
    terminal.type('echo code=$? same=$([ "$before" = "$(stty -g)" ] && echo yes)', f"code={exit_code} same=yes")


def test_exec_inherits_task_environment_and_behaves_like_pipe(lab: Replicas, running: Handle) -> None:
    data = os.urandom(20 << 20)
    script = "cat; echo $COLOUR $TASKD_TASK_ID $(ls marker) >&2; exit 7"
    argv = taskd(lab, "exec", running.id, "--", "sh", "-c", script)
    done = subprocess.run(argv, input=data, capture_output=True, check=False)
    assert (done.returncode, done.stderr.decode(), done.stdout == data) == (7, f"green {running.id} marker\n", True)
    missing = subprocess.run(
        taskd(lab, "exec", running.id, "nothing"), input="", capture_output=True, text=True, check=False
    )
    assert (missing.returncode, "nothing" in missing.stderr) == (127, True)
    assert f"entered task {running.id}" in (lab.head.home / "scheduler/audit.log").read_text()


def test_exec_process_is_killed_when_task_finishes_without_leftover_process_warning(
    lab: Replicas, client: Client, tmp_path: Path
):
    handle = client.submit_command(f"until [ -e {tmp_path}/end ]; do sleep 0.05; done")
    eventually(lambda: handle.info().state == "running")
    argv = taskd(lab, "exec", handle.id, "--", "sh", "-c", f"sleep 600 & touch {tmp_path}/end; wait")
    done = subprocess.run(argv, input="", capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (137, "taskd: the task has finished\n")
    assert handle.exception() is None
    assert not lab.head.ok("GET", f"/v1/tasks/{handle.id}")["attempts"][0].get("warnings")


def test_stalled_exec_client_applies_backpressure_with_bounded_daemon_memory(lab: Replicas, running: Handle) -> None:
    def memory_bytes() -> int:
        pids = [pid for daemon in lab.daemons for pid in (daemon.process.pid, *descendants(daemon.process.pid))]
        return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids) * 4096

    argv = taskd(lab, "exec", running.id, "--", "sh", "-c", "echo $$; exec cat /dev/zero")
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        counters = Path(f"/proc/{int(process.stdout.readline())}/io")
        before = memory_bytes()
        seen = [""]

        def has_stopped() -> bool:
            seen.append(counters.read_text())
            return len(seen) > 20 and len(set(seen[-20:])) == 1

        eventually(has_stopped)
        assert int(re.search(r"wchar: (\d+)", seen[-1])[1]) < 64 << 20
        assert memory_bytes() - before < 32 << 20
        assert process.stdout.read(100 << 20) == bytes(100 << 20)
        process.terminate()
    eventually(lambda: not counters.exists())


def test_exec_process_not_reading_stdin_exits_when_client_is_killed(lab: Replicas, running: Handle) -> None:
    argv = taskd(lab, "exec", running.id, "--", "sh", "-c", "echo $$; exec sleep 600")
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        remote = Path(f"/proc/{int(process.stdout.readline())}")
        os.set_blocking(process.stdin.fileno(), False)
        while select.select([], [process.stdin], [], 0.5)[1]:
            process.stdin.write(bytes(1 << 16))
        process.kill()
    eventually(lambda: not remote.exists())


def test_malformed_terminal_stream_frames_do_not_kill_task(lab: Replicas, running: Handle) -> None:
    with closing(Transport(str(lab.head.socket))) as transport:
        stream = open_stream(transport, running.id, kind="terminal", name="a", argv=["sh", "-c", "read a; exit 9"])
        stream.end.send(FrameKind.RESIZE, b"[" * 200_000)
        stream.end.send(FrameKind.DATA, b"\n")
        assert relay_process(stream, None, lambda kind, data: None) == 9
        with pytest.raises(StreamRefused):
            open_stream(transport, running.id, kind="nothing")


def test_shell_supports_resize_job_control_and_exit_code(terminal: Tmux) -> None:
    terminal.type("taskd run -- bash", "Add -t after `taskd run`")
    terminal.type("taskd run -t -- nothing", "nothing.*PATH|not found")
    assert "connection was lost" not in terminal.screen
    expect_exit(terminal, 127)
    terminal.type(f"taskd run -t -- {SHELL}", "remote>")
    terminal.type(SIZE, "size=40x100")
    terminal.run("resize-window", "-x", "90", "-y", "30")
    terminal.type(f'until [ "$(stty size)" = "30 90" ]; do :; done; {SIZE}', "size=30x90")
    terminal.type("sh -c 'echo begun$0; exec sleep 600' 1", "begun1")
    terminal.press("C-z")
    terminal.expect("Stopped")
    terminal.type("clear; fg", r"\A.*sleep 600.*\n+\Z")
    terminal.press("C-c")
    terminal.type("echo status=$?", "status=130")
    terminal.type("exit 3")
    expect_exit(terminal, 3)


@pytest.mark.skipif(not (shutil.which("vim") and shutil.which("top")), reason="vim or top is not installed")
def test_vim_top_and_python_repl_work_in_remote_terminal(terminal: Tmux, tmp_path: Path) -> None:
    terminal.type(f"taskd run -t -- vim -u NONE -N {tmp_path}/note", "^~")
    terminal.press("i", "grün", "Escape")
    terminal.expect("^grün")
    terminal.type(":wq")
    expect_exit(terminal, 0)
    assert (tmp_path / "note").read_text() == "grün\n"
    terminal.type("clear; taskd run -t -- top", "load average")
    terminal.press("q")
    expect_exit(terminal, 0)
    terminal.type(f"clear; taskd run -t -- {sys.executable}", ">>>")
    terminal.type("print(6 * 7); import time; time.sleep(600)", "^42")
    terminal.press("C-c")
    terminal.expect("KeyboardInterrupt")
    terminal.type("exit(5)")
    expect_exit(terminal, 5)


def test_run_with_terminal_prints_all_output_and_cancels_task_on_sigterm(terminal: Tmux, client: Client) -> None:
    terminal.type("taskd run -t -- seq 50000", "^50000")
    expect_exit(terminal, 0)
    terminal.type(f"clear; sh -c 'echo pid=$$; exec taskd run -t --name open -- {SHELL}'", "remote>")
    os.kill(int(re.search(r"pid=(\d+)", terminal.screen)[1]), signal.SIGTERM)
    expect_exit(terminal, 128 + signal.SIGTERM)
    (task,) = client.tasks(name="open")
    info = client.handle(task.id).info()
    assert (info.state, info.timeout, info.on_lost) == ("cancelled", 12 * 3600, "fail")


@pytest.mark.parametrize("way", ["run", "exec"])
def test_shell_survives_leader_kill_and_worker_restart(lab: Replicas, terminal: Tmux, running: Handle, way):
    terminal.type(f"taskd {'run -t' if way == 'run' else f'exec {running.id}'} -- {SHELL}", "remote>")
    terminal.type("kept=42; echo set$kept", "set42")
    lab.schedulers[0].kill()
    terminal.expect("connected again")
    terminal.type("clear; echo first$kept", "first42")
    lab.workers[0].signal(signal.SIGUSR2)
    lab.workers[0].wait_exit()
    lab.workers[0].start()
    terminal.expect("connected again")
    lab.schedulers[0].start()
    lab.wait_until_converged()
    terminal.type("echo second$kept", "second42")
    terminal.type("exit 4")
    expect_exit(terminal, 4)


def test_terminal_reports_lost_connection_and_reattaches(lab: Replicas, terminal: Tmux) -> None:
    terminal.type(f"taskd run -t -- {SHELL}", "remote>")
    children = descendants(lab.workers[0].process.pid)
    (file_server_pid,) = (pid for pid in children if b"fileserver" in Path(f"/proc/{pid}/cmdline").read_bytes())
    os.kill(file_server_pid, signal.SIGSTOP)
    terminal.expect("the connection was lost")
    os.kill(file_server_pid, signal.SIGCONT)
    terminal.expect("connected again; some keys or output may be lost")
    terminal.type("exit 4")
    expect_exit(terminal, 4)


def test_exec_waits_for_task_to_start(lab: Replicas, client: Client, tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(os.urandom(30 << 20))
    with chdir(tmp_path):
        handle = client.with_options(send=["large"]).submit_command("sleep 600")
    assert subprocess.check_output(taskd(lab, "exec", handle.id, "ls"), input=b"") == b"large\n"
    handle.cancel()


def fetch(url: str) -> bytes | None:
    try:
        with urllib.request.urlopen(url) as response:
            return response.read()
    except OSError:
        return None


def test_port_forwarding_serves_http_and_resets_connection_if_tunnel_breaks(lab: Replicas, tmp_path: Path) -> None:
    content = os.urandom(30 << 20)
    (tmp_path / "large").write_bytes(content)
    server = (sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "--directory", str(tmp_path), "{port}")
    with forwarded(lab, tmp_path, *server) as address:
        assert (eventually(lambda: fetch(address + "large")) == content) is True
        with socket.create_connection(("127.0.0.1", int(address.split(":")[2][:-1]))) as connection:
            connection.sendall(b"GET /large HTTP/1.0\r\n\r\n")
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)
            lab.workers[0].ok("POST", "/v1/node/reload")  # Restarts its file server.
            with pytest.raises(ConnectionResetError), connection.makefile("rb") as response:
                response.read()
        eventually(lambda: fetch(address))


RESETTING_SERVER = """
import socket, struct, sys
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
first, _ = listener.accept()
first.recv(1)
first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
first.close()
second, _ = listener.accept()
second.sendall(bytes(3_000_000))
"""


def test_port_forwarding_propagates_tcp_reset_and_delivers_data_sent_before_exit(lab: Replicas, tmp_path: Path) -> None:
    with forwarded(lab, tmp_path, sys.executable, "-c", RESETTING_SERVER, "{port}") as address:
        endpoint = ("127.0.0.1", int(address.split(":")[2][:-1]))
        with socket.create_connection(endpoint) as connection:
            connection.sendall(b".")
            with pytest.raises(ConnectionResetError):
                connection.recv(1)
        with socket.create_connection(endpoint) as connection, connection.makefile("rb") as response:
            assert len(response.read()) == 3_000_000


def test_srun_pty_provides_terminal(lab: Replicas, tmp_path: Path) -> None:
    if not shutil.which("tmux"):
        pytest.skip("tmux is not installed")
    with tmux(tmp_path, environment_at(lab.schedulers[1])) as terminal:
        terminal.type("before=$(stty -g)")
        terminal.type(f"srun --pty {SHELL}", "remote>")
        terminal.type("echo job=$SLURM_JOB_ID step=$SLURM_STEP_ID $(srun echo inner)", r"job=\d+ step=0 inner")
        terminal.type("exit 6")
        expect_exit(terminal, 6)
        terminal.type(f"clear; srun --pty {sys.executable}", ">>>")
        terminal.press("C-c")
        terminal.expect("KeyboardInterrupt")
        terminal.type("exit(2)")
        expect_exit(terminal, 2)


def test_worker_key_cannot_exec_into_task_submitted_with_scheduler_key(lab: Replicas, running: Handle, tmp_path: Path):
    load_keys(lab.key).for_workers().save(tmp_path / "worker.key")
    join = [word for address in lab.addresses for word in ("--join", address)]
    thief = Daemon(
        tmp_path / "thief", tmp_path / "worker.key", "worker", *join, env=lab.env | {"TASKD_WORKER_TYPES": "http"}
    )
    thief.start()
    try:
        eventually(lambda: leader_at(thief))
        status, response = thief.request("POST", f"/v1/tasks/{running.id}/streams")
        assert (status, "on a machine with a scheduler" in response["error"]["message"]) == (403, True)
    finally:
        thief.stop()


def test_allow_exec_false_disables_exec_and_terminals(tmp_path: Path) -> None:
    with replicas(tmp_path, 1, 1, env={"TASKD_WORKER_ALLOW_EXEC": "false"}) as cluster:
        command, shell = cluster.head.submit({"argv": ["sleep", "600"]}, {"argv": ["sh"], "terminal": True})
        eventually(lambda: cluster.head.ok("GET", f"/v1/tasks/{command}")["state"] == "running")
        status, response = cluster.head.request("POST", f"/v1/tasks/{command}/streams")
        assert (status, "allow_exec" in response["error"]["message"]) == (403, True)
        assert "exec" in json.dumps(cluster.head.ok("GET", f"/v1/tasks/{shell}/explain"))
        cluster.head.ok("POST", "/v1/tasks/cancel", {"ids": [command]})


def test_exec_and_run_in_background_process_group_do_not_take_over_terminal(
    lab: Replicas, running: Handle, terminal: Tmux
) -> None:
    """In a script, `timeout` starts its command in a process group that does not own the terminal."""
    echo = shlex.join(taskd(lab, "exec", running.id, "--", "sh", "-c", "cat; echo hel''lo"))
    terminal.type(shlex.join(["sh", "-c", f"timeout 60 {echo}; echo exec=$?"]), r"hello\s+exec=0")
    run = shlex.join(taskd(lab, "run", "-t", "--", "true"))
    terminal.type(shlex.join(["sh", "-c", f"timeout 60 {run}; echo run=$?"]), r"(?s)foreground.*run=2")
