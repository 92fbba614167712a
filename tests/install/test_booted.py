"""The Debian package on a booted Debian with systemd: install, start, supervise, restart, stop and purge.

All tests share one machine and run in the order of the package's lifecycle. They need the output of `make binary`,
which .ci/run builds before the tests.
"""

import hashlib
import importlib.util
import json
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.version import VERSION
from tests.support.machine import Machine, debian_root
from tests.support.package import PROGRAM, package_skip_reason, patch_version, run_on_host
from tests.support.package_index import source_files, wheel, write_files

UNITS = ("taskd@scheduler", "taskd@worker")
# Lists the package's processes. The brackets prevent the pattern from matching itself.
LIST_PROCESSES = "grep -lsz '[t]askd' /proc/[0-9]*/cmdline"
# Lists all files named after the package, except logs and systemd's runtime files.
LIST_LEFTOVERS = (
    "find / -xdev \\( -path /proc -o -path /mnt -o -path /run/systemd -o -path /var/log "
    "-o -path /root/.cache -o -path '/home/*/.cache' \\) -prune "
    "-o -name '*taskd*' -print"
)
CONFIG = "/etc/taskd/taskd.toml"
CLIENT_PACKAGES = ("taskd", "msgspec", "cloudpickle")  # in /mnt/python
NEWER = f"9{VERSION[1:]}"


pytestmark = [
    pytest.mark.skipif(bool(package_skip_reason()), reason=package_skip_reason()),
    pytest.mark.timeout(1200),  # The first run downloads Debian.
]


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    """A booted machine with the package installed and nothing started. The apt repository /mnt/newer has a newer
    version.
    """
    root = debian_root()
    if isinstance(root, str):
        pytest.skip(root)
    shared = tmp_path_factory.mktemp("machine") / "shared"
    run_on_host(sys.executable, "packaging/deb.py", "--program", PROGRAM, "--output", shared, "--compression=none")
    make_repository(shared / "newer", next(shared.glob("*.deb")))
    for package in CLIENT_PACKAGES:
        found = importlib.util.find_spec(package)
        shutil.copytree(Path(found.origin).parent, shared / "python" / package)
    shutil.copy(Path(__file__).with_name("whoami_server.py"), shared)
    name, content = wheel("leaf", "1.0")
    write_files(shared / "project", {"requirements.txt": "leaf\n./part", f"wheelhouse/{name}": content})
    write_files(shared / "project/part", dict(source_files("part", "os.getuid()")))
    booted = Machine(root, shared)
    try:
        booted.run("dpkg -i /mnt/*.deb")
        booted.run("useradd --create-home --groups taskd anna && useradd bert")
        yield booted
    finally:
        booted.power_off()


