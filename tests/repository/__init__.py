"""Tests of the repository itself, which `make check` runs. They read nearly every file."""
