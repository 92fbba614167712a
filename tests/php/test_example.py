"""Runs examples/microservices through its `run` script."""

import os
import shutil
import signal
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

import pytest

from tests.support.php_guide import ROOT

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("composer", "node", "curl"))), reason="apt install composer php-curl nodejs curl"
)


def test_microservices_example_processes_order_through_php_node_and_python(tmp_path: Path) -> None:
    for directory in ("examples/microservices", "clients/php"):
        shutil.copytree(ROOT / directory, tmp_path / directory, ignore=shutil.ignore_patterns("vendor"))
    env = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "COMPOSER_HOME": str(tmp_path / "composer"),
    }
    for _run in range(2):
        with subprocess.Popen(
            ["examples/microservices/run"], cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True
        ) as run:
            assert run.stdout is not None
            try:
                output = "".join(takewhile(lambda line: "Ctrl-C" not in line, run.stdout))
            finally:
                run.send_signal(signal.SIGINT)
        assert 'receipt\tsucceeded\t"Order 17: Anna paid 11.25 EUR"' in output
        socket = Path(output.partition("TASKD_SOCKET=")[2].split()[0])
        assert not socket.parent.exists()
