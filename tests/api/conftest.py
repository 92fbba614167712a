"""Fixtures for the API tests."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fake_service import FakeService


@pytest.fixture
def service() -> FakeService:
    return FakeService()


@pytest.fixture
def path() -> Iterator[Path]:
    """A short socket path: pytest's temporary directories are too deep for a Unix socket address."""
    directory = Path(tempfile.mkdtemp(prefix="taskd-"))
    yield directory / "taskd.sock"
    shutil.rmtree(directory)
