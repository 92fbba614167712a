"""The guide's Apptainer recipe, tested with the real program under the system service."""

import json
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.function_tasks import work_param
from tests.support.installed import as_user, machine_with_service
from tests.support.machine import Machine
from tests.support.markdown import fences
from tests.support.package import ROOT
from tests.support.package_index import write_files

APPTAINER = ROOT / "build/apptainer"
GUIDE = ROOT / "docs/how-to/conda-and-containers.md"
# On SIGTERM, prints a line and saves a file from the image that has not been read yet, which takes longer than one
# round of SIGTERM. With an argument, it first needs a reply from its parent.
TRAIN = """
#include <signal.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>
int ends[2];
char byte;
void save(int number) {
    if (ends[0]) { write(ends[0], "?", 1); read(ends[0], &byte, 1); }
    _exit(system("sleep 2; echo && cat /weights > saved") != 0);
}
int main(int count, char **arguments) {
    if (count > 1 && socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0 && fork())
        while (read(ends[1], &byte, 1)) write(ends[1], "!", 1);
    signal(SIGTERM, save);
    write(1, "ready\\n", 6);
    pause();
}
"""
SCRIPT = "trap 'sleep 2; cat /weights > saved; exit' TERM; sh -c 'echo ready; exec sleep 1000'"
HANDLER = """
import os, subprocess, taskd, tempfile

@taskd.task("train")
def train():
    os.chdir(tempfile.mkdtemp())
    try:
        subprocess.run("exec apptainer exec /nas/cfd.sif train > handler.log", shell=True)
    finally:
        print(open("saved").read())
"""

pytestmark = [
    pytest.mark.skipif(not APPTAINER.exists(), reason="needs build/apptainer: run .ci/setup --all"),
    pytest.mark.skipif(not Path("/dev/fuse").exists(), reason="needs /dev/fuse"),
    pytest.mark.timeout(1200),  # The first run downloads Debian.
]


def guide_block(text: str) -> str:
    return next(fence.text for fence in fences(GUIDE.read_text()) if text in fence.text)


def make_image_tree(image: Path) -> None:
    write_files(image, {"weights": "weights", "script": SCRIPT, "etc/passwd": "", "etc/group": ""})
    (image / "bin").mkdir()
    shutil.copy("/bin/busybox", image / "bin")
    for name in ("sh", "cat", "mktemp", "sleep", "tee"):
        (image / "bin" / name).symlink_to("busybox")
    subprocess.run(["gcc", "-static", "-x", "c", "-o", image / "bin/train", "-"], input=TRAIN.encode(), check=True)


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    shared = tmp_path_factory.mktemp("machine") / "shared"
    write_files(shared, {"software.toml": guide_block("cfd ="), "override.conf": guide_block("[Service]")})
    write_files(shared, {"training.py": HANDLER})
    make_image_tree(shared / "image")
    shutil.copytree(APPTAINER, shared / "apptainer", symlinks=True)
    with machine_with_service(shared) as booted:
        booted.run("test -e /dev/fuse || mknod --mode=666 /dev/fuse c 10 229")
        booted.run("echo 127.0.0.1 localhost > /etc/hosts")
        booted.run("ln -s /mnt/apptainer/bin/* /usr/local/bin")
        booted.run("taskd slurm install /opt/slurm")
        booted.run("mkdir /nas && PATH=/usr/local/bin:$PATH apptainer build /nas/cfd.sif /mnt/image")
        booted.run("install -D --mode=644 -t /etc/systemd/system/taskd-tasks.service.d /mnt/override.conf")
        booted.run("cat /mnt/software.toml >> /etc/taskd/taskd.toml")
        booted.run("install --mode=644 /mnt/training.py /opt/taskd/lib/python3.*/site-packages")
        booted.run("""sed -i 's/^#handlers = .*/handlers = ["training"]/' /etc/taskd/taskd.toml""")
        booted.run("systemctl daemon-reload && systemctl restart taskd-tasks taskd@worker")
        yield booted


def in_container(machine: Machine, script: str, options: str = "") -> str:
    return machine.run(as_user("anna", f"taskd run --software cfd {options} --shell {shlex.quote(script)}"))


@pytest.mark.parametrize("option", ["--send", "--data"])
def test_files_are_sent_to_and_fetched_from_container(machine: Machine, option: str) -> None:
    machine.run(as_user("anna", "rm -f out && mkdir -p set && echo 7 > set/a"))
    in_container(machine, "cat set/a /weights > out", f"{option} set --fetch out")
    assert machine.run("cat /home/anna/out") == "7\nweights"


def test_container_uses_task_tmpdir(machine: Machine) -> None:
    assert in_container(machine, "mktemp").startswith("/var/lib/taskd-tasks/")


def test_container_shares_home_directory_with_non_container_tasks(machine: Machine) -> None:
    in_container(machine, "echo kept > ~/note")
    assert machine.run(as_user("anna", "taskd run --shell 'cat ~/note'")) == "kept"


def test_result_file_written_in_container_is_read(machine: Machine) -> None:
    in_container(machine, 'echo 7 > "$TASKD_RESULT_FILE"')
    assert json.loads(machine.run(as_user("anna", "taskd show last --json")))["result"] == 7


