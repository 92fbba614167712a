"""The lifecycle of a cluster managed from a single machine. The tests share one lab and run in order."""

import base64
import re
import shlex
import time
from collections.abc import Iterator
from itertools import count

import pytest

from tests.install.deploy.lab import (
    MACHINE_COUNT,
    PACKAGES,
    Lab,
    address,
    booted_lab,
    finish_long_commands,
    start_long_commands,
    wait_until_up,
)
from tests.support.machine import boot_skip_reason, debian_root

pytestmark = [
    pytest.mark.skipif(bool(boot_skip_reason()), reason=boot_skip_reason()),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("lab"),
]

LIST_LEFTOVERS = "ls -d /usr/local/*/taskd /etc/taskd /var/lib/taskd /etc/systemd/system/taskd* 2>/dev/null"
NEXT_VERSION = """sed -i 's/^VERSION = .*/VERSION = "99.0"/' version.py &&
    sed -i -E 's/^PROTOCOL_VERSION = ([0-9]+)/PROTOCOL_VERSION = \\1 + 1/' protocol/messages.py"""
# Wraps ssh: logs its arguments, and kills itself and its caller in the middle of call number $STOP_AT.
SSH_WRAPPER = """#!/bin/sh
echo "$@" >> ~/ssh-calls
if [ "$(wc -l < ~/ssh-calls)" = "$STOP_AT" ]; then (sleep 0.3; kill -9 $PPID $$) & fi
exec /usr/bin/ssh "$@"
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    base = debian_root(PACKAGES)
    if isinstance(base, str):
        pytest.skip(base)
    with booted_lab([base] * MACHINE_COUNT, tmp_path_factory.mktemp("lab")) as booted:
        booted.install_tool("first")
        booted.anna(f"printf %s {shlex.quote(SSH_WRAPPER)} > .local/bin/ssh && chmod +x .local/bin/ssh")
        yield booted


def in_terminal(line: str, reply: str) -> str:
    """Wrap `line` so that it runs in a terminal, with `reply` typed at the first prompt."""
    wait_for_prompt = "until grep -qsE 'Password|y/N' typescript; do sleep 0.1; done"
    wait_for_exit = "until [ -e ended ]; do sleep 0.1; done"
    return (
        f"rm -f typescript ended; ({wait_for_prompt}; echo {reply}; {wait_for_exit}) | script -qfc '{line}; "
        "touch ended'"
    )


def start_manually(lab: Lab, taskd: str, number: int) -> None:
    lab[number].run("loginctl enable-linger anna")  # instead of a login, which would create her runtime directory
    lab[number].until("test -d /run/user/1000")
    lab.anna(f"setsid -f {taskd} start --role scheduler,worker > log 2>&1", number=number)
    lab.anna(f"until {taskd} run --name earlier -- true; do sleep 0.2; done", number=number)


def test_user_service_takes_over_manually_started_cluster(lab: Lab) -> None:
    assert "taskd install" in lab.anna_fails("taskd node add lab2")
    start_manually(lab, "taskd", 1)
    key = lab.anna("taskd key fingerprint")
    lab.anna("taskd install --role scheduler,worker --now")
    assert ("earlier" in lab.anna("taskd list --all"), lab.anna("taskd key fingerprint")) == (True, key)
    wait_until_up(lab, 2)


def test_failed_node_add_reports_cause_and_leaves_machines_unchanged(lab: Lab) -> None:
    known = lab.anna("cat .ssh/known_hosts")
    wrong = " ".join(lab.anna("cat .ssh/id_ed25519.pub").split()[:2])
    lab.anna(f"sed -i 's|^{address(2)} .*|{address(2)} {wrong}|' .ssh/known_hosts")
    lab[3].run("mount -t tmpfs -o size=20m tmpfs /usr/local/lib")
    lab.anna("taskd key create --key-file other.key && ssh lab4 'mkdir -p .config/taskd'")
    lab.anna("scp -pq other.key lab4:.config/taskd/cluster.key")
    output = lab.anna_fails("taskd node add lab2 lab3 lab4 nowhere")
    for text in (
        "lab2 failed: the machine's ssh host key",
        "lab3 failed: the machine's disk is full",
        "nowhere failed: ssh: Could not",
    ):
        assert text in output
    assert "lab4 failed: this machine belongs to another cluster" in output
    lab[3].run("umount /usr/local/lib")
    lab.anna(f"echo '{known}' > .ssh/known_hosts && ssh lab4 rm -r .config/taskd")
    output = lab.anna_fails("taskd node add lab4 --join 10.99.7.7")
    assert "lab4 failed: the machine has not joined through 10.99.7.7" in output
    assert [lab[number].run(LIST_LEFTOVERS, check=False) for number in (2, 3, 4)] == [""] * 3
    assert lab.anna("cat .config/taskd/machines.json") == "{}"


def test_rerun_completes_node_add_interrupted_at_any_step(lab: Lab) -> None:
    for step in count(1):
        lab.anna("rm -f ssh-calls")
        if "ready" in lab.anna(f"STOP_AT={step} taskd node add lab3; true"):
            break
        assert "lab3 ready" in lab.anna("taskd node add lab3")
        assert "lab3 is removed" in lab.anna("taskd node remove lab3")
        assert lab[3].run(LIST_LEFTOVERS, check=False) == ""
    assert step >= 4
    lab.anna("taskd node remove lab3")


def test_node_add_builds_cluster_that_survives_reboot(lab: Lab) -> None:
    started = time.monotonic()
    output = lab.anna(in_terminal("taskd node add lab2 lab3 lab4 lab5", "y"))
    elapsed_s = time.monotonic() - started
    print(f"{output}\nthis took {elapsed_s:.0f} s")
    assert elapsed_s < 120
    assert all(f"lab{number} ready: " in output for number in range(2, MACHINE_COUNT + 1))
    assert "without sudo on lab5" in output
    assert lab.anna("taskd run --constraint node=lab1 -- hostname 2>/dev/null", number=5).splitlines()[-1] == "lab1"

    lab[2].run("echo anna:secret | chpasswd && rm /etc/sudoers.d/anna && gpasswd --add anna sudo")
    assert "sudo needs a password" in lab.anna_fails("taskd node add lab2")
    assert "a scheduler" in lab.anna(in_terminal("taskd node add lab2 --role scheduler,worker", "secret"))
    lab[2].run("echo 'anna ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/anna")

    for number in range(1, MACHINE_COUNT + 1):
        lab.power_off(number)
    for number in range(1, MACHINE_COUNT + 1):
        lab.boot(number)
    wait_until_up(lab, MACHINE_COUNT + 2)
    lab.anna_until("taskd status | grep 'healthy'")


def test_task_cannot_grant_itself_ssh_login_or_systemd_lingering(lab: Lab) -> None:
    key = lab.anna("cat .ssh/id_ed25519.pub")
    script = f"mkdir -p ~/.ssh; echo {key} > ~/.ssh/authorized_keys; loginctl enable-linger $(id -un); id -un"
    user = lab.anna(f"taskd run --constraint node=lab2 --shell {shlex.quote(script)} 2>/dev/null").splitlines()[-1]
    assert user.startswith("taskd-task-")
    assert "Permission denied" in lab.anna_fails(f"ssh -oBatchMode=yes -W 127.0.0.1:22 {user}@lab2")
    lab[2].fails(f"test -e /var/lib/systemd/linger/{user}")


def test_cluster_key_never_appears_in_ssh_arguments_or_logs(lab: Lab) -> None:
    secrets = [lab.anna(f"taskd key show --role {role}")[-40:] for role in ("scheduler", "worker")]
    scripts = re.findall(r"echo ([A-Za-z0-9+/=]+)", lab.anna("cat ssh-calls"))
    decoded = "".join(base64.b64decode(script).decode() for script in scripts)
    assert " install --role" in decoded
    texts = [decoded, *(lab[number].run("journalctl --all") for number in range(1, MACHINE_COUNT + 1))]
    assert not any(secret in text for secret in secrets for text in texts)


def test_upgrade_under_load_interrupts_no_task_and_later_reaches_offline_node(lab: Lab) -> None:
    lab.power_off(4)
    lab.install_tool("next", NEXT_VERSION)
    old = "~/tools/first/*/taskd"
    lab.anna(f"ln -sf {old} .local/bin/taskd")
    long_ids = start_long_commands(lab, ["lab1", "lab2", "lab3", "lab5"])
    # This load outlasts the command timeout of these tests.
    array = lab.anna("taskd submit --each n=1-800 --shell '[ -e /var/lib/upgraded ] || sleep 2.$n'").splitlines()[0]
    lab.anna("ln -sf ~/tools/next/*/taskd .local/bin/taskd")

    output = lab.anna_fails("taskd node upgrade")
    print(output)
    assert all(f"lab{number} runs taskd 99.0" in output for number in (1, 2, 3, 5))
    assert "lab4 failed" in output
    lab.anna("tar -tf .local/share/taskd/taskd-before-*.tar")
    assert "queued" in lab.anna(f"taskd list --in {array} --state queued"), "the load finished too early"
    for number in (1, 2, 3, 5):
        lab[number].run("touch /var/lib/upgraded")
    finish_long_commands(lab, [1, 2, 3, 5], long_ids)
    lab.anna(f"taskd wait --quiet {array}")
    program = f"""
