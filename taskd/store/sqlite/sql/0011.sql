-- Version 11: a failed array stays in the index of failures after a retry, which may have left out some of its entries.
DROP INDEX tasks_unwell;
CREATE INDEX tasks_unwell ON tasks (id)
WHERE state > 20 AND state != 22 AND (retried_as = x'' OR substr(id, 7, 1) BETWEEN x'80' AND x'87');
