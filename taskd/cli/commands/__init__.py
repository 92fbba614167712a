"""One module per `taskd` command."""
