-- Version 4: a stopped worker is not missed while it is paused or outside its hours.

ALTER TABLE taskd.nodes ADD COLUMN excused_until_s float8 NOT NULL DEFAULT 0;
