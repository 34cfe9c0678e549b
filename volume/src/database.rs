//! The database of a volume: opening, statements and transactions.

use crate::disk::Disk;
use crate::vfs::Vfs;
use crate::{Contents, Device, Done, Error, FIRST_FORMAT, Io};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, OptionalExtension, Params, Row, params};
use wire::BLOCK_BYTES;

/// The length of the log at which a checkpoint is due.
const CHECKPOINT_BYTES: usize = 8 << 20;
/// What the caches of a volume take at most, and those of a snapshot.
const CACHE_BYTES_MAX: u64 = 384 << 20;
const FROZEN_CACHE_BYTES: u64 = 20 << 20;
/// SQLite's cache of pages gets this part of it, and that of `chunks` beneath it the rest.
const PAGES_SHARE: u64 = 3;
/// More than there are statements.
const STATEMENTS: usize = 256;

/// The tables of every volume.
const SCHEMA: &str = "
    CREATE TABLE settings (name TEXT PRIMARY KEY, value INT NOT NULL) WITHOUT ROWID;
    CREATE TABLE reserved (address INTEGER PRIMARY KEY, len INT NOT NULL, owner INT NOT NULL);
    CREATE TABLE garbage (id INTEGER PRIMARY KEY, address INT NOT NULL, len INT NOT NULL);
    CREATE TABLE replies (slot INTEGER PRIMARY KEY, number INT NOT NULL, name BLOB NOT NULL, reply INT NOT NULL);
";

/// See the module.
pub struct Database {
    // Dropped before the VFS.
    connection: Connection,
    vfs: Vfs,
    /// The rows changed up to the last commit.
    committed_changes: u64,
    cache_bytes: u64,
    pub(crate) format: u32,
}

impl Database {
    /// Opens the database, and makes it if the image is new. A frozen one is that of a snapshot: nothing reaches the device,
    /// and it is always shown in the newest format.
    pub fn open(device: Box<dyn Device>, contents: &Contents, is_frozen: bool) -> Result<Self, Error> {
        let mut disk = Disk::new(device, is_frozen);
        let header = disk.read(0, BLOCK_BYTES).map_err(Error::Device)?;
        let is_new = header.iter().all(|byte| *byte == 0);
        let required = if is_new { FIRST_FORMAT } else { contents.required_by(&header)? };

        disk.measure().map_err(Error::Device)?;
        if !is_new && disk.database_bytes == 0 {
            return Err(Error::Lost);
        }
        let vfs = Vfs::register(disk);
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags_and_vfs("volume", flags, vfs.name())
            .map_err(|error| vfs.cause(error))?;
        let mut database =
            Self { connection, vfs, committed_changes: 0, cache_bytes: 0, format: FIRST_FORMAT };
        database.prepare(contents, is_new)?;
        database.limit_cache(if is_frozen { FROZEN_CACHE_BYTES } else { CACHE_BYTES_MAX })?;
        if is_new {
            database.write_header(contents, FIRST_FORMAT)?;
        }

        database.load_format()?;
        database.migrate(contents, if is_frozen { contents.format() } else { required })?;
        Ok(database)
    }

    pub(crate) fn write_header(&self, contents: &Contents, required: u32) -> Result<(), Error> {
        let write = Io::Write { address: 0, bytes: contents.header(required) };
        self.vfs.disk.borrow_mut().write(vec![write]).map_err(Error::Device)
    }

