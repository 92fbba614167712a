"""`make coverage`: line coverage of taskd across all processes of the test suites."""
