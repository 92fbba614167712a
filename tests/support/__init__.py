"""The harness: what tests in several folders share. Tests import from here, and never from other tests."""
