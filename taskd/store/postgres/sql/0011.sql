-- Tasks whose ids come from an idempotency key, by their list position: see core/tasks/id_times.py.
-- Each index that lists use has a counterpart here. Array entries are left out. INCLUDE allows index-only scans.
CREATE INDEX tasks_keyed
ON taskd.tasks ((int8send(trunc(submitted_s * 65536000)::int8) || substr(id, 9))) INCLUDE (id, submitted_s)
WHERE substr(id, 5, 2) = '\x0000' AND NOT get_byte(id, 6) BETWEEN 136 AND 143;

CREATE INDEX tasks_keyed_open
ON taskd.tasks ((int8send(trunc(submitted_s * 65536000)::int8) || substr(id, 9))) INCLUDE (id, submitted_s)
WHERE is_open AND substr(id, 5, 2) = '\x0000' AND NOT get_byte(id, 6) BETWEEN 136 AND 143;

CREATE INDEX tasks_keyed_unwell
ON taskd.tasks ((int8send(trunc(submitted_s * 65536000)::int8) || substr(id, 9))) INCLUDE (id, submitted_s)
WHERE is_unwell AND substr(id, 5, 2) = '\x0000' AND NOT get_byte(id, 6) BETWEEN 136 AND 143;

CREATE INDEX tasks_keyed_labelled
ON taskd.tasks ((int8send(trunc(submitted_s * 65536000)::int8) || substr(id, 9))) INCLUDE (id, submitted_s)
WHERE is_labelled AND substr(id, 5, 2) = '\x0000' AND NOT get_byte(id, 6) BETWEEN 136 AND 143;