def test_image_uploaded_with_data_option_honors_apptainer_options(machine: Machine) -> None:
    machine.run(as_user("anna", "cp /nas/cfd.sif ."))
    command = "apptainer exec --home /srv cfd.sif sh -c 'test -e /nas/cfd.sif && test -w $TMPDIR && echo $HOME'"
    assert machine.run(as_user("anna", f"taskd run --data cfd.sif --env APPTAINER_BIND=/nas -- {command}")) == "/srv"


@pytest.mark.parametrize(
    "task",
    [
        "--software cfd -- train",
        "--software cfd -- train with-parent",
        "--software cfd -- sh /script",
        "--software cfd --shell 'train; echo next'",
        "--software cfd --shell '(train; echo next) | tee log; echo next'",
        "--software cfd --shell 'sh /script; echo next'",
        "--software cfd --shell 'trap exit TERM; train & wait; echo next'",
        "--software cfd --shell 'cat /weights > saved; echo ready; sleep 1000; echo next'",
        "-- apptainer exec --pid /nas/cfd.sif sh -c 'train; echo next'",
        """--shell 'apptainer exec /nas/cfd.sif sh -c "train; echo next" | tee log; echo next'""",
        """--shell 'timeout 1h apptainer exec /nas/cfd.sif sh -c "train; echo next"; echo next'""",
        "--shell 'timeout 1h apptainer exec /nas/cfd.sif sh /script; echo next'",
    ],
)
def test_containerized_program_checkpoints_on_sigterm_and_parent_script_stops(machine: Machine, task: str) -> None:
    machine.run(as_user("anna", f"rm -f saved && taskd submit --resume --grace 1h --fetch saved {task}"))
    machine.until(as_user("anna", "taskd logs last | grep ready"))
    machine.run(as_user("anna", "taskd cancel last; taskd wait last; taskd fetch last"), check=False)
    assert machine.run("cat /home/anna/saved") == "weights"
    assert machine.run(as_user("anna", "taskd logs last")) == "ready"
    machine.fails("grep -s squashfuse /proc/[0-9]*/comm")


@pytest.mark.parametrize(
    "line",
    [
        "apptainer exec /nas/cfd.sif train",
        "apptainer exec /nas/cfd.sif sh /script",
        "apptainer exec /nas/cfd.sif sh -c 'train; echo next'",
        "apptainer exec /nas/cfd.sif train | tee copy",
        "timeout 1h apptainer exec /nas/cfd.sif sh -c 'train; echo next'",
        "srun apptainer exec /nas/cfd.sif sh -c 'train; echo next'",
        "trap 'wait; exit' TERM; apptainer exec /nas/cfd.sif sh -c 'train; echo next' & wait",
    ],
)
def test_containerized_program_in_slurm_job_checkpoints_on_sigterm(machine: Machine, line: str) -> None:
    script = shlex.quote(f"{line}; echo next")
    home = machine.run(as_user("anna", "taskd run --shell 'rm -f ~/log ~/saved; echo ~'"))
    machine.run(as_user("anna", f"/opt/slurm/sbatch --chdir={home} --output=log --wrap {script}"))
    machine.until(f"grep ready {home}/log")
    machine.run(as_user("anna", "taskd cancel last; taskd wait last"), check=False)
    assert machine.run(f"cat {home}/saved") == "weights"
    assert "next" not in machine.run(f"cat {home}/log")


@pytest.mark.parametrize("program", ["train", "sh /script", "sh -c 'train; echo next'"])
def test_containerized_program_in_python_task_checkpoints_on_sigterm(machine: Machine, program: str) -> None:
    home = machine.run(as_user("anna", "taskd run --shell 'rm -f ~/log ~/saved; echo ~'"))
    line = f"cd && exec apptainer exec /nas/cfd.sif {program} > log"
    params = {"python": "/usr/bin/python3", "work": work_param(f"__import__('subprocess').run({line!r}, shell=True)")}
    machine.run(as_user("anna", f"taskd submit --grace 1h --type python --params {shlex.quote(json.dumps(params))}"))
    machine.until(f"grep ready {home}/log")
    machine.run(as_user("anna", "taskd cancel last; taskd wait last"), check=False)
    assert machine.run(f"cat {home}/saved") == "weights"
    assert "next" not in machine.run(f"cat {home}/log")


def test_containerized_program_in_handler_checkpoints_on_sigterm(machine: Machine) -> None:
    machine.run(as_user("anna", "taskd submit --grace 1h --type train"))
    machine.until("grep -q ready /proc/[0-9]*/cwd/handler.log")
    machine.run(as_user("anna", "taskd cancel last; taskd wait last"), check=False)
    assert machine.run(as_user("anna", "taskd logs last")) == "weights"


def test_status_reports_missing_container_image_and_tasks_run_once_it_is_restored(machine: Machine) -> None:
    machine.run("mv /nas/cfd.sif /nas/away")
    machine.until("taskd status | grep /nas/cfd.sif")
    machine.run("mv /nas/away /nas/cfd.sif")
    assert in_container(machine, "cat /weights") == "weights"
