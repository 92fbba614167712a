"""The README's commands on machines with different OS releases. The tests share one lab and run in order.

lab2 is like lab1. lab3 has a newer Python, lab4 has none, and lab5 has an older C library, Python and systemd.
"""

import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.install.deploy.machine_facts import PYTHON_VERSION
from taskd.util.system.uv_program import find_uv
from tests.e2e.terminal import steps_of
from tests.install.deploy.lab import (
    PACKAGES,
    Lab,
    booted_lab,
    finish_long_commands,
    run_in_login_shell,
    share_checkout,
    start_long_commands,
    wait_until_up,
)
from tests.install.deploy.mirror import fill_mirror
from tests.support.machine import boot_skip_reason, debian_root
from tests.support.markdown import fences
from tests.support.package_index import wheel, write_files

ROOT = Path(__file__).parents[3]
NAMES = [f"lab{number}" for number in range(1, 6)]
SKIP_REASON = boot_skip_reason()
pytestmark = [
    pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("different_machines"),
]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    default_root = debian_root(PACKAGES)
    newer = debian_root(f"{PACKAGES},python3", "trixie")
    older = debian_root(f"{PACKAGES},python3".replace("polkitd", "policykit-1"), "bullseye")
    roots = [default_root, default_root, newer, default_root, older]
    if skip_reason := next((root for root in roots if isinstance(root, str)), ""):
        pytest.skip(skip_reason)
    with booted_lab(list(map(Path, roots)), tmp_path_factory.mktemp("lab")) as booted:
        booted[4].run("rm -r /usr/bin/python3* /usr/lib/python3*")
        (mirror := booted.shared / "mirror").mkdir()
        variables = fill_mirror(mirror, "x86_64", Path("/mnt/mirror"))
        write_files(
            booted.shared, {"mirror.sh": "".join(f"export {name}={value}\n" for name, value in variables.items())}
        )
        shutil.copy(find_uv(), booted.shared)
        booted[1].run("cp /mnt/uv /usr/local/bin && mkdir /etc/uv && cp /mnt/mirror/uv.toml /etc/uv")
        share_checkout(booted)
        yield booted


def test_readme_commands_upgrade_user_service_to_shared_cluster(lab: Lab) -> None:
    sections = (ROOT / "README.md").read_text().split("\n## ")
    (section,) = (text for text in sections if text.startswith("Share a machine"))
    (install,) = (text for text in sections if text.startswith("Install"))
    user_install_commands = [step.command for step in steps_of(install)]
    (shared,) = (step.command for step in steps_of(section))
    clone = "cp -r /mnt/taskd . && cd taskd"
    lab[1].run("loginctl disable-linger anna")  # The installer must enable lingering itself, without root.

    output = run_in_login_shell(
        lab, "anna", clone, *user_install_commands, "taskd run --name earlier -- true", "taskd key fingerprint"
    )
    assert "\nready: lab1 runs tasks for you alone. Next: taskd run -- hostname\n" in output
    lab[1].run("test -e /var/lib/systemd/linger/anna")
    key = output.splitlines()[-1]

    (functions,) = (text for text in sections if text.startswith("Run Python functions"))
    (program,) = (fence.text for fence in fences(functions))
    (uv_run,) = re.findall(r"`(uv run .*?)`", functions)
    printed = run_in_login_shell(lab, "anna", "cd taskd", f"echo {shlex.quote(program)} > squares.py", uv_run)
    assert printed.splitlines()[-1] == "328350"

    (task,) = start_long_commands(lab, ["lab1"])
    assert "is running tasks on this machine: 1" in lab.anna_fails(shared)
    lab[1].fails("test -e /usr/local/lib/taskd")
    finish_long_commands(lab, [1], [task])

    lab.anna("mv .config/taskd/cluster.key .")
    assert "cannot migrate your user service" in lab.anna_fails(shared)
    lab.anna("mv cluster.key .config/taskd")
    lab[1].run("mkdir -p /etc/tmpfiles.d/taskd.conf")  # Interrupts the installation after the user service has stopped.
    lab.anna_fails(shared)
    lab[1].run("rmdir /etc/tmpfiles.d/taskd.conf")

    expected = (
        "ready: lab1 runs tasks for all users in the group taskd. Next: log in again, and run: taskd run -- hostname"
    )
    assert run_in_login_shell(lab, "anna", shared) == expected
    assert run_in_login_shell(lab, "anna", "taskd run -- hostname 2>/dev/null") == "lab1"
    assert (lab[1].run("/usr/local/bin/taskd key fingerprint"), "earlier" in lab.anna("taskd list --all")) == (
        key,
        True,
    )
    assert lab.anna("find .config/systemd -name 'taskd*'") == ""
    run_in_login_shell(lab, "anna", "taskd node drain lab1", "taskd node resume lab1")

    (colleague,) = re.findall(r"`(sudo gpasswd .*?)`", section)
    lab[1].run("useradd --create-home --shell /bin/bash bert")
    run_in_login_shell(lab, "anna", colleague)
    assert run_in_login_shell(lab, "bert", "taskd run -- whoami 2>/dev/null").startswith("taskd-task-")


