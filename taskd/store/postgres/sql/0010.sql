-- Tasks with dependencies, which a retry searches. Array tasks are excluded: they only repeat those of their array.
CREATE INDEX tasks_dependent ON taskd.tasks (id)
WHERE {IS_DEPENDENT};
