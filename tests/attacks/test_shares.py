"""A user who exhausts the task, shape and schedule quotas must not block other users or the administrator."""

from __future__ import annotations

import pwd

from tests.support.cluster import eventually
from tests.support.replicas import replicas
from tests.support.stage import needs_root, open_directory
from tests.support.strangers import stranger

pytestmark = needs_root
ENV = {"TASKD_API_SOCKET_MODE": "0666", "TASKD_SCHEDULER_QUEUED_MAX": "10000"}
TASK = {"argv": ["true"]}
DELAYED = {**TASK, "delay": "1d"}
LARGE_SCHEDULE = {"tasks": {**TASK, "env": {"A": "x" * 100_000, "B": "x" * 100_000}}, "cron": "* * */28 2 6#5"}


def test_a_user_at_every_limit_does_not_block_others() -> None:
    bob = pwd.getpwnam("nobody").pw_uid
    alice = pwd.getpwnam("daemon").pw_uid
    with open_directory() as directory, replicas(directory, 2, 1, env=ENV) as made:
        leader, standby = made.schedulers
        leader.home.chmod(0o711)  # The socket is inside this directory.
        with stranger(bob):
            unmet = [{**TASK, "constraints": [f"rack={number}"]} for number in range(2500)]
            status, answer = leader.ask("POST", "/v1/tasks", unmet)
            assert (status, "1,800 different combinations" in answer["error"]["message"]) == (429, True)
            assert not leader.ok("GET", "/v1/tasks")["tasks"], "no part of the list was accepted"
            leader.submit(*unmet[:1799], *[DELAYED] * 2701)
            assert leader.ask("POST", "/v1/tasks", DELAYED)[0] == 429
            statuses = [leader.ask("PUT", f"/v1/schedules/large{number}", LARGE_SCHEDULE)[0] for number in range(19)]
            assert statuses == [200] * 18 + [507]
        with stranger(alice):
            (task,) = leader.submit({"type": "noop"})
            assert leader.wait([task])[task]["state"] == "succeeded"
            leader.ok("PUT", "/v1/schedules/tick", {"tasks": {"type": "noop"}, "every": 1})
            eventually(lambda: leader.ok("GET", "/v1/schedules/tick")["last_id"])
        assert leader.ok("PUT", "/v1/queues/default", {"paused": True})["paused"]
        assert standby.ok("GET", "/v1/cluster")["term"] == 1
