//! The database of a volume: opening, statements and transactions.

use crate::disk::spares::{Renewal, VitalPages};
use crate::disk::{Disk, LOG_BYTES_MAX, LostEnd, OpenMode, is_blank, writes_of_blocks};
use crate::identity::{LOG_FILLED, VolumeIdentity, was_log_filled};
use crate::step::OpenSteps;
use crate::trim::TrimSchedule;
use crate::vfs::Vfs;
use crate::{Completion, Contents, Device, Error, FIRST_FORMAT, Io, Limits, Result};
use reactor::Mono;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, OptionalExtension, Params, Row, Statement, params};
use wire::BLOCK_BYTES;

/// The length of the log at which a checkpoint is due.
const CHECKPOINT_BYTES: usize = 8 << 20;
/// The same in a full pool, where a longer log would take the space that deletions need.
const TIGHT_CHECKPOINT_BYTES: usize = 512 << 10;
/// A pool with less room than this is treated alike. A long log, its mirror and their checkpoint would take all of it.
pub(crate) const TIGHT_ROOM_BYTES: u64 = 3 * CHECKPOINT_BYTES as u64;
/// The pause after a requested checkpoint has failed.
const CHECKPOINT_RETRY_MS: u64 = 10_000;
/// What the caches of a volume take at most, and those of a snapshot.
const CACHE_BYTES_MAX: u64 = 384 << 20;
const SNAPSHOT_CACHE_BYTES: u64 = 20 << 20;
/// SQLite's cache of pages gets this part of it, and that of `chunks` beneath it the rest.
const PAGES_SHARE: u64 = 3;
/// The cache of prepared statements is large enough for all of them.
const STATEMENT_CACHE_CAPACITY: usize = 256;

/// The tables of every volume.
const SCHEMA: &str = "
    CREATE TABLE settings (name TEXT PRIMARY KEY, value INT NOT NULL) WITHOUT ROWID;
    CREATE TABLE reserved (address INTEGER PRIMARY KEY, len INT NOT NULL, owner INT NOT NULL);
    CREATE TABLE garbage (id INTEGER PRIMARY KEY, address INT NOT NULL, len INT NOT NULL);
    CREATE TABLE replies (slot INTEGER PRIMARY KEY, number INT NOT NULL, name BLOB NOT NULL, reply INT NOT NULL);
";

/// Those of them that have spare copies of more than their roots.
const VITAL_TABLES: &[(&str, VitalPages)] =
    &[("settings", VitalPages::All), ("reserved", VitalPages::All), ("replies", VitalPages::All)];

/// A SQLite connection whose database and log lie in a volume's image.
pub struct Database {
    // The connection stands first, because it has to be dropped before the VFS.
    connection: Connection,
    vfs: Vfs,
    /// The rows changed up to the last commit.
    committed_changes: u64,
    cache_bytes: u64,
    pub(crate) format: u32,
    pub(crate) steps: OpenSteps,
    /// The length of the log when the last checkpoint failed, or 0.
    failed_checkpoint_at: usize,
    /// When to try a checkpoint that was requested and has not succeeded yet.
    requested_checkpoint_at: Option<Mono>,
    pub(crate) trim: TrimSchedule,
    vital_tables: &'static [(&'static str, VitalPages)],
}

/// Refuses to create a database where one may have been lost together with the header.
fn require_unused(disk: &mut Disk) -> Result {
    let is_suspect = disk.suspects(0).map_err(Error::Device)? == Some(true);
    if is_suspect || disk.has_orphaned_log().map_err(Error::Device)? { Err(Error::Lost) } else { Ok(()) }
}

impl Database {
    /// Opens the database in the baseline format or a later one, and creates it if the image is new.
    pub fn open_live(device: Box<dyn Device>, contents: &Contents) -> Result<Self> {
        Self::open_as(device, contents, OpenMode::Live, None)
    }

    /// Opens the database of a snapshot. No write reaches the device, and the tables are always shown in the newest format.
    pub fn open_snapshot(device: Box<dyn Device>, contents: &Contents) -> Result<Self> {
        Self::open_as(device, contents, OpenMode::Snapshot, None)
    }