import taskd
client = taskd.Client()
tasks = [client.handle(task.id).info() for task in client.tasks(array="{array}")]
print(len(tasks), {{tuple(it.outcome for it in task.attempts if it.started) for task in tasks}})"""
    assert lab.anna(f"tools/next/*/bin/python -c {shlex.quote(program)}") == "800 {('ok',)}"

    lab.boot(4)
    lab.anna_until("taskd status | grep -A1 lab4 | grep 'node upgrade'")
    output = lab.anna("taskd node upgrade")
    assert output == "lab4 runs taskd 99.0"
    assert "already run" in lab.anna("taskd node upgrade")


def test_removed_machine_cannot_connect_after_key_rotation(lab: Lab) -> None:
    stolen = lab[3].run("cat /var/lib/taskd/cluster.key")
    ids = start_long_commands(lab, ["lab1", "lab2", "lab5"])
    assert "along with all but the tail of their output" in lab.anna("taskd node remove lab3")
    assert "lab3" not in lab.anna("taskd node list")
    lab.power_off(4)
    assert "the old key is still accepted" in lab.anna_fails("taskd key rotate")
    lab.boot(4)
    assert "the old key is no longer accepted" in lab.anna("taskd key rotate")
    wait_until_up(lab, MACHINE_COUNT + 1)
    finish_long_commands(lab, [1, 2, 5], ids)

    (lab.shared / "unpack.sh").write_text(lab.program.unpack_script("/home/anna/tools", "/usr/bin/python3"))
    lab.anna("sh /mnt/unpack.sh < /mnt/taskd.tar.gz", number=3)
    lab.anna(f"echo '{stolen}' | tools/*/taskd key import --key-file stolen.key", number=3)
    thief = f"timeout 5 tools/*/taskd start --role worker --key-file stolen.key --state-dir thief --join {address(1)}"
    assert "key" in lab.anna_fails(thief, number=3)
    assert "lab3" not in lab.anna("taskd node list")


def test_worker_posing_as_scheduler_does_not_get_scheduler_key(lab: Lab) -> None:
    claim = ".config/systemd/user/default.target.wants/taskd-lab5@scheduler.service"
    lab.anna(f"ln -s nowhere {claim}", number=5)
    assert "To allow it to hold the scheduler key" in lab.anna_fails("taskd node add lab5")
    lab.anna("taskd key rotate")
    assert lab.anna(f"rm {claim} && taskd key fingerprint", number=5).startswith("worker key")


def test_system_service_takes_over_user_cluster(lab: Lab) -> None:
    start_manually(lab, "tools/*/taskd", 3)
    key = lab.anna("tools/*/taskd key fingerprint", number=3)
    lab.anna("tools/*/taskd install --role scheduler,worker --now", number=3)
    lab.anna("until tools/*/taskd run -- true; do sleep 0.2; done", number=3)
    install = "sudo tools/*/taskd install --role scheduler,worker --now"
    assert "use --role scheduler,worker" in lab.anna_fails(install.replace("scheduler,", ""), number=3)
    lab.anna(install, number=3)
    assert lab[3].run("/usr/local/bin/taskd key fingerprint") == key
    lab.anna("test ! -e .config/taskd/cluster.key", number=3)
    assert "earlier" in lab.anna("/usr/local/bin/taskd list --all", number=3)
    assert lab.anna("/usr/local/bin/taskd run -- whoami", number=3).splitlines()[-1] == "taskd-task-01"
    nodes = lab.anna("/usr/local/bin/taskd node list --json", number=3)
    assert (nodes.count('"node_id"'), nodes.count('"state": "up"')) == (2, 2)


def test_node_add_installs_program_and_state_on_local_disk_if_home_is_on_nfs(lab: Lab) -> None:
    lab.anna("taskd node remove lab5")
    stat = '#!/bin/sh\n[ "$1" = -f ] && echo nfs || exec /usr/bin/stat "$@"'
    lab[5].run(f"echo {shlex.quote(stat)} > /usr/local/bin/stat && chmod +x /usr/local/bin/stat")
    assert "lab5 ready" in lab.anna("taskd node add lab5")
    assert lab.anna("ls /var/tmp/taskd-1000 /var/tmp/taskd-1000/state", number=5).split()[1:3] == ["programs", "state"]
    lab.anna("taskd node remove lab5")
    lab.anna("test -e .config/taskd/cluster.key", number=5)  # Other machines may need it.
