"""Compares the fake scheduler of the API, CLI and client tests with the daemon: every test runs against both."""