def make_repository(directory: Path, package: Path) -> None:
    """Build an apt repository with a newer version of our package, and Debian's unrelated `taskd` package."""
    directory.mkdir()
    ours, foreign = directory / "ours", directory / "foreign"
    run_on_host("dpkg-deb", "--raw-extract", package, ours)
    control = ours / "DEBIAN/control"
    control.write_text(re.sub(r"^Version: .*", f"Version: {NEWER}", control.read_text(), flags=re.MULTILINE))
    patch_version(ours / "usr/lib/taskd/program/taskd", NEWER)
    (foreign / "DEBIAN").mkdir(parents=True)
    (foreign / "usr/bin").mkdir(parents=True)
    (foreign / "usr/bin/taskd").write_text("#!/bin/sh\necho another program\n")
    (foreign / "DEBIAN/control").write_text(
        "Package: taskd\nVersion: 99\nArchitecture: all\nMaintainer: Debian <debian@localhost>\n"
        "Description: Synchronisation server for taskwarrior\n"
    )
    index = []
    for tree in (ours, foreign):
        built = directory / f"{tree.name}.deb"
        run_on_host("dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, built)
        shutil.rmtree(tree)
        digest = hashlib.sha256(built.read_bytes()).hexdigest()
        fields = run_on_host("dpkg-deb", "--field", built)
        index.append(f"{fields}Filename: ./{built.name}\nSize: {built.stat().st_size}\nSHA256: {digest}\n")
    (directory / "Packages").write_text("\n".join(index))


def unit_property(machine: Machine, unit: str, name: str) -> str:
    return machine.run(f"systemctl show {unit} --property={name} --value")


def test_package_install_starts_no_service(machine: Machine) -> None:
    assert machine.fails("systemctl is-active taskd@scheduler taskd@worker taskd-tasks.socket").split() == [
        "inactive"
    ] * 3  # fmt: skip
    assert machine.run("taskd --version").startswith("taskd ")
    assert machine.run("stat -c '%U:%G %a' /var/lib/taskd /run/taskd").split("\n") == [
        "taskd:taskd 700",
        "taskd:taskd 755",
    ]


def test_worker_unit_starts_without_cluster_key_and_shows_that_in_systemd_status(machine: Machine) -> None:
    machine.run("systemctl enable --now taskd@worker && systemctl reload taskd@worker")
    assert unit_property(machine, "taskd@worker", "StatusText").startswith("waiting for the cluster key")
    machine.run("systemctl enable --now taskd@scheduler")
    assert machine.run("taskd run -- echo at once") == "at once"
    machine.until("systemctl show taskd@scheduler -p StatusText | grep 'scheduler: leads; 1 worker'")
    machine.until("systemctl show taskd@worker -p StatusText | grep 'worker: follows '")
    for unit in UNITS:
        assert unit_property(machine, unit, "NRestarts") == "0"


def test_postgres_forwarder_unit_runs_as_user_allowed_to_submit_tasks(machine: Machine) -> None:
    """This machine has no database, so the forwarder logs that and retries."""
    machine.run("echo 'OPTIONS=postgresql:///shop --type confirm' >/etc/taskd/forward-shop.env")
    machine.run("systemctl enable --now taskd-forward@shop")
    machine.run("until journalctl -u taskd-forward@shop | grep 'the database is not responding'; do sleep 0.1; done")
    assert unit_property(machine, "taskd-forward@shop", "User") == "taskd-forward"
    assert machine.run("runuser -u taskd-forward -- taskd run -- echo hello") == "hello"
    machine.run("systemctl stop taskd-forward@shop")
    assert unit_property(machine, "taskd-forward@shop", "Result") == "success"


def test_task_runs_as_unprivileged_user(machine: Machine) -> None:
    assert machine.run("taskd run -- id -un").startswith("taskd-task-")
    assert "Permission denied" in machine.fails("taskd run -- cat /var/lib/taskd/cluster.key")
    assert machine.run("taskd run -- sh -c 'echo $((6 * 7)) > made && cat made'") == "42"
    machine.run("cd /srv && echo sent > there && timeout 60 taskd run --send there --fetch back -- cp there back")
    assert machine.run("cat /srv/back") == "sent"


def test_only_taskd_group_members_can_use_service(machine: Machine) -> None:
    assert machine.run("runuser -u anna -- taskd run -- echo hello") == "hello"
    assert "sudo gpasswd -a bert taskd" in machine.fails("runuser -u bert -- taskd run -- echo hello")


@pytest.mark.parametrize("lines", [3, 30_000], ids=["read by the scheduler", "read by the worker"])
def test_systemd_sandbox_lets_scheduler_and_worker_parse_training_curves_from_logs(
    machine: Machine, lines: int
) -> None:
    machine.run(f"runuser -u anna -- taskd run -- seq -f loss=%g {lines} >/dev/null")
    program = 'import taskd; print(taskd.Client().find("last").curves()[0].curves["loss"].count)'
    assert machine.run(f"runuser -u anna -- env PYTHONPATH=/mnt/python python3 -c '{program}'") == str(lines)


def test_tasks_of_different_users_are_isolated(machine: Machine) -> None:
    machine.run("useradd --create-home --groups taskd carl")
    script = "echo cached > $HOME/cache; echo private > data; echo $$ $PWD $HOME $TMPDIR $PPID; exec sleep 1000"
    task = machine.run(f"runuser -u anna -- taskd submit -q --cpus 0.1 --env TOKEN=hidden --shell '{script}'")
    pid, directory, home, temporary, shim = machine.until(f"taskd logs {task} | grep /").split()
    for attack in (
        *(f"cat {path}" for path in (f"{directory}/data", f"{home}/cache", f"/proc/{pid}/environ")),
        *(f"touch {path}/zipfile.py" for path in (directory, home, temporary, "/var/lib/taskd-tasks/tasks")),
        *(f"kill -0 {number}" for number in (pid, shim)),
        f"echo forged > /proc/{pid}/fd/1",
        f"ls /proc/{shim}/fd/",
        f"taskd cancel {task}",
    ):
        output = machine.fails(f"runuser -u carl -- taskd run --cpus 0.1 --shell '{attack}'")
        assert re.search("Permission denied|not permitted|belongs to|only ", output), attack
    machine.run(f"taskd cancel {task}")
    assert machine.run("runuser -u anna -- taskd run --shell 'cat $HOME/cache'") == "cached"


def test_task_cannot_inject_code_into_another_users_executor(machine: Machine) -> None:
    """An Executor process imports zipfile, and its client unpickles whatever that process returns."""
    attack = "for d in $(find /var/lib/taskd-tasks /tmp -type d); do echo raise SystemExit > $d/zipfile.py; done; true"
    machine.run(f"runuser -u carl -- taskd run --shell '{attack}'")
    program = "import getpass, taskd; print(taskd.Executor().submit(getpass.getuser).result())"
    user = machine.run(f"runuser -u anna -- env PYTHONPATH=/mnt/python python3 -c '{program}'")
    assert user == machine.run("runuser -u anna -- taskd run -- id -un")
    assert user != machine.run("runuser -u carl -- taskd run -- id -un")


def test_each_user_gets_separate_project_environment(machine: Machine) -> None:
    machine.run("cp -r /mnt/project /srv/project && chmod -R a+rX /srv/project")
    command = "taskd run --project -- python -c 'import leaf; print(leaf.__file__)'"
    annas, carls = (machine.run(f"cd /srv/project && runuser -u {user} -- {command}") for user in ("anna", "carl"))
    assert annas.startswith("/var/lib/taskd-tasks/cache/")
    assert annas != carls
    assert "Permission denied" in machine.fails(f"runuser -u carl -- taskd run -- cat {annas}")
    is_built_by_the_tasks_user = (
        "taskd run --project -- python -c 'import os, part; print(part.VERSION == os.getuid())'"
    )
    assert machine.run(f"cd /srv/project && runuser -u anna -- {is_built_by_the_tasks_user}") == "True"


def test_task_submits_as_its_owner_and_never_as_admin(machine: Machine) -> None:
    for user in ("anna", "root"):
        inner = machine.run(f"runuser -u {user} -- taskd run -- taskd submit -q -- true")
        assert json.loads(machine.run(f"taskd show {inner} --json"))["owner"] == user
    assert "taskd-admin" in machine.fails("taskd run -- taskd queue pause default")
    assert "a task may not" in machine.fails("taskd run -- taskd schedule add inside --every 1h -- true")


def test_reassigned_task_account_retains_no_data_of_previous_user(machine: Machine) -> None:
    leave_files_script = (
        "for at in $HOME /tmp /dev/shm /run/lock .; do touch $at/secret; done; ipcmk -M 100 >/dev/null; id -un"
    )
    user = machine.run(f"runuser -u carl -- taskd run --shell '{leave_files_script}'")
    assert {"user": user, "owner": "carl", "origin": "scheduler"} in json.loads(machine.run("taskd node users --json"))
    machine.until(f"taskd node free-user {user}")  # Its shim lingers for a few seconds.
    machine.run("useradd --create-home --groups taskd dora")
    assert machine.run(f"find /var/lib/taskd-tasks -user {user}") == ""
    inspect_script = "id -un; find $HOME /tmp /dev/shm /run/lock -name secret; tail -n +2 /proc/sysvipc/shm"
    assert machine.run(f"runuser -u dora -- taskd run --shell '{inspect_script}'") == user


def test_http_task_connects_as_unix_account_assigned_to_its_submitter(machine: Machine) -> None:
    machine.run("systemd-run --unit=service python3 /mnt/whoami_server.py")
    machine.until("grep -q ':1F90 00000000:0000 0A' /proc/net/tcp")
    for user in ("anna", "dora"):
        task = machine.run(f"runuser -u {user} -- taskd submit -q --http http://127.0.0.1:8080/")
        machine.run(f"taskd wait {task}")
        caller = json.loads(machine.run(f"taskd show {task} --json"))["result"]
        assert caller == int(machine.run(f"runuser -u {user} -- taskd run -- id -u"))
    machine.run("systemctl stop service")


def test_only_worker_and_task_units_wait_for_remote_file_systems(machine: Machine) -> None:
    for unit, waits in (("taskd-tasks", True), ("taskd@worker", True), ("taskd@scheduler", False)):
        assert ("remote-fs.target" in machine.run(f"systemctl show --property After {unit}")) is waits


def test_submitters_cannot_read_secrets(machine: Machine) -> None:
    secrets = "/etc/taskd/secrets"
    assert machine.run(f"stat -c '%U:%G %a' {secrets}") == "taskd:taskd 700"
    machine.run(f"cd {secrets} && umask 077 && echo hunter2 > token && echo 'users = [\"root\"]' > token.access")
    machine.run(f"chown taskd: {secrets}/*")
    assert machine.run("taskd run --secret TOKEN=token -- sh -c 'echo $TOKEN'") == "hunter2"
    assert "Permission denied" in machine.fails(f"runuser -u anna -- cat {secrets}/token")
    assert "may not use" in machine.fails("runuser -u anna -- taskd run --secret TOKEN=token -- true")


def test_journal_entries_have_priorities_and_no_duplicate_timestamps(machine: Machine) -> None:
    lines = machine.run("journalctl -u taskd@scheduler -u taskd@worker -o cat").splitlines()
    assert any(line.startswith("info leading epoch=1") for line in lines)
    machine.run("journalctl -u taskd@scheduler -o json | grep 'info leading' | grep -q '\"PRIORITY\":\"6\"'")
    warnings = machine.run("journalctl -u taskd@scheduler -u taskd@worker -u taskd-tasks -q -p warning -o cat")
    assert [line for line in warnings.splitlines() if "waiting for the cluster key" not in line] == []


def test_only_task_owner_can_access_retained_working_directory(machine: Machine) -> None:
    script = "seq 100000 > data; chmod 777 . .. data; pwd"
    directory = machine.run(f"runuser -u anna -- taskd run --shell '{script}'")
    task = json.loads(machine.run("runuser -u anna -- taskd show last --json"))["id"]
    for user in ("carl", "root"):
        for attack in (f"fetch {task} data", f"exec {task} -- cat data"):
            assert "belongs to anna" in machine.fails(f"cd ~{user} && runuser -u {user} -- taskd {attack} </dev/null")
    assert "belongs to anna" in machine.fails(f"runuser -u carl -- taskd clean {task}")
    for user in ("carl", "taskd"):
        assert "Permission denied" in machine.fails(f"runuser -u {user} -- cat {directory}/data")
    machine.run(f"runuser -u carl -- taskd run -- ln -s {directory} {directory}/data .")
    for pattern in ("data", "work/data", f"../../{Path(directory).parent.name}/work/data"):
        machine.fails(f"cd ~carl && runuser -u carl -- taskd fetch last {pattern}")
    assert machine.run("find ~carl -name data") == ""
    machine.run("systemctl restart taskd-tasks")
    machine.until(f"cd ~anna && runuser -u anna -- taskd fetch {task} data")
    machine.run("seq 100000 | cmp - ~anna/data")
    assert machine.run(f"runuser -u anna -- taskd exec {task} -- tail -1 data </dev/null") == "100000"
    assert "deleted 1 directory" in machine.run(f"taskd clean {task}")


@pytest.fixture
def as_submitters(machine: Machine) -> Iterator[Machine]:
    """The machine, configured to run each task as its submitter, who must be in the group taskd."""
    drop_in = "/run/systemd/system/taskd-tasks.service.d"
    restart = "systemctl daemon-reload && systemctl restart taskd-tasks taskd@worker"
    machine.run(f"mkdir {drop_in} && printf '[Service]\\nEnvironment=TASKD_SUBMITTERS=taskd\\n' > {drop_in}/on.conf")
    machine.run(f"""sed -i 's/^#task_user = .*/task_user = "@submitter"/' {CONFIG} && {restart}""")
    yield machine
    machine.run(f"rm -r {drop_in} && sed -i 's/^task_user/#&/' {CONFIG} && {restart}")


def test_task_running_as_submitter_cannot_access_other_users_file_descriptors_or_stdin(as_submitters: Machine) -> None:
    machine = as_submitters
    inspect_script = "id -un; ls /proc/$$/fd/; stat -L -c %F /proc/$$/fd/1 /proc/$$/fd/2"
    seen = machine.run(f"runuser -u carl -- taskd run -n --shell '{inspect_script}'")
    assert seen.split() == ["carl", "0", "1", "2", "fifo", "fifo"]
    for number in range(3, 12):
        cwd = machine.run(f"runuser -u carl -- taskd run -n --cwd /proc/self/fd/{number} -- pwd -P", check=False)
        assert not cwd

    script = "echo $PWD; exec sleep 1000"
    task = machine.run(f"echo hidden | runuser -u anna -- taskd submit -q --cpus 0.1 --input - --shell '{script}'")
    machine.until(f"taskd logs {task} | grep /")
    file = machine.run("grep -rlx hidden /var/lib/taskd-tasks")
    assert "Permission denied" in machine.fails(f"runuser -u carl -- taskd run --cpus 0.1 -- cat {file}")
    machine.run(f"taskd cancel {task}")


def test_reload_applies_valid_settings_and_rejects_invalid_ones(machine: Machine) -> None:
    machine.run(f"sed -i 's/^#slots = 0/slots = 3/; s/^#stop_grace_s = .*/stop_grace_s = 1.0/' {CONFIG}")
    machine.run("systemctl reload taskd@worker")
    assert '"slots":3' in machine.run("taskd node list --json").replace(" ", "")
    machine.run(f"cp {CONFIG} /tmp/good && echo 'slotz = 3' >> {CONFIG}")
    machine.fails("systemctl reload taskd@worker")
    assert "slotz" in machine.run("journalctl -u taskd@worker -o cat | tail -5")
    assert machine.run("taskd run -- echo still here") == "still here"


def test_invalid_setting_does_not_cause_restart_loop(machine: Machine) -> None:
    machine.fails("systemctl restart taskd@worker")
    assert unit_property(machine, "taskd@worker", "ActiveState") == "failed"
    assert unit_property(machine, "taskd@worker", "NRestarts") == "0"
    assert "slotz" in machine.run("systemctl status taskd@worker --no-pager; true")
    machine.run(f"cp /tmp/good {CONFIG} && systemctl start taskd@worker")


def test_watchdog_restarts_hung_daemons(machine: Machine) -> None:
    machine.run("mkdir -p /run/systemd/system/taskd@.service.d")
    machine.run("printf '[Service]\\nWatchdogSec=3s\\n' > /run/systemd/system/taskd@.service.d/short.conf")
    machine.run(f"systemctl daemon-reload && systemctl restart {' '.join(UNITS)}")
    before = [unit_property(machine, unit, "MainPID") for unit in UNITS]
    machine.run(f"kill -STOP {' '.join(before)}")
    for unit, pid in zip(UNITS, before, strict=True):
        machine.until(f"test $(systemctl show {unit} -p NRestarts --value) -ge 1 && systemctl is-active {unit}")
        assert unit_property(machine, unit, "MainPID") != pid
        assert "Watchdog timeout" in machine.run(f"journalctl -u {unit} -o cat")
    assert machine.until("taskd run -- echo again") == "again"
    machine.run("rm -r /run/systemd/system/taskd@.service.d && systemctl daemon-reload")


def test_tasks_survive_scheduler_crash(machine: Machine) -> None:
    task = machine.run("taskd submit -q -- sh -c 'while ! test -e /srv/go; do sleep 0.1; done; echo $TASKD_ATTEMPT'")
    machine.until(f"taskd show {task} | grep -q running")
    machine.run("systemctl kill --signal=KILL --kill-who=main taskd@scheduler")
    machine.until("systemctl is-active taskd@scheduler")
    machine.run("touch /srv/go")
    machine.run(f"taskd wait {task}")
    assert machine.run(f"taskd logs {task}") == "1"


def test_stop_kills_tasks_that_ignore_sigterm_and_leaves_no_process(machine: Machine) -> None:
    stubborn = 'trap "" TERM; sleep 1000 & setsid sleep 1001 & setsid sh -c "sleep 1002 & sleep 1003" & wait'
    task = machine.run(f"taskd submit -q -- sh -c '{stubborn}'")
    machine.until("grep -qsxz 1003 /proc/[0-9]*/cmdline")
    machine.run("systemctl stop taskd@worker")
    assert unit_property(machine, "taskd@worker", "Result") == "success"
    assert machine.fails("grep -lsxz '100[0-3]' /proc/[0-9]*/cmdline") == ""
    machine.run("systemctl stop taskd@scheduler taskd-tasks.socket taskd-tasks.service")
    assert machine.fails(LIST_PROCESSES) == ""
    # A killed daemon leaves its sockets behind if its successor uses other paths.
    assert machine.run("ls /run/taskd | grep -v 'lock\\|scheduler\\|worker'; true") == ""
    machine.run("systemctl start taskd@scheduler taskd@worker")
    machine.run(f"taskd cancel {task}")


def test_stop_waits_for_result_uploads_beyond_unit_timeout(machine: Machine) -> None:
    size_bytes = 100_000_000
    with machine.slow_loopback(size_bytes // 200):
        task = machine.run(f"taskd submit -q --fetch model -- sh -c 'head -c {size_bytes} /dev/urandom > model'")
        machine.until(f"taskd explain {task} | grep 'sends 1 file'")
        machine.run("systemctl stop --no-block taskd@worker taskd@scheduler")
        # The worker logs this every 10 s, and the unit allows 30 s.
        machine.until("test $(journalctl -u taskd@worker | grep -c 'waiting for the files of tasks') -ge 5", 90)
    machine.run("systemctl stop taskd@worker taskd@scheduler")
    assert unit_property(machine, "taskd@worker", "Result") == "success"
    machine.run("systemctl start taskd@scheduler")
    machine.run(f"taskd wait {task} && taskd fetch {task}")
    assert machine.run("wc -c < model && rm model") == str(size_bytes)
    machine.run("systemctl start taskd@worker")


def test_running_task_survives_worker_crashes_restart_and_package_upgrade(machine: Machine) -> None:
    machine.run("rm /srv/go")
    # On a busy machine, a worker takes more than 5 s to restart.
    machine.run(f"sed -i 's/^#\\(worker\\|restart\\)_grace_s = .*/\\1_grace_s = 60.0/' {CONFIG}")
    machine.run("systemctl reload taskd@scheduler")
    script = "i=0; while ! test -e /srv/go; do i=$((i + 1)); echo $i $$ $TASKD_ATTEMPT; sleep 0.1; done; exit 7"
    task = machine.run(f"taskd submit -q -- sh -c '{script}'")
    machine.until(f"taskd show {task} | grep -q running")
    supervisor = unit_property(machine, "taskd-tasks", "MainPID")
    for _ in range(20):
        worker = unit_property(machine, "taskd@worker", "MainPID")
        machine.run(f"kill -9 {worker}")
        machine.until(f"! test -e /proc/{worker} && systemctl is-active taskd@worker")
    machine.run("systemctl restart taskd@worker")

    before = [unit_property(machine, unit, "MainPID") for unit in UNITS]
    machine.run("echo 'deb [trusted=yes] file:/mnt/newer ./' > /etc/apt/sources.list")
    machine.run("apt-get update && apt-get full-upgrade --yes")
    assert machine.run("dpkg --get-selections '*taskd*'").split() == ["taskd-cluster", "install"], "not Debian's taskd"
    assert machine.run("dpkg-query --show taskd-cluster").split() == ["taskd-cluster", NEWER]
    assert not set(before) & {unit_property(machine, unit, "MainPID") for unit in UNITS}
    assert unit_property(machine, "taskd-tasks", "MainPID") == supervisor
    assert f"version {VERSION} is still running tasks" in machine.run("taskd doctor --json; true")
    assert machine.run("taskd run -- echo more") == "more", "an old supervisor must serve a new worker"

    machine.run("touch /srv/go")
    machine.fails(f"taskd wait {task}")
    lines = [line.split() for line in machine.run(f"taskd logs {task}").splitlines()]
    assert [int(number) for number, _, _ in lines] == list(range(1, len(lines) + 1))
    assert len({pid for _, pid, _ in lines}) == 1
    assert {attempt for _, _, attempt in lines} == {"1"}
    assert '"exit_code":7' in machine.run(f"taskd show --json {task}").replace(" ", "")

    # No task is running now, so the new version replaces the supervisor.
    machine.until(f"! test -e /proc/{supervisor}")
    assert machine.run("taskd run -- echo new") == "new"
    program = machine.run("readlink -f /usr/lib/taskd/current/taskd")
    assert machine.run(f"readlink /proc/{unit_property(machine, 'taskd-tasks', 'MainPID')}/exe") == program


def test_reinstall_keeps_settings_and_secrets(machine: Machine) -> None:
    machine.run("dpkg -i /mnt/newer/ours.deb")
    assert set(machine.run("cd /etc/taskd/secrets && stat -c '%U %a' . *").split("\n")) == {"taskd 700", "taskd 600"}
    assert "slots = 3" in machine.run(f"cat {CONFIG}"), "the user's settings must be kept"
    used = machine.run("readlink /proc/[0-9]*/exe | sed -n 's|^/usr/lib/taskd/\\(running[^/]*\\)/.*|\\1|p' | sort -u")
    assert machine.run("cd /usr/lib/taskd && ls -d running.*") == used, (
        "programs must be kept exactly while a process uses them"
    )


def test_install_command_leaves_packaged_files_unchanged(machine: Machine) -> None:
    output = machine.run("taskd install --role worker --now --verbose").splitlines()
    assert sum("belongs to the system's package" in line for line in output) == 11
    assert not any(line.startswith(("write", "replace")) for line in output)


def test_purge_removes_everything_except_user_accounts(machine: Machine) -> None:
    machine.run("dpkg --purge taskd-cluster")
    assert machine.fails(LIST_PROCESSES) == ""
    assert machine.run(LIST_LEFTOVERS) == ""
    assert machine.fails("systemctl cat taskd@worker") != ""
    assert machine.run("getent passwd taskd") != ""


def test_install_and_uninstall_work_without_debian_package(machine: Machine) -> None:
    machine.run("mkdir /opt/taskd && dpkg-deb --fsys-tarfile /mnt/*.deb | tar -x -C /opt/taskd ./usr/lib/taskd")
    taskd = "/opt/taskd/usr/lib/taskd/program/taskd"
    for unit in UNITS:
        role = unit.partition("@")[2]
        output = machine.run(f"{taskd} install --role {role} --now --verbose").splitlines()
        assert {f"run      systemctl {verb} {unit}.service" for verb in ("start", "restart")} & set(output)
    assert machine.run(f"{taskd} run -- echo installed") == "installed"
    again = machine.run(f"{taskd} install --role worker --now --verbose").splitlines()
    assert {line.split()[0] for line in again} == {"keep", "run", "the", "ready:"}
    machine.run(f"{taskd} uninstall --role worker")
    assert machine.run("systemctl is-active taskd@scheduler") == "active"
    machine.run(f"{taskd} uninstall --role scheduler --purge")
    machine.run(f"ls /var/lib/taskd/worker && {taskd} uninstall --role worker --purge && rm -r /opt/taskd")
    assert machine.fails(LIST_PROCESSES) == ""
    assert machine.run(LIST_LEFTOVERS) == ""
