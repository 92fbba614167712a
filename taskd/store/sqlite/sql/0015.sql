-- Tasks whose ids come from an idempotency key, by their list position: see core/tasks/id_times.py.
-- Each index that lists use has a counterpart here. Array entries are left out.
CREATE INDEX tasks_keyed
ON tasks (printf('%016X', CAST(submitted_s * 65536000 AS INTEGER)) || hex(substr(id, 9)))
WHERE substr(id, 5, 2) = x'0000' AND substr(id, 7, 1) NOT BETWEEN x'88' AND x'8f';

CREATE INDEX tasks_keyed_unfinished
ON tasks (printf('%016X', CAST(submitted_s * 65536000 AS INTEGER)) || hex(substr(id, 9)))
WHERE state < 20 AND substr(id, 5, 2) = x'0000' AND substr(id, 7, 1) NOT BETWEEN x'88' AND x'8f';

CREATE INDEX tasks_keyed_unwell
ON tasks (printf('%016X', CAST(submitted_s * 65536000 AS INTEGER)) || hex(substr(id, 9)))
WHERE state > 20 AND state != 22 AND (retried_as = x'' OR substr(id, 7, 1) BETWEEN x'80' AND x'87')
AND substr(id, 5, 2) = x'0000' AND substr(id, 7, 1) NOT BETWEEN x'88' AND x'8f';

CREATE INDEX tasks_keyed_labelled
ON tasks (printf('%016X', CAST(submitted_s * 65536000 AS INTEGER)) || hex(substr(id, 9)))
WHERE substr(id, 5, 2) = x'0000' AND substr(id, 7, 1) NOT BETWEEN x'88' AND x'8f' AND instr(spec, x'a66c6162656c73');
