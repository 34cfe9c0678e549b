//! Whether a file system is sound. It reads a snapshot, so it takes as long as it needs and disturbs nobody.

use crate::CONTENTS;
use crate::extents::blocks;
use volume::{Contents, Database, Device, Range, Space};

/// Problems that are named of each kind.
const NAMED_MAX: u64 = 10;

const FILE_SYSTEM: Soundness = Soundness::new(
    &CONTENTS,
    &RULES,
    // Removed files that are only retained do not count.
    "SELECT sum(kind != 2), sum(kind = 2), sum(used) FROM inodes
        WHERE links OR EXISTS (SELECT 1 FROM opens WHERE inode = id AND client != 0)",
    "SELECT address, address + room, 0 FROM extents",
);

const RULES: [&str; 14] = [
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
];

/// What a check has found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Findings {
    /// All but directories.
    pub files: u64,
    /// With the root.
    pub directories: u64,
    /// What their data takes.
    pub used_bytes: u64,
    /// Each in words.
    pub problems: Vec<String>,
    /// That of the image, for `Op::Free`.
    pub generation: u64,
    /// Address and length of what is written and has no owner. Empty whenever there is a problem.
    pub leaked: Vec<(u64, u64)>,
    /// The addresses that were given out and have no owner any more, in order. They never get one again.
    pub unowned: Vec<Range>,
}

/// Checks the database of a snapshot. `leaked` and `generation` are the caller's to fill in.
pub fn check(device: Box<dyn Device>) -> Result<Findings, volume::Error> {
    FILE_SYSTEM.check(device, |_| Ok(()))
}

/// How one kind of volume is checked.
#[derive(Clone, Copy, Debug)]
pub struct Soundness {
    contents: &'static Contents,
    rules: &'static [&'static str],
    counts: &'static str,
    data: &'static str,
}

impl Soundness {
    /// `rules` say what must not be: each query gives the words for one case. `counts` gives the first three numbers of the
    /// findings, and `data` the start, the end and a 0 for each range of addresses that the contents own.
    pub const fn new(
        contents: &'static Contents,
        rules: &'static [&'static str],
        counts: &'static str,
        data: &'static str,
    ) -> Self {
        Self { contents, rules, counts, data }
    }

    /// As [`check`]. `more` reads the database afterwards.
    pub fn check(
        &self,
        device: Box<dyn Device>,
        more: impl FnOnce(&Database) -> Result<(), volume::Error>,
    ) -> Result<Findings, volume::Error> {
        let mut found = Findings::default();
        match Database::open(device, self.contents, true)
            .and_then(|db| look(self, &db, &mut found).and_then(|()| more(&db)))
        {
            Err(error @ (volume::Error::Device(volume::Fault::Lost) | volume::Error::Format(_))) => {
                return Err(error);
            }
            Err(error) => found.problems.push(error.to_string()),
            Ok(()) => {}
        }
        if !found.problems.is_empty() {
            found.unowned.clear();
        }
        Ok(found)
    }
}

fn look(kind: &Soundness, db: &Database, found: &mut Findings) -> Result<(), volume::Error> {
    let words = |sql: &str| db.all(sql, [], |row| row.get::<_, String>(0));
    let damage =
        words(&format!("PRAGMA integrity_check({NAMED_MAX})"))?.into_iter().filter(|said| said != "ok");
    found.problems.extend(damage.map(|said| format!("its database is damaged: {said}")));
    for rule in kind.rules {
        found.problems.extend(words(&format!("{rule} LIMIT {NAMED_MAX}"))?);
    }
    (found.files, found.directories, found.used_bytes) =
        db.one(kind.counts, [], |row| row.try_into())?.unwrap_or_default();

    let (mut at, end, mut shared) = (placement::files::DATA_AT, Space::end(db)?, 0);
    let mut unowned = |from: u64, to: u64| {
        found.unowned.extend(Some(blocks(from..from).end..blocks(to..to).start).filter(|it| !it.is_empty()))
    };
    // Garbage may be listed twice after a check has freed it.
    let rest = "SELECT address, address + len, 0 FROM reserved UNION ALL SELECT address, address + len, 1 FROM garbage";
    let mut live_end = at;
    db.each(&format!("{} UNION ALL {rest} ORDER BY 1", kind.data), [], |row| {
        let (start, stop, is_garbage): (u64, u64, bool) = row.try_into()?;
        shared += u64::from(start < if is_garbage { live_end } else { at } || stop > end);
        unowned(at, start);
        (at, live_end) = (at.max(stop), if is_garbage { live_end } else { live_end.max(stop) });
        Ok(())
    })?;
    unowned(at, end);
    found.problems.extend(
        (shared > 0).then(|| format!("{shared} ranges of addresses have two owners, or were never reserved")),
    );
    Ok(())
}
