-- Version 3: tables are named with the standard terms.

ALTER TABLE taskd.reign RENAME TO leadership;
ALTER TABLE taskd.leadership RENAME COLUMN signs TO heartbeats;
ALTER TABLE taskd.seen RENAME TO version_vector;
ALTER TABLE taskd.named RENAME TO metadata;
ALTER INDEX taskd.named_pkey RENAME TO metadata_pkey;
