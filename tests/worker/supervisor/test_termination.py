"""A program that saves its state on SIGTERM can do so under any wrapper."""

from typing import Any

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import FilesSpec, TaskSpec
from taskd.protocol.messages import AttemptKey
from tests.support.runner_harness import CommandHarness, FinishedAttempt, new_key
from tests.worker.programs import PYTHON

pytestmark = pytest.mark.asyncio(loop_scope="package")

# It needs its helper process after SIGTERM, as a training run needs its DataLoader workers.
TRAINING = """
import os, signal, subprocess, sys
signal.signal(signal.SIGTERM, lambda *_: None)
helper = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
wakeup, signalled = os.pipe()
os.set_blocking(signalled, False)
signal.set_wakeup_fd(signalled)
print("ready")
os.read(wakeup, 1)
state = helper.communicate(b"saved")[0].decode()
open("ckpt", "w").write(state)
print(state)
sys.exit(143)
"""
SCRIPT = "trap 'echo saving; echo saved | tee ckpt; exit 143' TERM; sh -c 'echo ready; exec sleep 1000'"
VARIABLES = {"PYTHON": PYTHON, "TRAINING": TRAINING, "SCRIPT": SCRIPT}
TRAIN = '$PYTHON -c "$TRAINING"'
WRAPPER = "$PYTHON -c 'import subprocess, sys; subprocess.run(sys.argv[1:])'"


async def start_until_ready(stage: CommandHarness, script: str, **fields: Any) -> AttemptKey:
    """Start a task, and wait for its first line."""
    key = new_key()
    files = FilesSpec(fetch=("ckpt",))
    spec = TaskSpec("command", shell=script, env=VARIABLES, files=files, grace_s=1000, **fields)
    stage.runner.start_with_files(LaunchRequest(key, spec), [])
    follower = stage.follow(key)
    assert await follower.line() == "ready"
    await follower.close()
    return key


async def start_and_terminate(stage: CommandHarness, script: str, **fields: Any) -> FinishedAttempt:
    key = await start_until_ready(stage, script, **fields)
    stage.runner.terminate(key)
    return await stage.wait_finished(key)


@pytest.mark.parametrize(
    "script",
    [
        f"exec {TRAIN}",
        f"{TRAIN}; echo next",
        f"({TRAIN}; echo next) 2>&1 | tee log | cat; echo next",
        f"for run in 1 2; do {WRAPPER} {TRAIN}; done",
        f"while sleep 1000; do :; done & setsid -w {TRAIN}",
        f"timeout 1000 {TRAIN} | timeout 1000 cat",
        f"{TRAIN} | $PYTHON -c 'import signal, sys; signal.signal(15, sys.exit); sys.stdout.writelines(sys.stdin)'",
        f"""bash -c '{TRAIN} | tee >(gzip > log.gz)'""",
        f"""bash -c 'exec > >(tee log); trap "sleep 1.5; echo saved" EXIT; {TRAIN}; echo next'""",
        'bash -c "$SCRIPT" | tee log | cat; echo next',
        'bash -c "exec > >(tee log); $SCRIPT"',
        'echo regular > ckpt; sleep 2; bash -c "$SCRIPT"',
    ],
)
async def test_program_inside_shell_script_can_checkpoint_on_sigterm_and_script_stops(
    stage: CommandHarness, script: str
) -> None:
    finished = await start_and_terminate(stage, script)
    assert finished.stdout.split().count("saved") == 1 + script.count("saved")
    assert (finished.stdout.count("ready"), finished.stdout.count("next")) == (1, 0)
    assert finished.report.files is not None
    assert stage.processes() == []


async def test_slurm_job_processes_all_get_sigterm_simultaneously(stage: CommandHarness) -> None:
    assert "saved" not in (await start_and_terminate(stage, TRAIN, job_number=1)).stdout