    fn prepare(&mut self, contents: &Contents, is_new: bool) -> Result<(), Error> {
        self.connection.set_prepared_statement_cache_capacity(STATEMENTS);
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        // Else a statement with `LIMIT ?` is compiled again each time that it runs.
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        // Whoever may write the image may have written the schema.
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_VIEW, false)?;
        // With the exclusive lock the log needs no shared memory.
        self.batch("PRAGMA locking_mode = exclusive; PRAGMA temp_store = memory")?;
        if self.vfs.disk.borrow().database_bytes == 0 {
            self.batch("PRAGMA page_size = 4096; PRAGMA journal_mode = off; PRAGMA journal_mode = wal")?;
            self.vfs.disk.borrow_mut().sync_database().map_err(Error::Device)?;
        }
        self.batch("PRAGMA synchronous = full; PRAGMA wal_autocheckpoint = 0; PRAGMA cell_size_check = on")?;
        if self.one("SELECT 1 FROM sqlite_schema LIMIT 1", [], |_| Ok(()))?.is_none() {
            if !is_new {
                return Err(Error::Lost);
            }
            self.batch(&format!("BEGIN; {SCHEMA} {} COMMIT", contents.schema))?;
        }
        self.committed_changes = self.connection.total_changes();
        Ok(())
    }

    /// Evicts what its caches have beyond this many bytes, and keeps them so.
    pub fn limit_cache(&mut self, bytes: u64) -> Result<(), Error> {
        let bytes = bytes.min(CACHE_BYTES_MAX);
        if std::mem::replace(&mut self.cache_bytes, bytes) == bytes {
            return Ok(());
        }

        let pages_bytes = bytes / PAGES_SHARE;
        self.vfs.disk.borrow_mut().chunks.limit((bytes - pages_bytes) as usize);
        self.batch(&format!("PRAGMA cache_size = {}", pages_bytes / BLOCK_BYTES as u64))
    }

    pub(crate) fn batch(&self, sql: &str) -> Result<(), Error> {
        self.connection.execute_batch(sql).map_err(|error| self.vfs.cause(error))
    }

    /// Runs a statement, and returns how many rows it has changed.
    pub fn run(&self, sql: &str, with: impl Params) -> Result<usize, Error> {
        self.connection
            .prepare_cached(sql)
            .and_then(|mut it| it.execute(with))
            .map_err(|error| self.vfs.cause(error))
    }

    /// The first row of a query.
    pub fn one<T>(
        &self,
        sql: &str,
        with: impl Params,
        read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Option<T>, Error> {
        let found =
            self.connection.prepare_cached(sql).and_then(|mut it| it.query_row(with, read).optional());
        found.map_err(|error| self.vfs.cause(error))
    }

    /// The first column of the first row.
    pub fn number(&self, sql: &str, with: impl Params) -> Result<Option<u64>, Error> {
        Ok(self.one(sql, with, |row| row.get(0))?.flatten())
    }

    /// Visits all rows of a query.
    pub fn each(
        &self,
        sql: &str,
        with: impl Params,
        visit: impl FnMut(&Row<'_>) -> rusqlite::Result<()>,
    ) -> Result<(), Error> {
        let visited =
            self.connection.prepare_cached(sql).and_then(|mut it| it.query_map(with, visit)?.collect());
        visited.map_err(|error| self.vfs.cause(error))
    }

    /// All rows of a query.
    pub fn all<T>(
        &self,
        sql: &str,
        with: impl Params,
        mut read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        self.each(sql, with, |row| read(row).map(|it| all.push(it)))?;
        Ok(all)
    }

    /// A number that is kept by name.
    pub fn setting(&self, name: &str) -> Result<Option<u64>, Error> {
        self.number("SELECT value FROM settings WHERE name = ?", [name])
    }

    /// Keeps one.
    pub fn set(&self, name: &str, value: u64) -> Result<(), Error> {
        self.run("REPLACE INTO settings VALUES (?, ?)", params![name, value]).map(drop)
    }

    /// Begins a transaction, unless one is open.
    pub fn begin(&self) -> Result<(), Error> {
        if self.connection.is_autocommit() { self.run("BEGIN", []).map(drop) } else { Ok(()) }
    }

    /// Whether the open transaction has changed anything.
    pub fn is_dirty(&self) -> bool {
        self.connection.total_changes() != self.committed_changes
    }

    /// Makes the open transaction durable.
    pub fn commit(&mut self) -> Result<(), Error> {
        if !self.connection.is_autocommit() {
            self.run("COMMIT", [])?;
        }
        self.committed_changes = self.connection.total_changes();
        Ok(())
    }

    /// Whether the log has grown long enough for a checkpoint.
    pub fn wants_checkpoint(&self) -> bool {
        self.vfs.disk.borrow().log_end >= CHECKPOINT_BYTES
    }

    /// Copies the log's pages into the database, between transactions. The log then starts again.
    pub fn checkpoint(&self) -> Result<(), Error> {
        self.one("PRAGMA wal_checkpoint", [], |_| Ok(()))?;
        self.vfs.disk.borrow_mut().log_end = 0;
        Ok(())
    }

    /// Starts an operation on data. The tag's top bit is not the caller's.
    pub fn submit(&self, io: Io, tag: u64) {
        self.vfs.disk.borrow_mut().submit(io, tag);
    }

    /// The next such operation that has completed.
    pub fn completed(&self) -> Option<Done> {
        self.vfs.disk.borrow_mut().completed()
    }

    /// Whether some have completed while the database waited.
    pub fn has_completed(&self) -> bool {
        self.vfs.disk.borrow().has_completed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Migration;
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    use std::rc::Rc;

    /// Its blocks, its completions, and the reads so far.
    type Stored = (BTreeMap<u64, Vec<u8>>, Vec<Done>, u64);

    #[derive(Clone, Default)]
    struct Image(Rc<RefCell<Stored>>);

    impl Device for Image {
        fn submit(&mut self, io: Io, tag: u64) {
            let (blocks, done, reads) = &mut *self.0.borrow_mut();
            let from = |address: u64| (address..).step_by(BLOCK_BYTES);
            let mut read = Vec::new();
            match io {
                Io::Read { address, len } => {
                    *reads += 1;
                    for at in from(address).take(len / BLOCK_BYTES) {
                        read.extend_from_slice(blocks.get(&at).map_or(&[0; BLOCK_BYTES], Vec::as_slice));
                    }
                }
                Io::Write { address, bytes } => {
                    blocks.extend(from(address).zip(bytes.chunks(BLOCK_BYTES).map(<[u8]>::to_vec)));
                }
                Io::Discard { .. } => {}
            }
            done.push(Done { tag, result: Ok(read) });
        }

        fn completed(&mut self, _: bool) -> Option<Done> {
            self.0.borrow_mut().1.pop()
        }
    }

    const CONTENTS: Contents = Contents { name: "test", kind: 0, schema: "", migrations: &[] };

    #[test]
    fn a_cold_database_is_read_by_chunks_which_follow_its_changes() {
        const ROWS: u64 = 4096;
        let (image, row) = (Image::default(), |index: u64| index * 2_654_435_761 % ROWS);
        let fill = |database: &mut Database, reply: u64| {
            database.begin().unwrap();
            for slot in 0..ROWS {
                database.run("REPLACE INTO replies VALUES (?, 0, zeroblob(1000), ?)", [slot, reply]).unwrap();
            }
            database.commit().and_then(|()| database.checkpoint()).unwrap();
        };
        let reads_to_find = |database: &Database, reply: u64| {
            database.batch("PRAGMA shrink_memory").unwrap();
            let before = image.0.borrow().2;
            for index in 0..ROWS {
                let found = database.number("SELECT reply FROM replies WHERE slot = ?", [row(index)]);
                assert_eq!(found.unwrap(), Some(reply));
            }
            image.0.borrow().2 - before
        };
        let open = || Database::open(Box::new(image.clone()), &CONTENTS, false).unwrap();
        let mut database = open();
        fill(&mut database, 1);
        // A commit after the checkpoint, so that the log has none of these pages.
        database.set("later", 0).unwrap();
        drop(database);

        let mut database = open();
        let reads = reads_to_find(&database, 1);
        assert!((32..=70).contains(&reads), "{reads} reads for a thousand pages");
        fill(&mut database, 2);
        database.set("later", 1).unwrap();
        assert_eq!(reads_to_find(&database, 2), 0);

        database.limit_cache(512 << 10).unwrap();
        assert!(reads_to_find(&database, 2) > 2000, "pages are read again and again");
    }

    /// Makes only so many writes.
    struct Crashing {
        image: Image,
        writes_left: u32,
    }

    impl Device for Crashing {
        fn submit(&mut self, io: Io, tag: u64) {
            if matches!(io, Io::Write { .. }) {
                let Some(left) = self.writes_left.checked_sub(1) else { return };
                self.writes_left = left;
            }
            self.image.submit(io, tag);
        }

        fn completed(&mut self, waits: bool) -> Option<Done> {
            self.image.completed(waits)
        }
    }

    const FIRST: Contents =
        Contents { schema: "CREATE TABLE t (a INT); INSERT INTO t VALUES (7);", ..CONTENTS };
    const THIRD: Contents = Contents {
        migrations: &[
            Migration { sql: "CREATE TABLE u (a INT);", is_compatible: true },
            Migration {
                sql: "ALTER TABLE t ADD b INT DEFAULT 1; ALTER TABLE t RENAME a TO c;",
                is_compatible: false,
            },
        ],
        ..FIRST
    };

    impl Image {
        fn open(&self, contents: &Contents) -> Result<Database, Error> {
            Database::open(Box::new(self.clone()), contents, false)
        }
    }

    #[test]
    fn a_migration_survives_a_crash_and_the_old_release_opens_only_what_it_understands() {
        let mut outcomes = Vec::new();
        for writes_left in 0..4 {
            let image = Image::default();
            image.open(&FIRST).unwrap();
            let mut database =
                Database::open(Box::new(Crashing { image: image.clone(), writes_left }), &THIRD, false)
                    .unwrap();
            assert_eq!(database.migrate(&THIRD, 3).is_ok(), writes_left == 3);
            drop(database);

            let old = image.open(&FIRST).map(|old| old.number("SELECT a FROM t", []).unwrap());
            assert!(matches!(old, Ok(Some(7)) | Err(Error::Format(3))), "{old:?}");

            let mut database = image.open(&THIRD).unwrap();
            outcomes.push((old.is_ok(), database.format()));
            database.migrate(&THIRD, 9).unwrap();
            assert_eq!(database.number("SELECT b + c FROM t", []).unwrap(), Some(8));
        }
        assert_eq!(outcomes, [(true, 1), (true, 2), (false, 3), (false, 3)]);
    }

    #[test]
    fn an_old_snapshot_is_shown_in_the_newest_format_and_stays_as_it_is() {
        let image = Image::default();
        image.open(&FIRST).unwrap();
        let before = image.0.borrow().0.clone();

        let snapshot = Database::open(Box::new(image.clone()), &THIRD, true).unwrap();
        assert_eq!(snapshot.number("SELECT b + c FROM t", []).unwrap(), Some(8));
        assert!(image.0.borrow().0 == before);
    }

    #[test]
    fn a_statement_is_compiled_once_whatever_its_limit() {
        let database = Database::open(Box::new(Image::default()), &CONTENTS, true).unwrap();
        let sql = "SELECT id FROM garbage ORDER BY id LIMIT ?";
        for limit in [1000, 1000, 5] {
            assert_eq!(database.number(sql, [limit]).unwrap(), None);
        }
        let statement = database.connection.prepare_cached(sql).unwrap();
        assert_eq!(statement.get_status(rusqlite::StatementStatus::RePrepare), 0);
    }
}
