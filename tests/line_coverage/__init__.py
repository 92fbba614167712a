"""`make coverage`: which lines of taskd the suites run, in all of their processes."""
