"""Which scheduler leads."""
