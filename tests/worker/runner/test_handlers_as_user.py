"""Handlers running as another user, with a temporary directory private to that user."""

import os
import pwd
import signal

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.worker.runner.handlers.messages import FRAME_FILES_MAX
from tests.support.handler_harness import HandlerHarness, result_of, world_executable_python
from tests.support.runner_harness import USER, needs_root, new_key, traversable_directory, until


@needs_root
async def test_handler_user_can_read_inputs_from_root_only_directory() -> None:
    with world_executable_python(), traversable_directory() as directory:
        (directory / "inputs").mkdir(0o700)
        launches = []
        for number in range(2 * FRAME_FILES_MAX):
            file = directory / f"inputs/{number}"
            file.write_text(f'{{"id":"a","name":"scan","index":{number},"state":"succeeded","attempts":1}}\n')
            launches += [
                LaunchRequest(new_key(), TaskSpec("surroundings", env={"TASKD_INPUTS": str(file)})) for _ in range(2)
            ]
        async with HandlerHarness(directory, user=USER) as harness:
            for position, key in enumerate(harness.start_all(*launches)):
                assert result_of(await harness.wait_finished(key))[2] == [["scan", position // 2, None]]


@needs_root
async def test_handler_calls_run_as_configured_unprivileged_user() -> None:
    with world_executable_python(), traversable_directory() as directory:
        async with HandlerHarness(directory, user=USER) as harness:
            identity = await harness.result("identity")
            user = pwd.getpwnam(USER)
            assert (identity["uid"], identity["gid"], identity["capabilities"]) == (user.pw_uid, user.pw_gid, 0)
            assert identity["mode"] == 0o700
            # The next process may get the same shim, and so a new directory with the same path.
            os.mkdir(left_behind := f"{identity['temporary']}/left-behind")
            os.chown(left_behind, user.pw_uid, user.pw_gid)
            harness.pool.kill(key := harness.start("spin"))
            await harness.wait_finished(key)
            await harness.wait_for_full_pool()
            finished = await harness.run("vanish", how="kill")
            assert finished.outcome is Outcome.SIGNAL
            assert finished.report.signal == signal.SIGKILL
            await until(lambda: not os.path.exists(left_behind))
            assert await harness.result("add", left=2, right=3) == 5
