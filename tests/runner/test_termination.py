"""A program that saves at TERM can do so below any wrapper, and the next attempt never gets half a checkpoint."""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import Begin
from taskd.core.tasks.spec import FilesSpec, TaskSpec
from taskd.files import tar
from taskd.protocol.messages import AttemptKey
from taskd.supervisor.shim.copier import LOOK_S
from tests.runner.programs import PYTHON
from tests.support.stage import End, Stage, let_go, new_key, until

pytestmark = pytest.mark.asyncio(loop_scope="package")

# It needs its helper process after TERM, as a training needs those of its DataLoader.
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
HALF = "import time; file = open('ckpt', 'w'); print('half', file=file, flush=True); print('ready'); time.sleep(1000)"
VARIABLES = {"PYTHON": PYTHON, "TRAINING": TRAINING, "SCRIPT": SCRIPT, "HALF": HALF}
TRAIN = '$PYTHON -c "$TRAINING"'
WRITE_HALF = '$PYTHON -c "$HALF"'
WRAPPER = "$PYTHON -c 'import subprocess, sys; subprocess.run(sys.argv[1:])'"


async def started(stage: Stage, script: str, **fields: Any) -> AttemptKey:
    """Start a task with `resume`, and wait for its first line."""
    key = new_key()
    files = FilesSpec(fetch=("ckpt",), resume=True)
    spec = TaskSpec("command", shell=script, env=VARIABLES, files=files, grace_s=1000, **fields)
    with tempfile.TemporaryFile() as no_checkpoint:
        no_checkpoint.write(tar.END)
        no_checkpoint.seek(0)
        stage.kind.start_with_files(Begin(key, spec), [no_checkpoint.fileno()])
    follower = stage.follow(key)
    assert await follower.line() == "ready"
    await follower.close()
    return key


async def stopped(stage: Stage, script: str, **fields: Any) -> End:
    key = await started(stage, script, **fields)
    stage.kind.terminate(key)
    return await stage.end_of(key)


def is_resumable(end: End) -> bool:
    assert end.report.files is not None, end.report
    is_copy = end.report.copy is not None and end.report.copy.name == end.report.files.name
    assert bool(end.report.warnings) != is_copy
    return is_copy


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
async def test_the_program_saves_and_no_script_goes_on(stage: Stage, script: str) -> None:
    end = await stopped(stage, script)
    assert end.stdout.split().count("saved") == 1 + script.count("saved")
    assert (end.stdout.count("ready"), end.stdout.count("next")) == (1, 0)
    assert is_resumable(end)
    assert stage.processes() == []


async def test_all_processes_of_a_slurm_job_get_term_at_once(stage: Stage) -> None:
    assert "saved" not in (await stopped(stage, TRAIN, job_number=1)).stdout


@pytest.mark.parametrize(
    "script",
    [
        f"exec {WRITE_HALF}",
        f"{WRITE_HALF} | cat",
        f"timeout 1000 {WRITE_HALF}",
        f"trap 'exit 1' TERM; {WRITE_HALF}",
        f"mkfifo up; {TRAIN} > up & read _ < up; {WRITE_HALF}",
        "echo half > ckpt; echo ready; sleep 1000",
    ],
)
async def test_files_are_returned_but_not_resumed_if_term_has_killed_their_writer(stage: Stage, script: str) -> None:
    assert not is_resumable(await stopped(stage, script))


async def test_after_a_crash_in_a_save_the_last_quiet_copy_counts(stage: Stage) -> None:
    key = await started(stage, "trap 'echo half > ckpt; kill -KILL $$' TERM; echo whole > ckpt; echo ready; sleep 1000")
    await stage.until(lambda: key in stage.copies)
    stage.kind.terminate(key)
    end = await stage.end_of(key)
    assert end.report.copy is not None
    assert (is_resumable(end), end.report.copy) == (False, stage.copies[key].newest)


async def test_a_program_that_hangs_after_its_save_keeps_that_save(stage: Stage) -> None:
    key = await started(stage, "trap 'echo whole > ckpt; sleep 5; kill -KILL $$' TERM; echo ready; sleep 1000 & wait")
    stage.kind.terminate(key)
    assert is_resumable(await stage.end_of(key))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
async def test_an_ordinary_exit_code_does_not_hide_that_a_file_was_open(stage: Stage, number: int) -> None:
    program = "import signal; signal.signal(15, lambda *_: exit(1)); $HALF"
    key = await started(
        stage, f'echo whole > ckpt; mkfifo go; echo ready; read _ < go; $PYTHON -c "{program}" || exit 1'
    )
    await stage.until(lambda: key in stage.copies)
    (shell,) = stage.processes()
    let_go(shell)
    await until(lambda: Path(f"/proc/{shell}/cwd/ckpt").read_text() == "half\n")
    if number == signal.SIGTERM:
        stage.kind.terminate(key)
    else:
        await asyncio.sleep(10 * LOOK_S)  # No event tells of a look.
        os.kill(stage.processes()[-1], number)
    assert not is_resumable(await stage.end_of(key))
