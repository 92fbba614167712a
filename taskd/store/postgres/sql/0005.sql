-- Version 5: nodes are metadata, and each row of metadata names the commit that created it. Removed rows are not kept.
DELETE FROM taskd.metadata WHERE value = '' AND (kind <> 'mark' OR number = 'infinity');

INSERT INTO taskd.metadata
SELECT 'node', '', nodes.node_id::text,
    convert_to(json_build_array(
        nodes.node_id, name, string_to_array(roles, ','), drain_reason, seen_s, has_stopped, excused_until_s
    )::text, 'UTF8'),
    0, seen_s, epoch, leadership.node_id, boot, lsn
FROM taskd.nodes, taskd.leadership;
DROP TABLE taskd.nodes;

ALTER TABLE taskd.metadata
    ADD COLUMN created_epoch int8, ADD COLUMN created_node_id int8, ADD COLUMN created_boot int8, ADD COLUMN created_lsn int8;
UPDATE taskd.metadata SET created_epoch = epoch, created_node_id = node_id, created_boot = boot, created_lsn = lsn;
ALTER TABLE taskd.metadata
    ALTER created_epoch SET NOT NULL, ALTER created_node_id SET NOT NULL, ALTER created_boot SET NOT NULL,
    ALTER created_lsn SET NOT NULL;