    /// Opens the database of a live image under its hold. That can restore the end of a log that `open_live` has to refuse.
    pub fn open_held(device: Box<dyn Device>, contents: &Contents, holder: &VolumeIdentity) -> Result<Self> {
        Self::open_as(device, contents, OpenMode::Live, Some(holder))
    }

    pub(crate) fn open_as(
        device: Box<dyn Device>,
        contents: &Contents,
        mode: OpenMode,
        holder: Option<&VolumeIdentity>,
    ) -> Result<Self> {
        let mut disk = Disk::new(device, mode);
        let header = disk.read_if_intact(0, BLOCK_BYTES).map_err(Error::Device)?;
        let may_be_new = header.as_deref().is_some_and(is_blank);
        let required =
            header.filter(|_| !may_be_new).map(|header| contents.required_by(&header)).transpose()?;

        let lost_end = if holder.is_some() { LostEnd::Presume } else { LostEnd::Leave };
        let restored = disk.restore_log(lost_end).map_err(Error::Device)?;
        if restored.is_end_presumed {
            // The spare pages are presumed with it, so none may be written back yet.
            disk.mode = OpenMode::ReadOnly;
        }

        disk.load_spares().map_err(Error::Device)?;
        disk.load_database_size(!may_be_new).map_err(Error::Device)?;
        if disk.database_bytes == 0 {
            require_unused(&mut disk)?;
        }

        let mut database = Self::connect(disk, contents)?;
        database.configure()?;
        if let Some(holder) = holder.filter(|_| restored.is_end_presumed) {
            if !database.has_schema()? || !holder.follows_mirroring_leader(&database)? {
                return Err(Error::LostCommits);
            }
            database.disk().mode = mode;
        }

        if database.has_schema()? {
            database.verify_recovery(writes_of_blocks(restored.blocks))?;
        } else if may_be_new {
            require_unused(&mut database.vfs.disk.borrow_mut())?;
            database.batch(&format!("BEGIN; {SCHEMA} {}", contents.schema))?;
            database.set(LOG_FILLED, 0)?;
        } else {
            return Err(Error::Lost);
        }
        database.commit()?;

        let is_snapshot = mode == OpenMode::Snapshot;
        database.limit_cache(if is_snapshot { SNAPSHOT_CACHE_BYTES } else { CACHE_BYTES_MAX })?;
        database.load_format()?;

        // The header comes last, so that a crash during the creation leaves an image that is still new. This also replaces a lost one.
        if required.is_none() {
            database.write_header(contents, database.required_format(contents)?)?;
        }

        // A header that is ahead of the tables shows a step that a crash has interrupted.
        let live_format = required.unwrap_or(FIRST_FORMAT).max(contents.baseline_format());
        database.migrate(contents, if is_snapshot { contents.format() } else { live_format })?;
        Ok(database)
    }

    /// Refuses a log that has lost commits, before anything is written over its remains. Otherwise it gets its restored blocks back.
    fn verify_recovery(&self, restored: Vec<Io>) -> Result {
        let was_filled = was_log_filled(|name| self.setting(name))?;
        let pages = self.query_u64("PRAGMA page_count", [])?.unwrap_or(0);

        let mut disk = self.vfs.disk.borrow_mut();
        if disk.may_have_lost_commits(was_filled).map_err(Error::Device)? {
            return Err(Error::LostCommits);
        }
        disk.database_bytes = disk.database_bytes.max(pages * BLOCK_BYTES as u64);
        disk.write(restored).map_err(Error::Device)?;
        disk.mirror_recovered_log();

        // After many failed checkpoints the log may have no room for the first commit.
        let is_overdue = disk.mode == OpenMode::Live && disk.recovered_log_bytes() > LOG_BYTES_MAX / 2;
        drop(disk);
        if is_overdue { self.checkpoint() } else { Ok(()) }
    }

    fn connect(disk: Disk, contents: &Contents) -> Result<Self> {
        let vfs = Vfs::register(disk)?;
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags_and_vfs("volume", flags, vfs.name())
            .map_err(|error| vfs.cause(error))?;
        Ok(Self {
            connection,
            vfs,
            committed_changes: 0,
            cache_bytes: 0,
            format: FIRST_FORMAT,
            steps: OpenSteps::default(),
            failed_checkpoint_at: 0,
            requested_checkpoint_at: None,
            trim: TrimSchedule::default(),
            vital_tables: contents.vital_tables,
        })
    }

