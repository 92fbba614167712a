"""One module per command. Each defines `COMMAND`, its syntax, and `run(arguments)`, which returns the exit code."""
