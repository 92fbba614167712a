"""Runs the store conformance suite against SQLite. tests/postgres/test_store.py runs it against PostgreSQL."""

from tests.support.store_suite import *  # noqa: F403  # the tests, with the fixtures of this folder
from tests.support.store_suite_arrays import *  # noqa: F403  # the same
from tests.support.store_suite_usage import *  # noqa: F403  # the same
