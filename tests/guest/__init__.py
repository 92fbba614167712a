"""Tests that run in a VM whose kernel has cgroup v2, regardless of the host. `make test-guest` runs them; the default
suite does not.
"""
