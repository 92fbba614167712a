"""The part of `make soak NAME=real` in which one user's training runs hold all GPUs and another keeps requesting one.

It checks that snapshots stay recent, that a preempted training run neither loses nor repeats a step, and that files
that match no fetch pattern can be fetched from the retained directories at the end.
"""

import json
import threading
import time
from typing import Any

from tests.support.machine import Machine

GPUS = 2
TRAINING_USER = "cleo"
COMPETING_USER = "dave"
PREEMPTED_WITHIN_S = 900  # An attempt is protected for ten minutes.
SNAPSHOT_AGE_S_MAX = 300
SAMPLE_S = 15.0
STOP_FILE = "/srv/trainings-may-end"

# The checkpoint holds all steps so far, plus enough weights that snapshots go through the file store.
TRAINING = f"""#!/usr/bin/python3
import json, os, pathlib, signal, sys, time

checkpoint = pathlib.Path("checkpoint-" + sys.argv[1])
steps = json.loads(checkpoint.read_text())["steps"] if checkpoint.exists() else []
signals = []
signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))

def save():
    checkpoint.write_text(json.dumps(dict(steps=steps, weights=os.urandom(500_000).hex())))

while not signals and not os.path.exists("{STOP_FILE}"):
    steps.append(len(steps) + 1)
    print("step=%d loss=%f" % (steps[-1], 1 / steps[-1]), flush=True)
    if steps[-1] % 20 == 0:
        save()
    time.sleep(1)
save()
pathlib.Path("plot-" + sys.argv[1]).write_text(str(len(steps)))
sys.exit(143 if signals else 0)
"""


def share_gpus(leader: Machine, worker: Machine, stop: threading.Event) -> int:
    """Run until `stop` is set, check the results, and return the number of preemptions."""
    options = f"--name trainings --array 1-{GPUS} --gpus 1 --resume --send /mnt/train.py --fetch 'checkpoint-*'"
    _taskd(leader, TRAINING_USER, f"submit -q {options} -- ./train.py {{}}")
    numbers = range(1, GPUS + 1)
    competing_tasks: list[str] = []
    while not stop.wait(SAMPLE_S):
        for number in numbers:
            training = _show(leader, TRAINING_USER, f"trainings.{number}")
            assert time.time() - (training["snapshotted"] or training["submitted"]) < SNAPSHOT_AGE_S_MAX, training
        if not competing_tasks or _show(leader, COMPETING_USER, competing_tasks[-1])["state"] == "succeeded":
            line = f"echo $TASKD_TASK_ID > note-{len(competing_tasks)}; sleep 5"
            competing_tasks.append(
                _taskd(leader, COMPETING_USER, f"submit -q --gpus 1 --send /mnt/train.py --shell '{line}'")
            )

    worker.run(f"touch {STOP_FILE}")
    _taskd(leader, TRAINING_USER, "wait -q --timeout 2m trainings")
    for number, task in enumerate(competing_tasks):
        _taskd(leader, COMPETING_USER, f"wait -q --timeout 2m {task}")
        _taskd(leader, COMPETING_USER, f"fetch {task} note-{number}")
        assert leader.run(f"cat /home/{COMPETING_USER}/note-{number}") == task
    preemptions = sum(_check_training(leader, number) for number in numbers)
    print(f"shared: training runs were preempted {preemptions} times, for {len(competing_tasks)} tasks of another user")
    return preemptions


def _check_training(leader: Machine, number: int) -> int:
    """Check that a training run lost and repeated no step, and return its number of preemptions."""
    task = f"trainings.{number}"
    *stopped, _ = attempts = _show(leader, TRAINING_USER, task)["attempts"]
    assert all(attempt["outcome"] == "preempted" for attempt in stopped), attempts
    _taskd(leader, TRAINING_USER, f"fetch {task} checkpoint-{number} plot-{number}")
    steps = json.loads(leader.run(f"cat /home/{TRAINING_USER}/checkpoint-{number}"))["steps"]
    assert leader.run(f"cat /home/{TRAINING_USER}/plot-{number}") == str(len(steps))
    logs = [_taskd(leader, TRAINING_USER, f"logs {task} --attempt {attempt['number']}") for attempt in attempts]
    assert [line.split()[0] for log in logs for line in log.splitlines()] == [f"step={step}" for step in steps]
    return len(stopped)


def _show(leader: Machine, user: str, task: str) -> Any:
    return json.loads(_taskd(leader, user, f"show --json {task}"))


def _taskd(leader: Machine, user: str, arguments: str) -> str:
    return leader.run(f"cd /home/{user} && runuser -u {user} -- taskd {arguments}")
