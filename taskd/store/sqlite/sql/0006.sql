-- Version 6: a Slurm job has a number apart from its id, and is found by that number.

ALTER TABLE tasks ADD COLUMN job_number INTEGER NOT NULL DEFAULT 0;  -- 0: the task is not a Slurm job

-- Not unique: two leaders may have given the same number, and both jobs must be kept.
CREATE INDEX tasks_job_number ON tasks (job_number) WHERE job_number > 0;
