"""Finds, counts and numbers the GPUs of this machine, and checks that tasks can use them (decision 0066).

The supervisor does this because it shares its systemd unit with the tasks. The worker's unit hides all devices.
"""
