//! The invariants of a file system's tables, as the queries of its consistency check.

use crate::CONTENTS;
use volume::lost::Probe;
use volume::{Device, Findings, Soundness};

/// The queries by which a file system is checked and compared.
pub const FILE_SYSTEM: Soundness = Soundness {
    contents: &CONTENTS,
    rules: &RULES,
    // Removed files that are only retained do not count.
    counts: "SELECT sum(kind != 2), sum(kind = 2), sum(used) FROM inodes
        WHERE links OR EXISTS (SELECT 1 FROM opens WHERE inode = id AND client != 0)",
    owned_ranges: "SELECT address, address + room, 0 FROM extents",
    housekeeping: &["clients", "opens", "locks", "shares", "holders", "leaving", "hot"],
};

/// In these queries kind 1 is a regular file, kind 2 a directory, and inode 1 the root. Bits 16 and 17 of a mode announce ACLs.
const RULES: [&str; 15] = [
    "SELECT 'the root is missing' WHERE NOT EXISTS (SELECT 1 FROM inodes WHERE id = 1 AND kind = 2)",
    "SELECT format('an entry of directory %d names file %d, which is missing', dir, inode) FROM entries
        WHERE NOT EXISTS (SELECT 1 FROM inodes WHERE id = inode)",
    "SELECT format('directory %d has entries, and is missing or has given their cookies out again', dir) FROM
        (SELECT dir, max(cookie) AS last FROM entries GROUP BY dir)
        WHERE NOT EXISTS (SELECT 1 FROM inodes WHERE id = dir AND kind = 2 AND extra > last)",
    "SELECT format('file %d counts %d more links than it has names', id, sum(n)) FROM
        (SELECT id, iif(kind = 2, id != 1, links) AS n FROM inodes UNION ALL SELECT inode, -1 FROM entries) GROUP BY id HAVING sum(n)",
    "SELECT format('directory %d counts %d more links than it has directories', id, sum(n)) FROM
        (SELECT id, links - 2 AS n FROM inodes WHERE kind = 2 UNION ALL SELECT parent, -1 FROM inodes WHERE kind = 2 AND id != 1)
        GROUP BY id HAVING sum(n)",
    "SELECT format('directory %d is not in its parent', id) FROM inodes i WHERE kind = 2 AND id != 1
        AND NOT EXISTS (SELECT 1 FROM entries e WHERE (e.dir, e.cookie, e.inode) = (i.parent, i.cookie, i.id))",
    "WITH RECURSIVE dirs AS MATERIALIZED (SELECT id, parent FROM inodes WHERE kind = 2),
        reached (id) AS (VALUES (1) UNION SELECT dirs.id FROM reached JOIN dirs ON dirs.parent = reached.id)
        SELECT format('directory %d cannot be reached from the root', id) FROM dirs WHERE id NOT IN reached",
    "SELECT format('file %d has no name, and nobody has it open', id) FROM inodes
        WHERE links = 0 AND NOT EXISTS (SELECT 1 FROM opens WHERE inode = id)",
    "SELECT format('file %d has a number that may be given out again', id) FROM inodes
        WHERE id > 1 AND id >= coalesce((SELECT value FROM settings WHERE name = 'next inode'), 0)",
    "SELECT format('the extent at %d of file %d does not fit its file', offset, inode) FROM extents LEFT JOIN inodes ON id = inode
        WHERE len > room OR room <= 0 OR (address - offset) % 4096
        OR iif(id IS NULL, inode NOT IN doomed, kind != 1 OR len AND offset + len > size)",
    "SELECT format('extents of file %d overlap at %d', inode, offset) FROM
        (SELECT inode, offset, lag(offset + room) OVER (PARTITION BY inode ORDER BY offset) AS before FROM extents) WHERE before > offset",
    "SELECT format('file %d counts %d bytes, which its extents do not have', id, used) FROM inodes WHERE used !=
        (SELECT coalesce(sum((offset + len + 4095) / 4096 - offset / 4096), 0) * 4096 FROM extents WHERE inode = id AND len)",
    "WITH sums AS MATERIALIZED (SELECT uid, gid, tree, sum(used) AS bytes, count(*) AS files FROM inodes GROUP BY 1, 2, 3)
        SELECT format('account %d of kind %d counts %d bytes and %d files too many', id, kind, sum(bytes), sum(files)) FROM
        (SELECT kind, id, bytes, files FROM accounts UNION ALL SELECT 0, 0, -bytes, -files FROM sums
            UNION ALL SELECT 1, uid, -bytes, -files FROM sums UNION ALL SELECT 2, gid, -bytes, -files FROM sums
            UNION ALL SELECT 3, tree, -bytes, -files FROM sums WHERE tree) GROUP BY kind, id HAVING sum(bytes) OR sum(files)",
    "SELECT format('a lock, an open file or an attribute names file %d, which is missing', inode) FROM
        (SELECT inode FROM locks UNION SELECT inode FROM opens UNION SELECT inode FROM xattrs)
        WHERE NOT EXISTS (SELECT 1 FROM inodes WHERE id = inode)",
    "WITH kinds (bit, acl) AS (VALUES (16, 'access'), (17, 'default'))
        SELECT format('file %d has lost its %s ACL', id, acl) FROM inodes CROSS JOIN kinds WHERE mode >> 16 AND (mode >> bit) & 1
        AND NOT EXISTS (SELECT 1 FROM xattrs WHERE inode = id AND name = CAST('system.posix_acl_' || acl AS BLOB))",
];

/// Checks the database of a snapshot. `leaked` and `generation` are the caller's to fill in.
pub fn check(device: Box<dyn Device>) -> volume::Result<Findings> {
    check_with_probe(device, &mut |_| Vec::new())
}

/// Checks like [`check`], and asks `probe` which data the cluster has lost.
pub fn check_with_probe(device: Box<dyn Device>, probe: Probe<'_>) -> volume::Result<Findings> {
    FILE_SYSTEM.check(device, |db, findings| crate::lost::list_damaged(db, probe, findings))
}
