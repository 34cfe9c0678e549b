//! Applications that use mounts through the model of the kernel, and judge what they get.

mod names;

use super::delegate::Delegate;
use super::handle_of;
use super::kernel::{File, Process};
use super::page_cache::PAGE_BYTES;
use super::promises::{Promises, Tick, Version, decode, encode};
use crate::Checked;
use crate::image::BLOCK;
use files_gateway::mount::{AccessMode, Errno, KernelResult, MountEnv};
use files_protocol::*;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// Each of these directories has a file of the same name.
pub const STATE: &str = "state";
const JOURNAL: &str = "journal";
const LOCK: &str = "lock";
const LOG: &str = "log";
/// This one has a quota.
const CONFIG: &str = "config";
const ARCHIVE: &str = "archive";

const QUOTA_BYTES: u64 = 32 * BLOCK;
/// This outlasts most partitions.
const LONG_PAUSE_MS: u64 = 16_000;
const LOG_PAGES: u64 = 20;
const WHOLE_FILE: u32 = 1 << 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Job {
    SetUp,
    WriteState,
    ReadState,
    /// Reads the state as an NFS client with a delegation.
    CacheState,
    /// Writes it as an NFS client with an unstable write.
    BufferState,
    /// Writes under a lock on another file.
    WriteJournal,
    /// Takes a lock again, without waiting, right after closing its file.
    Relock,
    ReadLog,
    RotateLog,
    /// Cuts the log at any byte, and leaves it so for a while.
    #[cfg(test)]
    ShortenLog,
    /// Reads the log to its end, in pieces of any size.
    #[cfg(test)]
    ScanLog,
    /// Writes a new file, and renames it over the old one.
    SaveConfig,
    /// Reads a file long after opening it.
    HoldConfig,
    FillQuota,
    /// Copies a synced file, and removes the original.
    Archive,
    /// Writes a file that no other host writes.
    WritePrivate,
    /// Changes the mode of such a file, and links it.
    SharePrivate,
    /// Looks up the names of a file that another host moves.
    WatchName,
    MoveName,
    /// Opens and reads a file while its own host removes it.
    OpenWhileRemoving,
    Verify,
}

impl Job {
    /// These meet their races only under a well-aimed fault.
    pub const RACY: [Self; 7] = [
        Self::WriteJournal,
        Self::ReadLog,
        Self::Archive,
        Self::WriteState,
        Self::HoldConfig,
        Self::BufferState,
        Self::WatchName,
    ];

    pub const ORDINARY: [Self; 15] = [
        Self::BufferState,
        Self::WatchName,
        Self::OpenWhileRemoving,
        Self::WriteState,
        Self::ReadState,
        Self::CacheState,
        Self::WriteJournal,
        Self::Relock,
        Self::ReadLog,
        Self::RotateLog,
        Self::SaveConfig,
        Self::HoldConfig,
        Self::FillQuota,
        Self::Archive,
        Self::WritePrivate,
    ];
}

/// What the applications of all hosts share with the world.
#[derive(Default)]
pub struct Scoreboard {
    pub promises: RefCell<Promises>,
    /// A host at which a fault would be telling now, and the job with which another host would get in its way.
    pub exposed: Cell<Option<(usize, Job)>>,
    pub running: Cell<usize>,
    pub is_delegated: Cell<bool>,
    /// The directories for `Job::MoveName`, and the entries for `Job::SharePrivate`.
    watched: RefCell<Vec<Handle>>,
    private: RefCell<Vec<(Handle, String)>>,
    pub events: RefCell<Vec<String>>,
    pub wrong: RefCell<Option<String>>,
}

pub struct Application {
    pub process: Process,
    pub host: usize,
    pub board: Rc<Scoreboard>,
}

