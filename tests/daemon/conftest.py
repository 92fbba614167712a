"""Fixtures for the daemon tests."""

from tests.daemon.shells import head, store  # noqa: F401
