"""The version of the program, in one place."""

VERSION = "0.13.0.dev0"