    pub(crate) fn write_header(&self, contents: &Contents, required: u32) -> Result {
        let write = Io::Write { address: 0, bytes: contents.header(required) };
        self.vfs.disk.borrow_mut().write(vec![write]).map_err(Error::Device)
    }

    fn configure(&self) -> Result {
        self.connection.set_prepared_statement_cache_capacity(STATEMENT_CACHE_CAPACITY);
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        // Otherwise a statement with `LIMIT ?` is compiled again each time that it runs.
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
        self.batch("PRAGMA synchronous = full; PRAGMA wal_autocheckpoint = 0; PRAGMA cell_size_check = on")
    }

    fn has_schema(&self) -> Result<bool> {
        Ok(self.query_u64("SELECT 1 FROM sqlite_schema LIMIT 1", [])?.is_some())
    }

    /// Evicts what the caches have beyond this many bytes, and keeps them within that.
    pub fn limit_cache(&mut self, bytes: u64) -> Result {
        let bytes = bytes.min(CACHE_BYTES_MAX);
        if bytes == self.cache_bytes {
            return Ok(());
        }
        self.cache_bytes = bytes;

        let pages_bytes = bytes / PAGES_SHARE;
        self.vfs.disk.borrow_mut().chunks.limit((bytes - pages_bytes) as usize);
        self.batch(&format!("PRAGMA cache_size = {}", pages_bytes / BLOCK_BYTES as u64))
    }

    pub(crate) fn batch(&self, sql: &str) -> Result {
        self.connection.execute_batch(sql).map_err(|error| self.vfs.cause(error))
    }

