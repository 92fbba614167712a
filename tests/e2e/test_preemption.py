"""Tests that a sweep is preempted for a second user, whichever step the leader crashes at. Timers are shortened."""

import os
from typing import Any

import pytest

from tests.support.cluster import eventually
from tests.support.other_user import as_other_user
from tests.support.replicas import replicas
from tests.support.runner_harness import traversable_directory
from tests.support.timing import scaled_time

# Records each start and stop in its checkpoint. $1 is the directory of marker files shared with the test.
TRAINING = """
save() { echo "$(cat ckpt) $1" >new && mv new ckpt; }
trap 'touch $1/saving; until [ -e $1/may-save ]; do sleep 0.2; done; save stopped; exit 143' TERM
save started
until [ -e $1/may-end ]; do sleep 0.2; done
echo "\\"$(cat ckpt)\\"" >$TASKD_RESULT_FILE
"""
SETTINGS = {
    **scaled_time(1 / 200),
    "TASKD_SCHEDULER_PREEMPTION": "true",
    "TASKD_WORKER_GPUS": "4",
    "TASKD_WORKER_SLOTS": "8",
    "TASKD_WORKER_TASK_USER": "self",
    "TASKD_API_SOCKET_MODE": "0666",
}


@pytest.mark.skipif(os.geteuid() != 0, reason="acting as a second user requires root")
@pytest.mark.parametrize("step", ["waiting", "saving", "saved", "running"])
def test_one_sweep_task_is_preempted_for_second_user_and_resumes_despite_leader_crash(step: str) -> None:
    with traversable_directory() as directory, replicas(directory, 2, 1, env=SETTINGS) as cluster:
        leader, standby = cluster.schedulers
        standby.home.chmod(0o755)
        markers = directory / "signs"
        markers.mkdir()
        markers.chmod(0o777)

        def reach(name: str) -> None:
            if name == step:
                leader.kill()

        def attempts(task_id: str) -> list[dict[str, Any]]:
            return list(standby.request("GET", f"/v1/tasks/{task_id}/attempts")[1].get("attempts", ()))

        gpu = {"gpus": 1}
        training = {"argv": ["sh", "-c", TRAINING, "sh", str(markers)], "fetch": ["ckpt"], "resume": True, **gpu}
        sweep = standby.submit(*[training] * 5)
        eventually(lambda: all(map(attempts, sweep[:4])))
        with as_other_user():
            (urgent,) = standby.submit(
                {"shell": f"cd {markers}; touch urgent; until [ -e may-end ]; do sleep 0.2; done", **gpu}
            )
        reach("waiting")
        eventually((markers / "saving").exists, 60)
        reach("saving")
        (markers / "may-save").touch()
        reach("saved")
        eventually((markers / "urgent").exists, 60)
        reach("running")
        (markers / "may-end").touch()
        cluster.wait_leader(2)
        results = standby.wait([*sweep, urgent])
        assert sorted(results[task_id]["result"] for task_id in sweep) == [" started"] * 4 + [
            " started stopped started"
        ]
        assert sum("was preempted by" in attempt["reason"] for task_id in sweep for attempt in attempts(task_id)) == 1
