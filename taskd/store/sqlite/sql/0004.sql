-- Version 4: metadata: queues, schedules, and the watermarks of schedules (see protocol.messages.MetadataRow).
CREATE TABLE named (
    kind TEXT NOT NULL,
    owner TEXT NOT NULL,
    name TEXT NOT NULL,
    value BLOB NOT NULL,
    number REAL NOT NULL,
    changed_s REAL NOT NULL,
    epoch INTEGER NOT NULL,
    node_id INTEGER NOT NULL,
    boot INTEGER NOT NULL,
    lsn INTEGER NOT NULL,
    PRIMARY KEY (kind, owner, name)
) WITHOUT ROWID;
