"""The program behind `notify` tasks: composes a message about finished tasks and sends it with Apprise."""
