"""Handlers running as another user, with a temporary directory private to that user."""

from __future__ import annotations

import os
import pwd
import signal

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.worker.runner.handlers.messages import FRAME_FILES_MAX
from tests.support.handler_stage import HandlerStage, python_for_everybody, result_of
from tests.support.stage import USER, needs_root, new_key, open_directory, until


@needs_root
async def test_only_the_user_of_handlers_can_read_the_results_of_earlier_tasks() -> None:
    with python_for_everybody(), open_directory() as directory:
        (directory / "inputs").mkdir(0o700)
        begins = []
        for number in range(2 * FRAME_FILES_MAX):
            file = directory / f"inputs/{number}"
            file.write_text(f'{{"id":"a","name":"scan","index":{number},"state":"succeeded","attempts":1}}\n')
            begins += [
                LaunchRequest(new_key(), TaskSpec("surroundings", env={"TASKD_INPUTS": str(file)})) for _ in range(2)
            ]
        async with HandlerStage(directory, user=USER) as stage:
            for place, key in enumerate(stage.start_all(*begins)):
                assert result_of(await stage.end_of(key))[2] == [["scan", place // 2, None]]


@needs_root
async def test_calls_run_as_the_user() -> None:
    with python_for_everybody(), open_directory() as directory:
        async with HandlerStage(directory, user=USER) as stage:
            facts = await stage.result("identity")
            user = pwd.getpwnam(USER)
            assert (facts["uid"], facts["gid"], facts["capabilities"]) == (user.pw_uid, user.pw_gid, 0)
            assert facts["mode"] == 0o700
            # The next process may get the same shim, and so a new directory with the same path.
            os.mkdir(left_behind := f"{facts['temporary']}/left-behind")
            os.chown(left_behind, user.pw_uid, user.pw_gid)
            stage.pool.kill(key := stage.start("spin"))
            await stage.end_of(key)
            await stage.until_whole()
            end = await stage.run("vanish", how="kill")
            assert end.outcome is Outcome.SIGNAL
            assert end.report.signal == signal.SIGKILL
            await until(lambda: not os.path.exists(left_behind))
            assert await stage.result("add", left=2, right=3) == 5
