"""Builds packaging/Containerfile with buildah on a debootstrap base, and runs its daemon as PID 1.

No container engine is used: `unshare` and `chroot` run the image's command in new namespaces, with the image's user and
environment. Docker or Podman volumes, secrets and networks are therefore not tested.
"""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.support.machine import debian_root
from tests.support.runner_harness import descendants

ROOT = Path(__file__).parents[2]
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
APPLICATION = """
import os, taskd

@taskd.task
def where():
    return [os.environ["DATABASE_URL"], os.getuid(), "taskd" in open("/proc/1/cmdline").read()]
"""

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("buildah"), reason="requires root and buildah"),
    pytest.mark.timeout(1200),
]


@dataclass
class Image:
    """The root filesystem and run configuration of the built image."""

    root: Path
    user: str
    directory: str
    variables: list[str]
    command: list[str]

    def inside(self, *command: str) -> list[str]:
        """Return the argv that runs `command` in the image, as the image's user."""
        with_variables = ["env", "-i", "-C", self.directory, *self.variables, "HOME=/home/app", "DATABASE_URL=secret"]
        return ["chroot", f"--userspec={self.user}:{self.user}", str(self.root), *with_variables, *command]

    def output(self, *command: str) -> str:
        return subprocess.run(self.inside(*command), capture_output=True, text=True, timeout=60, check=False).stdout


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Image]:
    base = debian_root()
    if isinstance(base, str):
        pytest.skip(base)
    storage = tmp_path_factory.mktemp("images")

    def buildah(*args: str) -> str:
        options = ["--storage-driver=vfs", f"--root={storage}/root", f"--runroot={storage}/run"]
        return subprocess.check_output(["buildah", *options, *args], text=True).strip()

    empty = buildah("from", "scratch")
    buildah("add", empty, str(base), "/")
    # The package index may be behind a proxy that only this machine's certificates trust.
    buildah("add", empty, CERTIFICATES, "/etc/ssl/host.crt")
    buildah("config", "--env=PIP_CERT=/etc/ssl/host.crt", "--env=PATH=/usr/sbin:/usr/bin", empty)
    buildah("commit", "--rm", empty, "base")
    file_option = f"--file={ROOT}/packaging/Containerfile"
    buildah("build", "--isolation=chroot", "--build-arg=BASE=localhost/base", file_option, "--tag=taskd", str(ROOT))
    config = json.loads(buildah("inspect", "--type=image", "taskd"))["OCIv1"]["config"]
    root = Path(buildah("mount", buildah("from", "taskd")))
    (root / "app/app.py").write_text(APPLICATION)
    yield Image(root, config["User"], config["WorkingDir"], config["Env"], config["Cmd"])
    shutil.rmtree(storage)


@contextmanager
def running(image: Image, *options: str) -> Iterator[None]:
    """Run the image's command as PID 1, then check that SIGTERM stops it cleanly."""
    setup = f"""
        ip link set lo up && mount -t proc proc {image.root}/proc && mount --rbind /dev {image.root}/dev && exec "$@"
    """
    namespaces = ["unshare", "--pid", "--net", "--mount", "--fork", "sh", "-c", setup, "sh"]
    with subprocess.Popen([*namespaces, *image.inside(*image.command, "--handlers=app", *options)]) as process:
        try:
            eventually(lambda: "where" in image.output("taskd", "node", "list", "--json"))
            yield
            init_pid = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
            os.kill(int(init_pid), signal.SIGTERM)
            assert process.wait(30) == 0
        finally:
            for pid in descendants(process.pid)[:1]:
                os.kill(pid, signal.SIGKILL)


def test_daemon_runs_tasks_as_pid_1_and_persists_them_across_restart(image: Image) -> None:
    with running(image):
        program = "import app; print(app.where.submit().result())"
        assert image.output("python", "-c", program) == "['secret', 1000, True]\n"
        assert image.output("taskd", "run", "--name", "first", "--", "whoami") == "app\n"
    with running(image):
        assert "first" in image.output("taskd", "list", "--all")


def test_daemon_accepts_cluster_key_mounted_as_read_only_root_owned_secret(image: Image) -> None:
    shutil.rmtree(image.root / "var/lib/taskd")
    (image.root / "var/lib/taskd").mkdir()
    os.chown(image.root / "var/lib/taskd", 1000, 1000)
    image.output("taskd", "key", "create", "--key-file", "/app/made.key")
    secret = image.root / "run/cluster.key"
    secret.write_bytes((image.root / "app/made.key").read_bytes())
    secret.chmod(0o444)
    with running(image, "--key-file=/run/cluster.key"):
        assert image.output("taskd", "run", "--", "echo", "hello") == "hello\n"