def test_offline_node_add_succeeds_only_for_machine_with_same_python_version(lab: Lab) -> None:
    output = lab.anna_fails("UV_HTTP_RETRIES=0 taskd node add lab2 lab3")
    assert "lab2 ready" in output
    assert f"lab3 failed: the bundle needs Python {PYTHON_VERSION} for x86_64, which uv cannot download" in output
    lab[3].fails("test -e /usr/local/lib/taskd")


def test_one_node_add_command_sets_up_machines_with_different_os_releases(lab: Lab) -> None:
    output = lab.anna(". /mnt/mirror.sh && taskd node add lab2 lab3 lab4 lab5")
    print(output)
    assert all(f"{name} ready: " in output for name in NAMES[1:])
    assert "too, run there: sudo gpasswd -a bert taskd" in output
    assert (output.count("from a bundle"), output.count("assembling")) == (3, 1)
    wait_until_up(lab, 6)


def test_sweep_with_files_runs_on_all_machines_with_their_system_python(lab: Lab) -> None:
    script = 'cat input > "$1"; python3 -c "import sys; print(sys.version_info[1])" >> "$1" || echo none >> "$1"'
    lab.anna(f"mkdir sweep && cd sweep && echo sent > input && echo {shlex.quote(script)} > run.sh")
    minor = PYTHON_VERSION.partition(".")[2]
    for name, python in zip(NAMES, [minor, minor, "13", "none", "9"], strict=True):
        options = f"--each n=1-3 --constraint node={name} --send input --send run.sh --fetch 'lab*' --wait"
        lab.anna(f"cd sweep && taskd submit {options} -- sh run.sh {name}-{{n}}")
        assert lab.anna(f"cat sweep/{name}-*").split() == ["sent", python] * 3


def test_projects_and_executors_work_on_all_machines(lab: Lab) -> None:
    name, content = wheel("leaf", "1.0")
    files = {"requirements.txt": "leaf", f"wheelhouse/{name}": content, ".python-version": PYTHON_VERSION}
    write_files(lab.shared / "project", {**files})
    lab.anna("cp -r /mnt/project .")
    for name in NAMES:
        command = "python -c 'import leaf, sqlite3, ssl; print(leaf.VERSION)' 2>/dev/null"
        assert lab.anna(f"cd project && taskd run --project --constraint node={name} -- {command}") == "1.0"
        headers = "python -c 'import sysconfig; print(sysconfig.get_config_var(\"INCLUDEPY\"))' 2>/dev/null"
        directory = lab.anna(f"cd project && taskd run --project --constraint node={name} -- {headers}")
        lab[int(name[-1])].run(f"test -d {directory}")
        call = f"taskd.Executor(constraints=['node={name}']).submit(socket.gethostname)"
        program = f"import socket, taskd; print({call}.result())"
        assert lab.anna(f".local/share/uv/tools/*/bin/python -c {shlex.quote(program)}") == name


def test_upgrade_preserves_running_tasks_on_all_machines(lab: Lab) -> None:
    ids = start_long_commands(lab, NAMES)
    lab.anna("""sed -i 's/^VERSION = .*/VERSION = "99.0"/' taskd/taskd/version.py""")
    run_in_login_shell(lab, "anna", "cd taskd", "uv tool install --reinstall .")
    error_output = lab.anna_fails("UV_HTTP_RETRIES=0 taskd node upgrade")
    assert "no daemon was restarted" in error_output
    output = lab.anna(". /mnt/mirror.sh && taskd node upgrade")
    assert all(f"{name} runs taskd 99.0" in output for name in NAMES)
    finish_long_commands(lab, [1, 2, 3, 4, 5], ids)


def test_system_service_runs_on_oldest_systemd(lab: Lab) -> None:
    lab.anna("taskd node remove lab5")
    lab[5].run("echo 'anna ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/anna")
    assert "install the system service from a bundle" in lab.anna(". /mnt/mirror.sh && taskd node add lab5")
    assert lab.anna("taskd run --constraint node=lab5 -- whoami 2>/dev/null").startswith("taskd-task-")


def test_node_add_repairs_machine_whose_python_was_removed(lab: Lab) -> None:
    lab[2].run("systemctl stop 'taskd*' && rm -r /usr/bin/python3* /usr/lib/python3*")
    output = lab.anna(". /mnt/mirror.sh && taskd node add lab2")
    assert ("repair the system service from a bundle" in output, "lab2 ready" in output) == (True, True), output


def test_system_install_from_uv_python_needs_no_download(lab: Lab) -> None:
    """The system service cannot use a Python in a home directory, and lab4 has no other."""
    lab.anna("taskd node remove lab4")
    lab[4].run("cp /mnt/uv /usr/local/bin && mkdir /etc/uv && cp /mnt/mirror/uv.toml /etc/uv")
    lab.anna(". /mnt/mirror.sh && cp -r /mnt/taskd . && /mnt/uv tool install ./taskd", number=4)
    output = lab.anna('sudo "$(which taskd)" install --role scheduler,worker --now', number=4)
    assert output.startswith("ready: lab4")
    # Checks that root left no files in the way.
    lab.anna("/mnt/uv tool install --reinstall ./taskd", number=4)
    assert lab.anna("taskd run -- hostname 2>/dev/null", number=4) == "lab4"
