"""Fixtures for the tests of this folder."""

from tests.daemon.shells import head, store  # noqa: F401
