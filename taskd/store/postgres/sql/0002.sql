-- Version 2: the schema has a version, and tasks are found by labels and by the number of a Slurm job.
-- Some databases without a version already have these columns.

CREATE TABLE taskd.version (number int NOT NULL);  -- One row.
INSERT INTO taskd.version VALUES (2);

ALTER TABLE taskd.tasks
    -- These bytes are "labels" in msgpack. A spec without labels has no such field.
    ADD COLUMN IF NOT EXISTS is_labelled bool
        GENERATED ALWAYS AS (position('\xa66c6162656c73'::bytea IN spec) > 0) STORED,
    ADD COLUMN IF NOT EXISTS job_number int8 NOT NULL DEFAULT 0;  -- 0: the task is not a Slurm job

CREATE INDEX IF NOT EXISTS tasks_labelled ON taskd.tasks (id) WHERE is_labelled;
CREATE INDEX IF NOT EXISTS tasks_job_number ON taskd.tasks (job_number) WHERE job_number > 0;
