-- Version 5: tasks with labels, such as the jobs of sbatch, are found among millions that have none.

-- These bytes are "labels" in msgpack. A spec without labels has no such field.
CREATE INDEX tasks_labelled ON tasks (id) WHERE instr(spec, x'a66c6162656c73');
