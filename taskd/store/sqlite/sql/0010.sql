-- Version 10: nodes are metadata, and each row of metadata names the commit that created it. Removed rows are not kept.
DELETE FROM metadata WHERE value = x'' AND (kind != 'mark' OR number = 9e999);

INSERT INTO metadata
SELECT 'node', '', CAST(nodes.node_id AS TEXT),
    CAST(json_array(
        nodes.node_id, name, json(iif(roles = '', '[]', '["' || replace(roles, ',', '","') || '"]')), drain_reason,
        seen_s, json(iif(has_stopped, 'true', 'false')), excused_until_s
    ) AS BLOB),
    0.0, seen_s, newest.*
FROM nodes, (SELECT epoch, node_id, boot, lsn FROM version_vector ORDER BY epoch DESC, node_id, boot DESC LIMIT 1) AS newest;
DROP TABLE nodes;

ALTER TABLE metadata ADD COLUMN created_epoch INTEGER NOT NULL DEFAULT 0;
ALTER TABLE metadata ADD COLUMN created_node_id INTEGER NOT NULL DEFAULT 0;
ALTER TABLE metadata ADD COLUMN created_boot INTEGER NOT NULL DEFAULT 0;
ALTER TABLE metadata ADD COLUMN created_lsn INTEGER NOT NULL DEFAULT 0;
UPDATE metadata SET created_epoch = epoch, created_node_id = node_id, created_boot = boot, created_lsn = lsn;
