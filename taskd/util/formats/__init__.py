"""Parsing and formatting of values: durations, sizes, cron patterns, placeholders, JSON, addresses. No I/O."""
