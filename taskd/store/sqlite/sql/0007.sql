-- Version 7: tables are named with the standard terms.

ALTER TABLE seen RENAME TO version_vector;

-- Queues, schedules and watermarks, which are replicated. The table `meta` describes only this database file.
ALTER TABLE named RENAME TO metadata;
