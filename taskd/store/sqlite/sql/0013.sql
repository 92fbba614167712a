-- Version 13: the oldest version that taskd can open, created from an empty file. Development builds used the lower
-- numbers, so never reuse them.

-- Metadata local to this database file.
CREATE TABLE meta (
    -- store_id, writer: 16 random bytes each. term: the greatest seen, as JSON.
    -- purged: the last commit that removed tasks, a protocol.messages.CommitId as JSON.
    key   TEXT PRIMARY KEY,
    value BLOB NOT NULL
) STRICT, WITHOUT ROWID;

-- The columns are those of protocol.messages.TaskRow. A table with row IDs, because reports and params
-- can be large, and large rows make a WITHOUT ROWID tree deep and slow.
CREATE TABLE tasks (
    id          BLOB PRIMARY KEY NOT NULL,  -- 16 bytes, UUIDv7: time-ordered, so that new ones are appended
    state       INTEGER NOT NULL,           -- core.tasks.spec.TaskState
    priority    INTEGER NOT NULL,
    queue       TEXT NOT NULL,
    type        TEXT NOT NULL,
    name        TEXT NOT NULL,
    owner       TEXT NOT NULL,
    submitted_s REAL NOT NULL,
    changed_s   REAL NOT NULL,
    finished_s  REAL NOT NULL,
    epoch       INTEGER NOT NULL,
    node_id     INTEGER NOT NULL,
    boot        INTEGER NOT NULL,
    lsn         INTEGER NOT NULL,
    notability  INTEGER NOT NULL DEFAULT 0, -- before the large columns, so that the purge need not read them
    spec        BLOB NOT NULL,              -- msgpack of core.tasks.spec.TaskSpec
    record      BLOB NOT NULL,              -- msgpack of core.tasks.spec.Record
    retried_as  BLOB NOT NULL DEFAULT {EMPTY_BLOB},  -- the ID of the latest retry
    job_number  INTEGER NOT NULL DEFAULT 0  -- 0: the task is not a Slurm job
) STRICT;

-- Keeps scheduler startup and the most common lists fast, regardless of the number of finished tasks.
CREATE INDEX tasks_unfinished ON tasks (id) WHERE {IS_UNFINISHED};

-- Failed, timed out or expired, and not retried.
CREATE INDEX tasks_unwell ON tasks (id)
WHERE {IS_UNSUCCESSFUL};

CREATE INDEX tasks_labelled ON tasks (id) WHERE {HAS_LABELS};

-- The history: see core/tasks/history.py.
CREATE INDEX tasks_notable ON tasks (notability, id) WHERE notability > 0;

-- Not unique: two leaders may have assigned the same number, and both jobs must be kept.
CREATE INDEX tasks_job_number ON tasks (job_number) WHERE job_number > 0;

-- The commits stored from each leader, so that schedulers can work out which ones they are missing.
CREATE TABLE version_vector (
    epoch   INTEGER NOT NULL,
    node_id INTEGER NOT NULL,
    boot    INTEGER NOT NULL,
    lsn     INTEGER NOT NULL,  -- all commits of that term up to this one are stored
    PRIMARY KEY (epoch, node_id, boot)
) STRICT, WITHOUT ROWID;

-- Nodes, queues, schedules and watermarks: see protocol.messages.MetadataRow.
CREATE TABLE metadata (
    kind      TEXT NOT NULL,
    owner     TEXT NOT NULL,
    name      TEXT NOT NULL,
    value     BLOB NOT NULL,
    number    REAL NOT NULL,
    changed_s REAL NOT NULL,
    epoch     INTEGER NOT NULL,
    node_id   INTEGER NOT NULL,
    boot      INTEGER NOT NULL,
    lsn       INTEGER NOT NULL,
    -- The commit that created the row.
    created_epoch   INTEGER NOT NULL DEFAULT 0,
    created_node_id INTEGER NOT NULL DEFAULT 0,
    created_boot    INTEGER NOT NULL DEFAULT 0,
    created_lsn     INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (kind, owner, name)
) WITHOUT ROWID;