    fn with_statement<T>(
        &self,
        sql: &str,
        action: impl FnOnce(&mut Statement<'_>) -> rusqlite::Result<T>,
    ) -> Result<T> {
        let mut statement = self.connection.prepare_cached(sql).map_err(|error| self.vfs.cause(error))?;
        if self.lacks_savepoint() && !statement.readonly() {
            self.take_savepoints()?;
        }
        action(&mut statement).map_err(|error| self.vfs.cause(error))
    }

    /// Runs a statement, and returns how many rows it has changed.
    pub fn execute(&self, sql: &str, params: impl Params) -> Result<usize> {
        self.with_statement(sql, |statement| statement.execute(params))
    }

    /// Runs a statement for each row of parameters, and returns whether each has changed anything.
    pub(crate) fn execute_each(
        &self,
        sql: &str,
        rows: impl Iterator<Item = impl Params>,
    ) -> Result<Vec<bool>> {
        self.with_statement(sql, |statement| rows.map(|row| Ok(statement.execute(row)? > 0)).collect())
    }

    /// Returns the first row of a query.
    pub fn query_row<T>(
        &self,
        sql: &str,
        params: impl Params,
        read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Option<T>> {
        self.with_statement(sql, |statement| statement.query_row(params, read).optional())
    }

    /// Returns the first column of the first row, unless there is no row or the value is NULL.
    pub fn query_u64(&self, sql: &str, params: impl Params) -> Result<Option<u64>> {
        Ok(self.query_row(sql, params, |row| row.get(0))?.flatten())
    }

    /// Visits all rows of a query.
    pub fn for_each_row(
        &self,
        sql: &str,
        params: impl Params,
        visit: impl FnMut(&Row<'_>) -> rusqlite::Result<()>,
    ) -> Result {
        self.with_statement(sql, |statement| statement.query_map(params, visit)?.collect())
    }

    /// Returns all rows of a query.
    pub fn query_all<T>(
        &self,
        sql: &str,
        params: impl Params,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        self.with_statement(sql, |statement| statement.query_map(params, read)?.collect())
    }

    /// Reads a value of the table `settings`.
    pub fn setting(&self, name: &str) -> Result<Option<u64>> {
        self.query_u64("SELECT value FROM settings WHERE name = ?", [name])
    }

    /// Writes a value of the table `settings`.
    pub fn set(&self, name: &str, value: u64) -> Result {
        self.execute("REPLACE INTO settings VALUES (?, ?)", params![name, value])?;
        Ok(())
    }

    /// Begins a transaction, unless one is open.
    pub fn begin(&self) -> Result {
        if self.connection.is_autocommit() {
            self.execute("BEGIN", [])?;
        }
        Ok(())
    }

    /// Whether the open transaction has changed anything.
    pub fn is_dirty(&self) -> bool {
        self.connection.total_changes() != self.committed_changes
    }

    /// Makes the open transaction durable.
    pub fn commit(&mut self) -> Result {
        if !self.connection.is_autocommit() {
            self.execute("COMMIT", [])?;
        }
        self.committed_changes = self.connection.total_changes();
        Ok(())
    }

    /// Whether the log has grown long enough for a checkpoint.
    pub fn wants_checkpoint(&self) -> bool {
        self.vfs.disk.borrow().log_end >= CHECKPOINT_BYTES
    }

    /// Copies the log's pages into the database, between transactions. The log then starts again.
    pub fn checkpoint(&self) -> Result {
        self.query_row("PRAGMA wal_checkpoint", [], |_| Ok(()))?;
        self.vfs.disk.borrow_mut().log_end = 0;
        self.renew_spares(Renewal::Checkpoint)
    }

    /// Gives each vital page a spare copy, between transactions.
    pub(crate) fn renew_spares(&self, renewal: Renewal) -> Result {
        let mut roots = vec![(1, VitalPages::All)];
        let listed = self.attempt(|| {
            self.for_each_row("SELECT tbl_name, rootpage FROM sqlite_schema", [], |row| {
                let (table, root): (String, u32) = row.try_into()?;
                let vital = VITAL_TABLES.iter().chain(self.vital_tables).find(|(name, _)| *name == table);
                roots.push((root, vital.map_or(VitalPages::Root, |(_, pages)| *pages)));
                Ok(())
            })
        })?;

        if listed.is_some() {
            self.disk().renew_spares(&roots, renewal).map_err(Error::Device)?;
        }
        Ok(())
    }

    /// Has the leader make a checkpoint after the next commit, so that the loss of the log does not undo it.
    pub fn request_checkpoint(&mut self) {
        self.requested_checkpoint_at = Some(Mono(0));
    }

    pub(crate) fn is_checkpoint_requested(&self) -> bool {
        self.requested_checkpoint_at.is_some()
    }

    /// Whether a leader should make a checkpoint. After a failed one that nobody has requested, it waits until the log has grown as much again.
    pub(crate) fn is_checkpoint_due(&self, limits: &Limits, now: Mono) -> bool {
        let is_tight =
            limits.is_pool_full || limits.names_free_bytes.is_some_and(|free| free < TIGHT_ROOM_BYTES);
        let interval = if is_tight { TIGHT_CHECKPOINT_BYTES } else { CHECKPOINT_BYTES };
        let is_requested = self.requested_checkpoint_at.is_some_and(|due| due <= now);
        is_requested || self.vfs.disk.borrow().log_end >= self.failed_checkpoint_at + interval
    }

    /// Makes a checkpoint if the database's blocks can be written. If not, the log keeps the pages.
    pub(crate) fn try_checkpoint(&mut self, now: Mono) -> Result {
        let result = self.checkpoint().and_then(|()| self.resume_trim());
        let mut disk = self.vfs.disk.borrow_mut();
        self.failed_checkpoint_at = disk.log_end;

        let is_still_requested = self.requested_checkpoint_at.is_some() && disk.log_end > 0;
        self.requested_checkpoint_at = is_still_requested.then(|| now.plus_ms(CHECKPOINT_RETRY_MS));

        let postponed =
            disk.fault.take_if(|fault| matches!(fault, crate::Fault::NoSpace | crate::Fault::Damaged));
        if postponed.is_some() { Ok(()) } else { result }
    }

    /// Drops the open transaction, and begins another in its place.
    pub(crate) fn restart_transaction(&self) -> Result {
        if self.connection.is_autocommit() { Ok(()) } else { self.batch("ROLLBACK; BEGIN") }
    }

    /// Whether the image is live, but no change of the database reaches it.
    pub fn is_read_only(&self) -> bool {
        self.vfs.disk.borrow().mode == OpenMode::ReadOnly
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.vfs.disk.borrow().fault.is_some()
    }

    pub(crate) fn disk(&self) -> std::cell::RefMut<'_, Disk> {
        self.vfs.disk.borrow_mut()
    }

    /// Starts an operation on data. The tag's top bit is reserved for the database's own I/O.
    pub fn submit(&self, io: Io, tag: u64) {
        self.vfs.disk.borrow_mut().submit(io, tag);
    }

    /// The next operation on data that has completed.
    pub(crate) fn next_completion(&self) -> Option<Completion> {
        self.vfs.disk.borrow_mut().next_completion()
    }

    /// Whether operations on data have completed while the database waited.
    pub fn has_completed(&self) -> bool {
        self.vfs.disk.borrow().has_completed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_image::{CONTENTS, Image};
    use crate::{Fault, Migration};

    #[test]
    fn a_cold_database_is_read_by_chunks_which_follow_its_changes() {
        const ROWS: u64 = 4096;
        let image = Image::default();
        let row = |index: u64| index * 2_654_435_761 % ROWS;
        let fill = |database: &mut Database, reply: u64| {
            database.begin().unwrap();
            for slot in 0..ROWS {
                database
                    .execute("REPLACE INTO replies VALUES (?, 0, zeroblob(1000), ?)", [slot, reply])
                    .unwrap();
            }
            database.commit().unwrap();
            database.checkpoint().unwrap();
        };
        let reads_to_find = |database: &Database, reply: u64| {
            database.batch("PRAGMA shrink_memory").unwrap();
            let before = image.0.borrow().reads;
            for index in 0..ROWS {
                let found = database.query_u64("SELECT reply FROM replies WHERE slot = ?", [row(index)]);
                assert_eq!(found.unwrap(), Some(reply));
            }
            image.0.borrow().reads - before
        };
        let open = || Database::open_live(Box::new(image.clone()), &CONTENTS).unwrap();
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
            // Writes to the mirror are not counted.
            if matches!(io, Io::Write { address, .. } if address < LOG_BYTES_MAX as u64) {
                let Some(left) = self.writes_left.checked_sub(1) else { return };
                self.writes_left = left;
            }
            self.image.submit(io, tag);
        }

        fn completed(&mut self, waits: bool) -> Option<Completion> {
            self.image.completed(waits)
        }
    }

    const FIRST: Contents =
        Contents { schema: "CREATE TABLE t (a INT); INSERT INTO t VALUES (7);", ..CONTENTS };
    const THIRD: Contents = Contents {
        migrations: &[
            Migration { sql: "CREATE TABLE u (a INT);", is_compatible: true, is_baseline: false },
            Migration {
                sql: "ALTER TABLE t ADD b INT DEFAULT 1; ALTER TABLE t RENAME a TO c;",
                is_compatible: false,
                is_baseline: false,
            },
        ],
        ..FIRST
    };

    #[test]
    fn a_migration_survives_a_crash_and_the_old_release_opens_only_what_it_understands() {
        let mut outcomes = Vec::new();
        for writes_left in 0..4 {
            let image = Image::default();
            image.open(&FIRST).unwrap();
            let mut database =
                Database::open_live(Box::new(Crashing { image: image.clone(), writes_left }), &THIRD)
                    .unwrap();
            assert_eq!(database.migrate(&THIRD, 3).is_ok(), writes_left == 3);
            drop(database);

            let old = image.open(&FIRST).map(|old| old.query_u64("SELECT a FROM t", []).unwrap());
            assert!(matches!(old, Ok(Some(7)) | Err(Error::Format(3))), "{old:?}");

            let mut database = image.open(&THIRD).unwrap();
            outcomes.push((old.is_ok(), database.format()));
            database.migrate(&THIRD, 9).unwrap();
            assert_eq!(database.query_u64("SELECT b + c FROM t", []).unwrap(), Some(8));
        }
        assert_eq!(outcomes, [(true, 1), (true, 2), (false, 3), (false, 3)]);
    }

    /// The baseline is format 3, and format 4 waits for the services.
    const FOURTH: Contents = Contents {
        migrations: &[
            Migration { sql: "CREATE TABLE u (a INT);", is_compatible: true, is_baseline: true },
            Migration { sql: "CREATE TABLE v (a INT);", is_compatible: true, is_baseline: true },
            Migration { sql: "CREATE TABLE w (a INT);", is_compatible: true, is_baseline: false },
        ],
        ..FIRST
    };

    fn assert_has_baseline(database: &Database) {
        let sql = "SELECT a + (SELECT count(*) FROM u) + (SELECT count(*) FROM v) FROM t";
        assert_eq!(database.format(), 3);
        assert_eq!(database.query_u64(sql, []).unwrap(), Some(7));
    }

    #[test]
    fn a_new_volume_has_the_baseline_format_and_takes_a_later_one_only_on_request() {
        let image = Image::default();
        let mut database = image.open(&FOURTH).unwrap();
        assert_has_baseline(&database);

        database.migrate(&FOURTH, 4).unwrap();
        drop(database);
        assert_eq!(image.open(&FOURTH).unwrap().format(), 4);
    }

    #[test]
    fn an_old_volume_gets_the_baseline_format_when_it_is_opened_also_after_a_crash() {
        let mut stored_formats = Vec::new();
        for writes_left in 0..3 {
            let image = Image::default();
            image.open(&FIRST).unwrap();

            let crashing = Crashing { image: image.clone(), writes_left };
            assert_eq!(Database::open_live(Box::new(crashing), &FOURTH).is_ok(), writes_left == 2);
            stored_formats.push(image.copy().open(&FIRST).unwrap().format());

            assert_has_baseline(&image.open(&FOURTH).unwrap());
        }
        assert_eq!(stored_formats, [1, 2, 3]);
    }

    #[test]
    fn an_old_volume_that_cannot_be_written_is_migrated_in_memory() {
        let image = Image::default();
        image.open(&FIRST).unwrap();
        image.0.borrow_mut().write_fault = Some(Fault::NoSpace);
        assert!(image.open(&FOURTH).is_err_and(|error| error.is_no_space()));

        let read_only =
            Database::open_as(Box::new(image.clone()), &FOURTH, OpenMode::ReadOnly, None).unwrap();
        assert_has_baseline(&read_only);
        drop(read_only);

        image.0.borrow_mut().write_fault = None;
        assert_eq!(image.open(&FIRST).unwrap().format(), FIRST_FORMAT);
        assert_has_baseline(&image.open(&FOURTH).unwrap());
    }

    #[test]
    fn an_old_volume_with_a_damaged_freelist_can_still_be_read() {
        let image = Image::default();
        let database = image.open(&FIRST).unwrap();
        database.batch("CREATE TABLE dropped (a INT); DROP TABLE dropped").unwrap();
        database.checkpoint().unwrap();
        // This starts the log again, which then has no copy of the free page.
        database.set("other", 1).unwrap();
        drop(database);

        // The only free page is the trunk. It now claims more leaves than a page can name.
        let address = crate::disk::DATABASE_AT;
        let first_page = image.0.borrow().blocks[&address].clone();
        let trunk = crate::page::word_at(&first_page, crate::page::FIRST_TRUNK_OFFSET).unwrap();
        let trunk_at = address + u64::from(trunk - 1) * BLOCK_BYTES as u64;
        image.0.borrow_mut().blocks.insert(trunk_at, vec![0xff; BLOCK_BYTES]);
        assert!(image.copy().open(&FOURTH).is_err_and(|error| error.is_damage()));

        let read_only = Database::open_as(Box::new(image), &FOURTH, OpenMode::ReadOnly, None).unwrap();
        assert_has_baseline(&read_only);
    }

    #[test]
    fn an_old_snapshot_is_shown_in_the_newest_format_and_stays_as_it_is() {
        let image = Image::default();
        image.open(&FIRST).unwrap();
        let before = image.0.borrow().blocks.clone();

        let snapshot = Database::open_snapshot(Box::new(image.clone()), &THIRD).unwrap();
        assert_eq!(snapshot.query_u64("SELECT b + c FROM t", []).unwrap(), Some(8));
        assert!(image.0.borrow().blocks == before);
    }

    #[test]
    fn a_statement_is_compiled_once_whatever_its_limit() {
        let database = Database::open_snapshot(Box::new(Image::default()), &CONTENTS).unwrap();
        let sql = "SELECT id FROM garbage ORDER BY id LIMIT ?";
        for limit in [1000, 1000, 5] {
            assert_eq!(database.query_u64(sql, [limit]).unwrap(), None);
        }
        let statement = database.connection.prepare_cached(sql).unwrap();
        assert_eq!(statement.get_status(rusqlite::StatementStatus::RePrepare), 0);
    }
}
