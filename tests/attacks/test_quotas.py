"""A user who exhausts the task, shape and schedule quotas must not block other users or the administrator."""

import pwd

from tests.support.cluster import eventually
from tests.support.other_user import as_other_user
from tests.support.replicas import replicas
from tests.support.runner_harness import needs_root, traversable_directory

pytestmark = needs_root
ENV = {"TASKD_API_SOCKET_MODE": "0666", "TASKD_SCHEDULER_QUEUED_MAX": "10000"}
TASK = {"argv": ["true"]}
DELAYED = {**TASK, "delay": "1d"}
LARGE_SCHEDULE = {"tasks": {**TASK, "env": {"A": "x" * 100_000, "B": "x" * 100_000}}, "cron": "* * */28 2 6#5"}


def test_user_at_every_quota_does_not_block_others() -> None:
    bob = pwd.getpwnam("nobody").pw_uid
    alice = pwd.getpwnam("daemon").pw_uid
    with traversable_directory() as directory, replicas(directory, 2, 1, env=ENV) as cluster:
        leader, standby = cluster.schedulers
        leader.home.chmod(0o711)  # The socket is inside this directory.
        with as_other_user(bob):
            unsatisfiable = [{**TASK, "constraints": [f"rack={number}"]} for number in range(2500)]
            status, response = leader.request("POST", "/v1/tasks", unsatisfiable)
            assert (status, "1,800 different combinations" in response["error"]["message"]) == (429, True)
            assert not leader.ok("GET", "/v1/tasks")["tasks"], "no part of the list was accepted"
            leader.submit(*unsatisfiable[:1799], *[DELAYED] * 2701)
            assert leader.request("POST", "/v1/tasks", DELAYED)[0] == 429
            statuses = [
                leader.request("PUT", f"/v1/schedules/large{number}", LARGE_SCHEDULE)[0] for number in range(19)
            ]
            assert statuses == [200] * 18 + [507]
        with as_other_user(alice):
            (task,) = leader.submit({"type": "noop"})
            assert leader.wait([task])[task]["state"] == "succeeded"
            leader.ok("PUT", "/v1/schedules/tick", {"tasks": {"type": "noop"}, "every": 1})
            eventually(lambda: leader.ok("GET", "/v1/schedules/tick")["last_id"])
        assert leader.ok("PUT", "/v1/queues/default", {"paused": True})["paused"]
        assert standby.ok("GET", "/v1/cluster")["term"] == 1
