"""The supervisor, which may run as root, and the shims that it forks to run the processes of tasks."""