impl Application {
    pub async fn run(self, job: Job) {
        let result = self.work(job).await;
        let outcome = format!("{job:?} {} on host {} ends with {result:?}", self.process.pid, self.host);
        self.board.events.borrow_mut().push(outcome);
        self.board.running.update(|running| running - 1);

        let Err(error) = result else { return };
        let excuses = self.board.promises.borrow().excuses_of(self.host);
        let is_excused = match (job, error.downcast_ref().copied()) {
            (Job::Verify, _) => false,
            (_, Some(Errno::NOSPC)) => self.board.promises.borrow().was_pool_full,
            (Job::SaveConfig | Job::FillQuota, Some(Errno::DQUOT)) => true,
            (Job::HoldConfig | Job::ReadLog, Some(Errno::IO)) | (_, Some(Errno::STALE | Errno::NOENT)) => {
                excuses.may_lose_opens
            }
            (_, Some(Errno::IO)) => excuses.may_be_evicted,
            _ => false,
        };
        if !is_excused {
            self.board.wrong.borrow_mut().get_or_insert(format!("{job:?} on host {}: {error}", self.host));
        }
    }

    async fn work(&self, job: Job) -> Checked {
        match job {
            Job::SetUp => self.set_up().await,
            Job::WriteState => self.write_state().await,
            Job::ReadState => self.read_version(STATE).await,
            Job::CacheState => self.cache_state().await,
            Job::WriteJournal => self.write_journal().await,
            Job::Relock => self.relock().await,
            Job::ReadLog => self.read_log().await,
            Job::RotateLog => self.rotate_log().await,
            #[cfg(test)]
            Job::ShortenLog => self.shorten_log().await,
            #[cfg(test)]
            Job::ScanLog => self.scan_log().await,
            Job::SaveConfig => self.save_config().await,
            Job::HoldConfig => self.hold_config().await,
            Job::FillQuota => self.fill_quota().await,
            Job::Archive => self.archive().await,
            Job::WritePrivate => self.write_private().await,
            Job::BufferState => self.buffer_state().await,
            Job::SharePrivate => self.share_private().await,
            Job::WatchName => self.watch_name().await,
            Job::MoveName => self.move_name().await,
            Job::OpenWhileRemoving => self.open_while_removing().await,
            Job::Verify => self.verify().await,
        }
    }

    fn tick(&self) -> Tick {
        self.board.promises.borrow_mut().tick()
    }

    fn below(&self, bound: u64) -> u64 {
        self.process.mount.env.clock.below(bound)
    }

    async fn pause(&self, ms_max: u64) {
        self.process.mount.env.sleep(self.below(ms_max)).await;
    }

    fn expose_to(&self, rival: Job) {
        self.board.exposed.set(Some((self.host, rival)));
    }

    async fn directory(&self, name: &str) -> KernelResult<Handle> {
        self.process.lookup(handle_of(Inode::ROOT), name).await?.ok_or(Errno::NOENT)
    }

    /// The directory that only this host changes.
    async fn home(&self) -> KernelResult<Handle> {
        self.directory(&self.host.to_string()).await
    }

    async fn open(&self, name: &str, mode: AccessMode) -> KernelResult<Rc<File>> {
        self.process.open(self.directory(name).await?, name, mode).await
    }

    async fn read_file(&self, directory: Handle, name: &str) -> KernelResult<Vec<u8>> {
        self.process.open(directory, name, AccessMode::ReadOnly).await?.read(0, WHOLE_FILE).await
    }

    async fn set_up(&self) -> Checked {
        let root = handle_of(Inode::ROOT);
        for host in 0..super::HOSTS {
            self.process.mkdir(root, &host.to_string()).await?;
        }

        for name in [STATE, JOURNAL, LOCK, LOG, CONFIG, ARCHIVE] {
            let value = self.begin_version(name);
            let pages = if name == LOG { LOG_PAGES } else { 1 };
            let file = self.process.create(self.process.mkdir(root, name).await?, name).await?;
            file.write(None, encode(value).repeat(pages as usize)).await?;
            self.note(name, value, |version| &mut version.ordered_at);
        }

        let tree = self.directory(CONFIG).await?;
        let quota =
            Op::SetQuota { account: Account::Tree(tree.inode), bytes: Some(QUOTA_BYTES), files: None };
        Ok(self.process.change(tree, quota).await?)
    }

