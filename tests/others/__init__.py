"""Third-party test suites, run with taskd's Executor in place of their process pools."""
