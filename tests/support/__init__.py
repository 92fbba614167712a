"""Helpers shared by tests in several directories. Tests import from here, never from other tests."""