    fn begin_version(&self, name: &'static str) -> Tick {
        let value = self.tick();
        let version = Version { host: self.host, ordered_at: None, written_at: None, synced_at: None };
        self.board.promises.borrow_mut().versions.insert((name, value), version);
        self.board.events.borrow_mut().push(format!("host {} writes {value} to the {name}", self.host));
        value
    }

    fn note(&self, name: &'static str, value: Tick, event: fn(&mut Version) -> &mut Option<Tick>) {
        let now = self.tick();
        if let Some(version) = self.board.promises.borrow_mut().versions.get_mut(&(name, value)) {
            event(version).get_or_insert(now);
        }
    }

    async fn write_state(&self) -> Checked {
        let file = self.open(STATE, AccessMode::WriteOnly).await?;
        for round in 0..=self.below(4) {
            let value = self.begin_version(STATE);
            file.write(Some(0), encode(value)).await?;
            self.note(STATE, value, |version| &mut version.ordered_at);
            self.note(STATE, value, |version| &mut version.written_at);

            // The first write only fetches the lease.
            if round == 1 {
                self.expose_to(Job::WriteState);
            }
            self.pause(300).await;
            if self.below(2) == 0 {
                file.fsync().await?;
                self.note(STATE, value, |version| &mut version.synced_at);
            }
        }

        file.close().await?;
        self.read_version(STATE).await
    }

    async fn read_version(&self, name: &'static str) -> Checked {
        let file = self.open(name, AccessMode::ReadOnly).await?;
        for _ in 0..=self.below(4) {
            let began = self.tick();
            let bytes = file.read(0, WHOLE_FILE).await?;
            self.board.promises.borrow().judge_read(name, began, &bytes)?;
            self.pause(300).await;
        }
        Ok(())
    }

    async fn cache_state(&self) -> Checked {
        let file = self.process.lookup(self.directory(STATE).await?, STATE).await?.ok_or(Errno::NOENT)?;
        if self.board.is_delegated.replace(true) {
            return Ok(());
        }

        let judge = |bytes: &[u8]| self.board.promises.borrow().judge_read(STATE, Tick::MAX, bytes);
        let result =
            Delegate::cache(&self.process.mount.env, file, || self.expose_to(Job::WriteState), judge).await;
        self.board.is_delegated.set(false);
        result
    }

    async fn buffer_state(&self) -> Checked {
        let file = self.process.lookup(self.directory(STATE).await?, STATE).await?.ok_or(Errno::NOENT)?;
        if self.board.is_delegated.replace(true) {
            return Ok(());
        }

        let mut delegate = Delegate::join(&self.process.mount.env).await?;
        if delegate.request_buffer(file).await {
            let value = self.begin_version(STATE);
            self.note(STATE, value, |version| &mut version.ordered_at);
            self.note(STATE, value, |version| &mut version.written_at);
            self.expose_to(Job::WriteState);

            if delegate.commit_later(file, &encode(value)).await? {
                self.note(STATE, value, |version| &mut version.synced_at);
            } else {
                ensure!(self.board.promises.borrow().excuses_of(self.host).may_be_evicted, "a COMMIT fails");
            }
        }

        delegate.leave().await?;

        // A gateway's own reads recall nothing, so this must not meet the next buffer.
        let result = self.read_version(STATE).await;
        self.board.is_delegated.set(false);
        result
    }

