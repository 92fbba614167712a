-- Tasks whose IDs come from an idempotency key, by their list position: see core/tasks/id_times.py.
-- Each index that lists use has a counterpart here. Array tasks are excluded. INCLUDE allows index-only scans.
CREATE INDEX tasks_keyed
ON taskd.tasks ({POSITION}) INCLUDE (id, submitted_s)
WHERE {IS_KEYED};

CREATE INDEX tasks_keyed_open
ON taskd.tasks ({POSITION}) INCLUDE (id, submitted_s)
WHERE is_open AND {IS_KEYED};

CREATE INDEX tasks_keyed_unwell
ON taskd.tasks ({POSITION}) INCLUDE (id, submitted_s)
WHERE is_unwell AND {IS_KEYED};

CREATE INDEX tasks_keyed_labelled
ON taskd.tasks ({POSITION}) INCLUDE (id, submitted_s)
WHERE is_labelled AND {IS_KEYED};
