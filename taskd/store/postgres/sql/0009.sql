-- Version 9: the oldest version that taskd can open, created from an empty database. Development builds used the lower
-- numbers, so never reuse them. Columns and states match the embedded store (store/sqlite/sql).
CREATE SCHEMA IF NOT EXISTS taskd;

CREATE TABLE taskd.version (number int NOT NULL);  -- One row.
INSERT INTO taskd.version VALUES (9);

-- One row: the cluster that this database belongs to. NULL until a scheduler uses the database.
CREATE TABLE taskd.cluster (name text);
INSERT INTO taskd.cluster VALUES (NULL);

CREATE TABLE taskd.tasks (
    id          bytea PRIMARY KEY,
    state       int NOT NULL,
    priority    int NOT NULL,
    queue       text NOT NULL,
    type        text NOT NULL,
    name        text NOT NULL,
    owner       text NOT NULL,
    submitted_s float8 NOT NULL,
    changed_s   float8 NOT NULL,
    finished_s  float8 NOT NULL,
    epoch       int8 NOT NULL,
    node_id     int8 NOT NULL,
    boot        int8 NOT NULL,
    lsn         int8 NOT NULL,
    spec        bytea NOT NULL,
    record      bytea NOT NULL,
    retried_as  bytea NOT NULL,
    -- Indexing is_open and is_unwell instead of the state means that indexes are updated only when a task finishes.
    is_open     bool GENERATED ALWAYS AS ({IS_UNFINISHED}) STORED,
    is_labelled bool GENERATED ALWAYS AS ({HAS_LABELS}) STORED,
    job_number  int8 NOT NULL DEFAULT 0,  -- 0: the task is not a Slurm job
    notability  int NOT NULL DEFAULT 0,
    is_unwell   bool GENERATED ALWAYS AS ({IS_UNSUCCESSFUL}) STORED
) WITH (fillfactor = 60, autovacuum_vacuum_scale_factor = 0.05);
CREATE INDEX tasks_open ON taskd.tasks (id) WHERE is_open;
CREATE INDEX tasks_unwell ON taskd.tasks (id) WHERE is_unwell;
CREATE INDEX tasks_labelled ON taskd.tasks (id) WHERE is_labelled;
CREATE INDEX tasks_notable ON taskd.tasks (notability, id) WHERE notability > 0;
CREATE INDEX tasks_job_number ON taskd.tasks (job_number) WHERE job_number > 0;

CREATE TABLE taskd.metadata (
    kind text, owner text, name text, value bytea NOT NULL, number float8 NOT NULL, changed_s float8 NOT NULL,
    epoch int8 NOT NULL, node_id int8 NOT NULL, boot int8 NOT NULL, lsn int8 NOT NULL,
    created_epoch int8 NOT NULL, created_node_id int8 NOT NULL, created_boot int8 NOT NULL, created_lsn int8 NOT NULL,
    PRIMARY KEY (kind, owner, name)
);

-- One row: the current writer, the number of commits stored for its term, and the leader's heartbeat counter.
CREATE TABLE taskd.leadership (epoch int8, node_id int8, boot int8, lsn int8, heartbeats int8) WITH (fillfactor = 10);
INSERT INTO taskd.leadership VALUES (0, 0, 0, 0, 0);

-- The number of commits stored for each earlier term.
CREATE TABLE taskd.version_vector (epoch int8, node_id int8, boot int8, lsn int8);
