-- Version 6: a failed array stays in the index of failures after a retry, which may have left out some of its entries.
ALTER TABLE taskd.tasks DROP COLUMN is_unwell;
ALTER TABLE taskd.tasks ADD COLUMN is_unwell bool
    GENERATED ALWAYS AS (state IN (21, 23, 24) AND (retried_as = '' OR get_byte(id, 6) BETWEEN 128 AND 135)) STORED;
CREATE INDEX tasks_unwell ON taskd.tasks (id) WHERE is_unwell;
