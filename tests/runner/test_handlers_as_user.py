"""Handlers as another user: calls go on as ever, with a temporary directory that only this user can enter."""

from __future__ import annotations

import os
import pwd
import signal

from taskd.core.tasks.spec import Outcome
from tests.support.handler_stage import HandlerStage, python_for_everybody
from tests.support.stage import USER, needs_root, open_directory, until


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
