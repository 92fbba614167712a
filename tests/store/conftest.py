"""Fixtures that open each kind of store and close it after the test."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from taskd.store.base import Store
from taskd.store.sqlite.store import SQLiteStore

OpenStore = Callable[[], Store]

STORES: dict[str, Callable[[Path], Store]] = {
    "sqlite": lambda directory: SQLiteStore(directory / "taskd.db"),
}


@pytest.fixture(params=STORES)
def open_store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OpenStore]:
    """A function that opens the same database on every call."""
    opened: list[Store] = []

    def open_one() -> Store:
        store = STORES[request.param](tmp_path)
        opened.append(store)
        return store

    yield open_one
    for store in opened:
        store.close()


@pytest.fixture
def store(open_store: OpenStore) -> Store:
    return open_store()
