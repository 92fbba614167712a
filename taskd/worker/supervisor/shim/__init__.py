"""The code that runs in a shim, as the user of the task. The rest of `supervisor` may run as root."""
