-- Version 9: a stopped worker is not missed while it is paused or outside its hours.

ALTER TABLE nodes ADD COLUMN excused_until_s REAL NOT NULL DEFAULT 0;
