"""How values are written and read: durations, sizes, cron patterns, placeholders, JSON, addresses. No I/O."""
