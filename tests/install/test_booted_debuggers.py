"""Under the system service, debuggers, profilers and sanitizers work as in a shell, but only on the owner's tasks."""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gate import NOT_APPLICABLE
from tests.support.installed import as_user, machine_with_service
from tests.support.machine import PACKAGES, Machine
from tests.support.package_index import write_files

pytestmark = pytest.mark.timeout(1200)  # The first run downloads Debian.

# gdb needs Boost through a virtual package, which debootstrap does not resolve.
TOOL_PACKAGES = "gdb,libboost-regex1.74.0,strace,valgrind,linux-perf,gcc,libc6-dev"
FILES = {
    "empty.c": "int main(void) { return 0; }",
    "leak.c": "#include <stdlib.h>\nint main(void) { for (int i = 0; i < 9; i++) malloc(7); }",
    "crash.c": "void broken(void) { *(int *)0 = 1; }\nint main(void) { broken(); }",
    "call.c": """
        #include <errno.h>
        #include <stdio.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        int main(void) { syscall(CALL, -1, 0, 0, 0); puts(errno == EPERM ? "refused" : "permitted"); }
    """,
    "silent_server.py": """
import signal, socket
connection = socket.create_server(("127.0.0.1", 8000)).accept()
open("/run/called", "w")
signal.pause()
""",
    "tracer.py": Path(__file__).with_name("tracer.py").read_text(),
}
# For each tool: a command, and a substring of its expected output.
TOOLS = {
    "gdb": ("gcc -g /mnt/crash.c && gdb -batch -ex run -ex backtrace ./a.out", "#0  broken ()"),
    "gdb without random addresses": ("gdb -batch -ex run --args cat /proc/self/personality", "00040000"),
    "strace": ("strace -f --seccomp-bpf -e trace=chdir sh -c '(cd /usr)'", 'chdir("/usr")'),
    "AddressSanitizer": ("gcc -fsanitize=address /mnt/empty.c && setarch -R ./a.out && echo clean", "clean"),
    "LeakSanitizer": ("gcc -fsanitize=leak /mnt/leak.c && setarch -R ./a.out", "detected memory leaks"),
    "ThreadSanitizer": ("gcc -fsanitize=thread /mnt/empty.c && setarch -R ./a.out && echo clean", "clean"),
    "valgrind": ("gcc /mnt/leak.c && valgrind ./a.out", "definitely lost: 63 bytes"),
    "perf": ("perf record -o data -e task-clock python3 -c 'sum(range(10**7))' && perf report -i data", "# Samples"),
    **{
        call: (f"gcc -DCALL=SYS_{call} /mnt/call.c && ./a.out", "permitted")
        for call in ("mincore", "pidfd_getfd", "pkey_alloc", "seccomp", "landlock_create_ruleset")
    },
}


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    shared = tmp_path_factory.mktemp("machine") / "shared"
    write_files(shared, FILES)
    with machine_with_service(shared, f"{PACKAGES},{TOOL_PACKAGES}") as booted:
        yield booted


def start_sleeper(machine: Machine, user: str, name: str) -> str:
    """Start a task that sleeps forever, and return its PID."""
    machine.run(as_user(user, f"taskd submit --name {name} -- sh -c 'echo $$; exec sleep infinity'"))
    return machine.until(as_user(user, f"taskd logs {name} | grep -Ex '[0-9]+'"))


def access_methods_in_shell(machine: Machine) -> list[str]:
    """Return the methods by which a shell can access another process of the same user. They depend on kernel
    settings.
    """
    found = machine.run(as_user("anna", "sleep infinity & python3 /mnt/tracer.py $!; kill $!"))
    (methods,) = json.loads(found).values()
    return methods


@pytest.mark.parametrize("tool", TOOLS)
def test_debugging_tool_works_in_task_as_in_shell(machine: Machine, tool: str) -> None:
    command, expected = TOOLS[tool]
    script = f"exec 2>&1; {command}; true"
    shell_output = machine.run(as_user("anna", script))
    if "perf_event_paranoid setting is" in shell_output:
        pytest.skip(NOT_APPLICABLE + "this kernel permits perf only to root")
    assert expected in shell_output
    assert expected in machine.run(as_user("anna", f"taskd run --shell {shlex.quote(script)}"))


def test_gdb_attaches_to_running_task(machine: Machine) -> None:
    if "ptrace" not in access_methods_in_shell(machine):
        pytest.skip(NOT_APPLICABLE + "this kernel lets a debugger trace only its own children")
    pid = start_sleeper(machine, "anna", "stuck")
    assert "#0 " in machine.run(as_user("anna", f"taskd exec stuck -- gdb -batch -ex backtrace -p {pid}"))
    machine.run(as_user("anna", "taskd cancel stuck"))
    machine.until(f"test ! -e /proc/{pid}")


def test_task_can_trace_only_tasks_of_same_owner(machine: Machine) -> None:
    same_user_pid = start_sleeper(machine, "anna", "own")
    other_user_pid = start_sleeper(machine, "bert", "foreign")
    machine.run("systemd-run python3 /mnt/silent_server.py")
    machine.run(as_user("anna", "taskd submit --retries 9 --http http://127.0.0.1:8000/"))
    machine.until("test -e /run/called")

    # The shell's parent is the shim of the tracer itself.
    script = "exec python3 /mnt/tracer.py $PPID $(find /sys/fs/cgroup/taskd* -name cgroup.procs | xargs cat)"
    methods = json.loads(machine.run(as_user("anna", f"taskd run --shell {shlex.quote(script)}")))

    main_pids = machine.run("systemctl show --property=MainPID --value taskd-tasks taskd@worker taskd@scheduler")
    shims = machine.run(f"cut -d ' ' -f 4 /proc/{same_user_pid}/stat /proc/{other_user_pid}/stat")
    caller = machine.run("grep -ls 'runner[.]http_program' /proc/[0-9]*/cmdline | cut -d / -f 3")
    assert {other_user_pid, caller, *shims.split(), *main_pids.split()} < methods.keys()
    assert {pid: found for pid, found in methods.items() if found} == {same_user_pid: access_methods_in_shell(machine)}


def test_task_cannot_gain_privileges(machine: Machine) -> None:
    status = machine.run(as_user("anna", "taskd run -- grep -E 'CapPrm|NoNewPrivs' /proc/self/status"))
    assert status.split() == ["CapPrm:", "0" * 16, "NoNewPrivs:", "1"]
    assert "not permitted" in machine.fails(as_user("anna", "taskd run -- unshare --user true"))
