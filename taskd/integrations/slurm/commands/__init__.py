"""One module for each command. Each has `COMMAND`, its syntax, and `run(arguments)`, which returns the exit code."""
