"""Code that runs in a shim, as the task's user. The rest of `supervisor` may run as root."""
