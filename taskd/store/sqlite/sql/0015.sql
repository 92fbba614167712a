-- Tasks whose IDs come from an idempotency key, by their list position: see core/tasks/id_times.py.
-- Each index that lists use has a counterpart here. Array tasks are excluded.
CREATE INDEX tasks_keyed
ON tasks ({POSITION})
WHERE {IS_KEYED};

CREATE INDEX tasks_keyed_unfinished
ON tasks ({POSITION})
WHERE {IS_UNFINISHED} AND {IS_KEYED};

CREATE INDEX tasks_keyed_unwell
ON tasks ({POSITION})
WHERE {IS_UNSUCCESSFUL} AND {IS_KEYED};

CREATE INDEX tasks_keyed_labelled
ON tasks ({POSITION})
WHERE {IS_KEYED} AND {HAS_LABELS};
