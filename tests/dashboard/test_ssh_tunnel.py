"""Tests the commands in docs/how-to/dashboard.md with a real ssh and sshd."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.dashboard.conftest import Visitor
from tests.support.cluster import accepts_connections, eventually, free_port
from tests.support.replicas import Replicas

pytestmark = pytest.mark.browser
ROOT = Path(__file__).parents[2]


@pytest.fixture
def ssh(tmp_path: Path) -> list[str]:
    """An ssh command that logs in to this machine through a dedicated sshd on a pipe."""
    sshd = shutil.which("sshd", path="/usr/sbin:/usr/bin")
    if sshd is None or (os.geteuid() == 0 and not Path("/run/sshd").exists()):
        pytest.skip("sshd or /run/sshd is missing: apt install openssh-server")
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    config = tmp_path / "sshd_config"
    config.write_text(f"HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\n")
    options = [f"ProxyCommand={sshd} -i -f {config}", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"]
    return ["ssh", "-q", "-F", "none", "-i", str(key), *(f"-o{option}" for option in [*options, "BatchMode=yes"])]


def test_dashboard_works_through_different_local_port(browser: Any, lab: Replicas, ssh: list[str]) -> None:
    local_port = free_port()
    port = free_port()
    taskd = ["env", f"PYTHONPATH={ROOT}", f"TASKD_SOCKET={lab.head.socket}", sys.executable, "-m", "taskd"]
    dashboard = shlex.join([*taskd, "dashboard", "--port", str(port), "--no-open"])
    command = [*ssh, "-L", f"{local_port}:127.0.0.1:{port}", "lab1", dashboard]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as tunnel:
        assert tunnel.stdout is not None
        context = browser.new_context()
        try:
            address = tunnel.stdout.readline().strip().replace(f":{port}/", f":{local_port}/")
            visitor = Visitor(context.new_page(), address)  # Signing in is a POST, so its Origin is checked too.
            visitor.page.get_by_role("region", name="Machines").wait_for()
            assert not visitor.errors
            other_page = {"Origin": f"http://127.0.0.1:{port}"}
            assert context.request.get(visitor.address, headers=other_page).status == 403
        finally:
            context.close()
            tunnel.terminate()
    eventually(lambda: not accepts_connections(port))  # The dashboard exits with ssh.
