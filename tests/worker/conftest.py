"""Fixtures for the runner tests."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.support.handler_harness import HandlerHarness
from tests.support.runner_harness import USER, CommandHarness, kill_supervisors, needs_root, traversable_directory


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_handlers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HandlerHarness]:
    """A handler process shared by a module's tests, which must leave it usable or let it be replaced."""
    async with HandlerHarness(tmp_path_factory.mktemp("handlers")) as stage:
        yield stage


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that any user can traverse. Teardown kills the supervisors left in it."""
    with traversable_directory() as directory:
        yield directory
        kill_supervisors(directory)


@pytest_asyncio.fixture(
    scope="package", loop_scope="package", params=["", pytest.param(USER, marks=needs_root)], ids=["self", USER]
)
async def stage(request: pytest.FixtureRequest) -> AsyncIterator[CommandHarness]:
    """A shared harness, parametrized to run tasks as the current user and as another user.

    Test modules that use it must set `pytestmark = pytest.mark.asyncio(loop_scope="package")`.
    """
    with traversable_directory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("DATABASE_PASSWORD", "secret")
        patch.setenv("LC_TIME", "C")
        patch.setenv("TASKD_STATE_DIR", "/somewhere")
        async with CommandHarness(directory, user=request.param) as stage:
            yield stage
        kill_supervisors(directory)
