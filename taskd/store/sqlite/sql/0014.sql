-- Tasks with dependencies, which a retry searches. These bytes are "after" in msgpack. Array entries are left out,
-- because they only repeat the dependencies of their array.
CREATE INDEX tasks_dependent ON tasks (id)
WHERE instr(spec, x'a56166746572') AND substr(id, 7, 1) NOT BETWEEN x'88' AND x'8f';
