"""Discovers and numbers this machine's GPUs, and checks that tasks can use them (decision 0066).

This runs in the supervisor because it shares its systemd unit with the tasks. The worker's unit hides all devices.
"""
