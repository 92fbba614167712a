"""The program of `notify` tasks: it writes one message about tasks that have ended, and sends it with Apprise."""