    async fn write_journal(&self) -> Checked {
        let lock = self.open(LOCK, AccessMode::WriteOnly).await?;
        let file = self.open(JOURNAL, AccessMode::ReadWrite).await?;
        lock.flock(true).await?;

        let value = self.begin_version(JOURNAL);
        self.note(JOURNAL, value, |version| &mut version.ordered_at);
        let bytes = file.read(0, WHOLE_FILE).await?;
        self.board.promises.borrow().judge_read(JOURNAL, value, &bytes)?;
        self.expose_to(Job::WriteJournal);

        let is_mapped = self.below(2) == 0;
        for _ in 0..=self.below(3) {
            if is_mapped {
                file.store(encode(value)).await?;
            } else {
                file.write(Some(0), encode(value)).await?;
            }
            self.pause(200).await;
            file.fsync().await?;
            self.note(JOURNAL, value, |version| &mut version.synced_at);
        }
        Ok(file.close().await?)
    }

    async fn relock(&self) -> Checked {
        let home = self.home().await?;
        let name = self.tick().to_string();
        let other = self.process.create(home, &self.tick().to_string()).await?;
        self.process.create(home, &name).await?;

        for _ in 0..2 {
            let lock = self.process.open(home, &name, AccessMode::ReadOnly).await?;
            lock.flock(false).await?;
            other.write(None, encode(0)).await?;
            lock.close().await?;
            // The mount gets the release before the next request.
            self.pause(1).await;
        }
        Ok(())
    }

    async fn read_log(&self) -> Checked {
        let file = self.open(LOG, AccessMode::ReadOnly).await?;
        self.expose_to(Job::RotateLog);

        for _ in 0..=self.below(12) {
            let offset = self.below(LOG_PAGES * PAGE_BYTES / 2);
            let zeroes = file.read(offset, WHOLE_FILE).await?.iter().filter(|byte| **byte == 0).count();
            ensure!(zeroes == 0, "a read returns {zeroes} zeroes that nobody has written");
            self.pause(20).await;
        }
        Ok(())
    }

    async fn rotate_log(&self) -> Checked {
        let file = self.open(LOG, AccessMode::WriteOnly).await?;
        file.write(None, encode(0)).await?;
        self.pause(50).await;

        file.truncate(0).await?;
        for len in [1 + self.below(2 * PAGE_BYTES), LOG_PAGES * PAGE_BYTES] {
            self.pause(100).await;
            file.write(None, vec![1; len as usize]).await?;
        }
        Ok(file.close().await?)
    }

    #[cfg(test)]
    async fn shorten_log(&self) -> Checked {
        let file = self.open(LOG, AccessMode::WriteOnly).await?;
        let size = self.below(2) * self.below(LOG_PAGES * PAGE_BYTES / 2);
        file.truncate(size).await?;
        self.pause(5_000).await;

        file.write(None, vec![1; (LOG_PAGES * PAGE_BYTES) as usize]).await?;
        Ok(file.close().await?)
    }

    #[cfg(test)]
    async fn scan_log(&self) -> Checked {
        let file = self.open(LOG, AccessMode::ReadOnly).await?;
        let len = PAGE_BYTES << self.below(6);
        let mut offset = self.below(LOG_PAGES) * PAGE_BYTES;

        loop {
            let bytes = file.read(offset, len as u32).await?;
            ensure!(!bytes.contains(&0), "a read at {offset} returns zeroes that nobody has written");
            if bytes.is_empty() {
                return Ok(());
            }
            offset += bytes.len() as u64;
        }
    }

    async fn save_config(&self) -> Checked {
        let directory = self.directory(CONFIG).await?;
        let value = self.tick();
        let draft = self.process.create(directory, &value.to_string()).await?;
        draft.write((self.below(2) == 0).then_some(0), encode(value)).await?;
        self.expose_to(Job::FillQuota);
        self.pause(50).await;
        // A shell ignores this error.
        _ = draft.close().await;

        let name = value.to_string().into();
        let rename = Op::Rename { name, to: directory, to_name: CONFIG.into(), mode: RenameMode::Replace };
        self.process.change(directory, rename).await?;
        decode(&self.read_file(directory, CONFIG).await?).map(drop)
    }

    async fn hold_config(&self) -> Checked {
        let file = self.open(CONFIG, AccessMode::ReadOnly).await?;
        self.expose_to(Job::SaveConfig);
        self.pause(2_000).await;
        decode(&file.read(0, WHOLE_FILE).await?).map(drop)
    }

