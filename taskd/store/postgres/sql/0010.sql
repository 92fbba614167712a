-- Tasks with dependencies, which a retry searches. These bytes are "after" in msgpack. Array entries are left out,
-- because they only repeat the dependencies of their array.
CREATE INDEX tasks_dependent ON taskd.tasks (id)
WHERE position('\xa56166746572'::bytea IN spec) > 0 AND NOT get_byte(id, 6) BETWEEN 136 AND 143;