    async fn fill_quota(&self) -> Checked {
        let file = self.process.create(self.directory(CONFIG).await?, &self.tick().to_string()).await?;
        let mut written = 0;
        for len in [8 * BLOCK, BLOCK] {
            while written <= QUOTA_BYTES && file.write(None, vec![1; len as usize]).await.is_ok() {
                written += len;
            }
        }

        let synced = file.fsync().await;
        ensure!(synced != Err(Errno::DQUOT), "writes were accepted for which the quota has no room");
        synced?;
        ensure!(written <= QUOTA_BYTES, "{written} bytes were written under a quota of {QUOTA_BYTES}");

        self.pause(3_000).await;
        Ok(file.truncate(0).await?)
    }

    async fn archive(&self) -> Checked {
        let home = self.home().await?;
        let archive = self.directory(ARCHIVE).await?;
        let mut folder = 0;
        while self.process.lookup(archive, &folder.to_string()).await?.is_some() {
            folder += 1;
        }

        let document = self.tick();
        let name = document.to_string();
        let original = self.process.create(home, &name).await?;
        original.write(None, encode(document)).await?;
        original.fsync().await?;
        original.close().await?;
        self.board.promises.borrow_mut().documents.insert(document, folder);

        let copy =
            self.process.create(self.process.mkdir(archive, &folder.to_string()).await?, &name).await?;
        copy.write(None, encode(document)).await?;
        copy.close().await?;
        if self.below(2) == 0 {
            self.expose_to(Job::Archive);
            self.process.mount.env.sleep(LONG_PAUSE_MS).await;
        }

        // Any change fails once after a loss. A script that tries again must still not remove the only copy.
        let removal = Op::Remove { name: name.into(), mode: RemoveMode::File };
        let first_try = self.process.change(home, removal.clone()).await;
        if first_try.is_err() {
            self.process.change(home, removal).await.ok();
        }
        first_try?;

        self.expose_to(Job::Archive);
        Ok(())
    }

    async fn write_private(&self) -> Checked {
        let home = self.home().await?;
        let name = self.tick().to_string();
        let file = self.process.create(home, &name).await?;

        let mut written = Vec::new();
        for round in 0..=self.below(4) {
            let offset = (self.below(2) == 0).then_some(written.len() as u64);
            file.write(offset, encode(round)).await?;
            written.extend(encode(round));
            if round == 0 {
                self.board.private.borrow_mut().push((home, name.clone()));
                self.expose_to(if self.below(2) == 0 { Job::WritePrivate } else { Job::SharePrivate });
            }
            self.pause(500).await;
        }

        let mtime = Time(self.tick().cast_signed());
        file.set_attr(AttrChanges { mtime: Some(SetTime::At(mtime)), ..AttrChanges::default() }).await?;
        file.fsync().await?;
        ensure!(file.stat().await?.mtime == mtime, "a synced file has another time");
        file.close().await?;
        ensure!(self.read_file(home, &name).await? == written, "a synced file has other contents");
        Ok(())
    }

    async fn verify(&self) -> Checked {
        self.read_version(STATE).await?;
        self.read_version(JOURNAL).await?;
        decode(&self.read_file(self.directory(CONFIG).await?, CONFIG).await?)?;

        let archive = self.directory(ARCHIVE).await?;
        let mut homes = Vec::new();
        for host in 0..super::HOSTS {
            homes.push(self.directory(&host.to_string()).await?);
        }

        let documents = self.board.promises.borrow().documents.clone();
        for (document, folder) in documents {
            let folder = self.process.lookup(archive, &folder.to_string()).await?;
            let mut exists = false;
            for directory in folder.iter().chain(&homes) {
                exists =
                    exists || self.read_file(*directory, &document.to_string()).await == Ok(encode(document));
            }
            ensure!(exists, "the synced document {document} exists nowhere");
        }
        Ok(())
    }
}
