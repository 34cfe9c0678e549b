//! The mount as a client of the leader: its lease, its open files, and who holds locks.

use super::buffers::WriteBuffers;
use super::dependents::Dependents;
use super::env::{AccessMode, FileHandle, MountEnv, OpenFlags};
use super::inodes::InodeTable;
use super::permissions::RecentModes;
use super::planted::Bug;
use super::state::{ClientState, LockOwnerState, Open, OpenFile, OpenStage, OpenSummary, OwnerId};
use super::timeouts::Timeouts;
use crate::{Cache, WriteKind};
use files_protocol::{
    Answer, ClientId, Credentials, Error, Handle, IdempotencyKey, Inode, LEASE_S, LeaseMode, LockKind, Op,
    Share,
};
use reactor::Planted;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::sync::Notify;

/// How often a request checks whether the mount has joined again, or abandoned writes have ended, in milliseconds.
pub(super) const POLL_MS: u64 = 10;
const RENEWAL_INTERVAL_MS: u64 = LEASE_S * 1000 / 3;
/// The pause after the leader has refused the mount or its key.
pub const REJOIN_PAUSE_MS: u64 = 1_000;

pub struct MountClient<E> {
    pub env: E,
    /// The root of the file system or snapshot.
    pub root: Handle,
    pub inodes: InodeTable,
    pub recent_modes: RecentModes,
    /// `None` if the mount caches nothing.
    pub lease_mode: Option<LeaseMode>,
    /// See `executables`.
    pub denies_writes: Cell<bool>,
    pub cache: RefCell<Cache>,
    /// Signals that the cache has missed a change, and was reset.
    pub out_of_step: Notify,
    pub timeouts: RefCell<Timeouts>,
    pub buffers: RefCell<WriteBuffers>,
    /// Signals that an open has ended.
    released: Notify,
    label: String,
    pub(super) state: RefCell<ClientState>,
    pub(super) dependents: RefCell<Dependents>,
    pub(super) planted: Planted<Bug>,
}

/// An open that the kernel does not know yet. It is undone when this is dropped.
pub struct PendingOpen<E: MountEnv> {
    client: Option<Rc<MountClient<E>>>,
    handle: Handle,
    pub fh: FileHandle,
}

impl<E: MountEnv> PendingOpen<E> {
    /// Hands the open over to the kernel, which sees to its release.
    pub fn commit(mut self) -> FileHandle {
        if let Some(client) = self.client.take() {
            client.with_open(self.handle, Some(self.fh), |open| open.stage = OpenStage::Usable);
        }
        self.fh
    }
}

impl<E: MountEnv> Drop for PendingOpen<E> {
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            let handle = self.handle;
            let fh = self.fh;
            client.clone().env.spawn(async move { client.release(handle, fh).await });
        }
    }
}

impl<E: MountEnv> MountClient<E> {
    pub fn new(
        env: E,
        root: Handle,
        label: String,
        lease_mode: Option<LeaseMode>,
        planted: Planted<Bug>,
    ) -> Rc<Self> {
        Rc::new(Self {
            env,
            root,
            inodes: InodeTable::default(),
            recent_modes: RecentModes::default(),
            lease_mode,
            denies_writes: Cell::new(false),
            cache: RefCell::default(),
            out_of_step: Notify::new(),
            released: Notify::new(),
            timeouts: RefCell::default(),
            buffers: RefCell::default(),
            label,
            state: RefCell::default(),
            dependents: RefCell::default(),
            planted,
        })
    }

    /// The handle of a file outside snapshots.
    pub fn live(&self, inode: Inode) -> Handle {
        Handle { inode, ..Handle::root(self.root.image) }
    }

    /// Starts the tasks that follow the first `join`.
    pub fn start(self: &Rc<Self>) {
        self.env.spawn(self.clone().renew());
        self.env.spawn(self.clone().revalidate_periodically());
    }

    /// Handles FUSE_FORGET.
    pub fn forget(&self, handle: Handle, lookups: u64) {
        self.inodes.forget(handle, lookups);
        if handle.snapshot.is_none() && self.inodes.get(handle).is_none() {
            self.timeouts.borrow_mut().forget(handle.inode);
        }
    }

    /// Takes a lease, and opens again the files that are open here. Whoever has had this id before loses what it held.
    pub async fn join(&self, id: ClientId) -> Result<(), Error> {
        let credentials = root_credentials(id);
        let root = self.root;
        if root.snapshot.is_some() {
            // A snapshot has no leases, so this only checks that it can be read.
            self.env.call(&credentials, root, Op::GetAttr).await?;
        } else {
            let verifier = self.env.random();
            self.state.borrow_mut().verifier = verifier;
            self.env.call(&credentials, root, Op::Join { verifier, label: self.label.clone() }).await?;
        }

        self.resume_as(id).await;
        Ok(())
    }

    /// Opens the open files under an id that has joined, and lets requests use it.
    pub(super) async fn resume_as(&self, id: ClientId) {
        let credentials = root_credentials(id);
        for handle in self.open_files() {
            self.mark_registered(handle);
            // This fails for a file that has lost its last name meanwhile, which is stale from now on.
            let _ = self.env.call(&credentials, handle, Op::Open { read: false, write: false }).await;

            let share = self.share_of(handle);
            if share != Share::default() {
                // If another host has come first, the open continues without its reservation.
                let _ = self.env.call(&credentials, handle, Op::AddShare(share)).await;
            }
        }

        self.resume_unchanged_files().await;
        self.state.borrow_mut().id = Some(id);
    }

    /// Keeps the lease alive, and never returns.
    pub async fn renew(self: Rc<Self>) {
        loop {
            self.env.sleep(RENEWAL_INTERVAL_MS).await;
            // `call` deals with an expired lease, and after any other error the next round tries again.
            let _ = self.call(&Credentials::default(), self.root, None, Op::Renew).await;
        }
    }

    /// Gives up the lease. No request is made after this.
    pub async fn leave(&self) {
        let id = self.state.borrow_mut().id.take();
        if let Some(id) = id
            && self.root.snapshot.is_none()
        {
            // If this fails, the lease expires by itself.
            let _ = self.env.call(&root_credentials(id), self.root, Op::Leave).await;
        }
    }

    /// Makes a request under the lease, and again under the next one if that has ended. It fails on an open that is fenced.
    /// `request` must make at most one change.
    pub async fn with_lease<T>(
        self: &Rc<Self>,
        credentials: &Credentials,
        handle: Handle,
        fh: Option<FileHandle>,
        request: impl AsyncFn(&Credentials) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // A change may have been made although the answer is `Expired`: if its first answer was lost, and it was sent again.
        let key = u128::from(self.env.random()) << u64::BITS | u128::from(self.env.random());
        let once = Some(IdempotencyKey(key.to_be_bytes()));

        let mut may_revive = fh.is_some();
        if self.planted.has(Bug::ForgoRevival) {
            may_revive = false;
        }

        loop {
            self.check_not_fenced(handle, fh)?;
            let id = self.state.borrow().id;
            let Some(id) = id else {
                self.env.sleep(POLL_MS).await;
                continue;
            };

            let needs_lease = handle.snapshot.is_none();
            let client = if needs_lease { Some(id) } else { None };
            match request(&Credentials { client, idempotency_key: once, ..credentials.clone() }).await {
                Err(Error::Expired) if needs_lease => self.handle_eviction(id),
                // The file was opened under its lease while this mount removed it, and its registration is still under way.
                Err(Error::Stale) if needs_lease && may_revive => {
                    may_revive = false;
                    Box::pin(self.env.call(&kernel_credentials(), handle, Op::Revive))
                        .await
                        .map_err(|_| Error::Stale)?;
                }
                answer => return answer,
            }
        }
    }

    /// Answers from the cache, or asks the leader.
    pub async fn call(
        self: &Rc<Self>,
        credentials: &Credentials,
        handle: Handle,
        fh: Option<FileHandle>,
        op: Op,
    ) -> Answer {
        let evictions = self.costly_evictions();
        if op.uses_leases() {
            self.flush(handle).await;
        }
        self.check_not_fenced(handle, fh)?;
        if let Some(answer) = self.cache.borrow().answer(handle, &op, self.env.now()) {
            return answer;
        }

        // Boxing keeps the futures of cache hits small.
        Box::pin(async {
            if op.may_be_volatile() {
                self.limit_unsynced().await?;
            }
            self.register_before_removal(handle, &op).await;

            let request = async |leased: &Credentials| {
                if op.changes_files() && evictions != self.costly_evictions() {
                    return Err(Error::Io);
                }
                self.learn_from(handle, &op, self.env.call(leased, handle, op.clone())).await
            };
            let mut reply = self.with_lease(credentials, handle, fh, request).await?;
            if op.changes_files() {
                // The kernel drops these attributes itself, but would still take those of an older `GETATTR`, with their timeout.
                reply.attrs_mut().for_each(|attr| self.invalidate_attr(attr.handle.inode));
            }
            self.clear_obsolete_errors(&op, &reply);
            self.register_after_removal(&reply).await;
            Ok(reply)
        })
        .await
    }

    /// Sends bytes to the cluster. Without an offset they are appended.
    pub async fn write(
        self: &Rc<Self>,
        credentials: &Credentials,
        handle: Handle,
        fh: Option<FileHandle>,
        offset: Option<u64>,
        bytes: &[u8],
        kind: WriteKind,
    ) -> Answer {
        self.limit_unsynced().await?;
        let op = Op::Write { offset, bytes: Vec::new() };
        let request = async |leased: &Credentials| {
            self.learn_from(handle, &op, self.env.write(leased, handle, offset, bytes, kind)).await
        };
        let reply = self.with_lease(credentials, handle, fh, request).await?;

        let start = offset.or(reply.before.map(|before| before.size));
        let ends_file = start.is_some_and(|start| start + bytes.len() as u64 == reply.attr.size);
        if let Some(inode) = self.inodes.get(handle)
            && inode.observe(&reply.attr)
            && ends_file
        {
            inode.last_byte.set(bytes.last().copied());
        }
        Ok(reply)
    }

    pub fn is_open(&self, handle: Handle) -> bool {
        self.state.borrow().files.contains_key(&handle)
    }

    pub fn opens_of(&self, handle: Handle) -> OpenSummary {
        let summarize = |file: &mut OpenFile| OpenSummary {
            is_readable: file.opens.values().any(|open| open.mode != AccessMode::WriteOnly),
            is_writable: file.opens.values().any(|open| open.mode != AccessMode::ReadOnly),
            is_cached: file.opens.values().any(|open| open.is_cached),
        };
        self.with_file(handle, summarize).unwrap_or_default()
    }

    pub fn with_open<T>(
        &self,
        handle: Handle,
        fh: Option<FileHandle>,
        change: impl FnOnce(&mut Open) -> T,
    ) -> Option<T> {
        self.with_file(handle, |file| file.opens.get_mut(&fh?).map(change)).flatten()
    }

    /// Notes that the leader is told of an open file. Returns whether that is news.
    pub fn mark_registered(&self, handle: Handle) -> bool {
        self.state.borrow_mut().unregistered.remove(&handle)
    }

    pub fn is_unregistered(&self, handle: Handle) -> bool {
        self.state.borrow().unregistered.contains(&handle)
    }

    pub fn unregistered_files(&self) -> Vec<Handle> {
        self.state.borrow().unregistered.iter().copied().collect()
    }

    /// Gives a late error to all opens of a file.
    pub fn fail_opens(&self, handle: Handle, error: Error) {
        self.with_file(handle, |file| {
            for open in file.opens.values_mut() {
                open.write_error = Some(error);
                open.sync_error = Some(error);
            }
        });
    }

    /// The open files outside snapshots.
    pub fn open_files(&self) -> Vec<Handle> {
        self.state.borrow().files.keys().copied().collect()
    }

    /// The files that a writable shared mapping can be made of.
    pub fn read_write_files(&self) -> Vec<Handle> {
        let state = self.state.borrow();
        state
            .files
            .iter()
            .filter(|(_, file)| file.opens.values().any(|open| open.mode == AccessMode::ReadWrite))
            .map(|(handle, _)| *handle)
            .collect()
    }

    /// Notes an open. This precedes the request to the leader, so that no concurrent release closes the file behind it.
    pub fn begin_open(self: &Rc<Self>, handle: Handle, flags: OpenFlags) -> PendingOpen<E> {
        let mode = flags.mode;
        let mut state = self.state.borrow_mut();
        state.last_fh += 1;
        let fh = FileHandle(state.last_fh);

        if handle.snapshot.is_none() {
            if !state.files.contains_key(&handle) {
                state.unregistered.insert(handle);
            }

            let file = state.files.entry(handle).or_default();
            file.opens.insert(
                fh,
                Open {
                    stage: OpenStage::Opening,
                    is_unlocking: false,
                    mode,
                    share: Share::default(),
                    is_sync: flags.is_sync,
                    is_cached: false,
                    write_error: None,
                    sync_error: None,
                },
            );
            if mode != AccessMode::ReadOnly {
                self.invalidate_attr(handle.inode);
            }
        }
        PendingOpen { client: Some(self.clone()), handle, fh }
    }

    /// Ends an open, with the locks that belong to it.
    pub async fn release(self: &Rc<Self>, handle: Handle, fh: FileHandle) {
        let has_locks = self.find_lock_owner(handle, fh).is_some();
        self.with_open(handle, Some(fh), |open| open.is_unlocking = has_locks);

        self.flush(handle).await;
        while let Some(owner) = self.find_lock_owner(handle, fh) {
            self.unlock(handle, owner).await;
        }

        let share = self.share_of(handle);
        let was_last = self.with_file(handle, |file| {
            file.opens.remove(&fh);
            file.opens.is_empty()
        });
        self.released.notify_waiters();
        if was_last != Some(true) {
            let kept = self.share_of(handle);
            if kept != share {
                self.release_at_leader(handle, Op::DowngradeShare(kept), || self.share_of(handle) == kept)
                    .await;
            }
            return;
        }

        self.state.borrow_mut().files.remove(&handle);
        let was_registered = !self.state.borrow_mut().unregistered.remove(&handle);
        if let Some(inode) = self.inodes.get(handle) {
            // The next open drops the cached pages, or checks them.
            inode.has_pages.set(false);
            inode.raise_size(inode.written_size());
        }
        if was_registered {
            let is_due = || !self.is_open(handle) || self.is_unregistered(handle);
            self.release_at_leader(handle, Op::Close, is_due).await;
            self.cache.borrow_mut().end_space_grant(handle);
        }
    }

    /// Waits for the end of the locks whose open is closed. The kernel lets `close` return without waiting for that.
    pub async fn wait_for_releases(&self, handle: Handle) {
        if self.planted.has(Bug::LockBeforeRelease) {
            return;
        }

        let unlocking = |file: &mut OpenFile| {
            Vec::from_iter(file.opens.iter().filter(|(_, open)| open.is_unlocking).map(|(fh, _)| *fh))
        };
        for fh in self.with_file(handle, unlocking).unwrap_or_default() {
            loop {
                let released = self.released.notified();
                if self.with_open(handle, Some(fh), |_| ()).is_none() {
                    break;
                }
                released.await;
            }
        }
    }

    /// An owner whose last request for a lock came through this open.
    fn find_lock_owner(&self, handle: Handle, fh: FileHandle) -> Option<OwnerId> {
        let state = self.state.borrow();
        let (owner, _) = state.files.get(&handle)?.lockers.iter().find(|(_, locker)| locker.fh == fh)?;
        Some(*owner)
    }

    /// Notes that a lock is asked for, and what is granted so far.
    pub fn note_lock(&self, handle: Handle, owner: OwnerId, fh: FileHandle, granted: LockKind) {
        self.with_file(handle, |file| {
            let locker = file.lockers.entry(owner).or_insert(LockOwnerState {
                fh,
                may_hold: false,
                was_exclusive: false,
            });
            locker.fh = fh;
            locker.may_hold |= granted != LockKind::None;
            locker.was_exclusive |= granted == LockKind::Write;
        });
    }

    pub fn may_hold_exclusive(&self, handle: Handle, owner: OwnerId) -> bool {
        let state = self.state.borrow();
        let locker = state.files.get(&handle).and_then(|file| file.lockers.get(&owner));
        locker.is_some_and(|locker| locker.was_exclusive)
    }

    /// Notes that the program of a write has been killed. The leader may still be making the write.
    pub fn abandon_write(self: &Rc<Self>, handle: Handle) {
        self.state.borrow_mut().abandoned_writes += 1;

        let client = self.clone();
        self.env.spawn(async move {
            // The leader answers this after the file's earlier writes. If it refuses, the file is gone or cannot be written.
            let _ = client.call(&Credentials::default(), handle, None, Op::Punch { offset: 0, len: 0 }).await;
            client.state.borrow_mut().abandoned_writes -= 1;
        });
    }

    /// Waits for dirty pages, buffers and abandoned writes. This must precede the release of an exclusive lock,
    /// so that no write of its holder lands under the next one.
    pub async fn finish_writes(self: &Rc<Self>) {
        self.flush_all().await;
        self.write_back_mappings().await;
        while self.state.borrow().abandoned_writes > 0 {
            self.env.sleep(POLL_MS).await;
        }
    }

    /// Ends all of an owner's locks on a file.
    pub async fn unlock(self: &Rc<Self>, handle: Handle, owner: OwnerId) {
        let Some(locker) = self.with_file(handle, |file| file.lockers.remove(&owner)).flatten() else {
            return;
        };

        // The locker is forgotten, so nobody would try again if the caller were killed.
        let unlocked = self.run_detached(async move |client| {
            if locker.was_exclusive {
                client.finish_writes().await;
            } else {
                client.flush(handle).await;
            }

            let op = Op::Lock { lock: owner.lock(LockKind::None, 0, u64::MAX, 0), reclaim: false };
            let is_due = || client.with_file(handle, |file| file.lockers.contains_key(&owner)) != Some(true);
            client.release_at_leader(handle, op, is_due).await;
        });
        unlocked.await;
    }

    /// Does work in a task of its own, which continues when the caller stops waiting.
    pub async fn run_detached(self: &Rc<Self>, work: impl AsyncFnOnce(Rc<Self>) + 'static) {
        let client = self.clone();
        let (sender, done) = tokio::sync::oneshot::channel();
        self.env.spawn(async move {
            work(client).await;
            // The caller may have stopped waiting.
            let _ = sender.send(());
        });

        // This fails only if the task was dropped, and then there is nothing left to wait for.
        let _ = done.await;
    }

    /// Sends a close or an unlock, unless `is_due` says by then that the file or lock is wanted again.
    async fn release_at_leader(self: &Rc<Self>, handle: Handle, op: Op, is_due: impl Fn() -> bool) {
        let request = async |credentials: &Credentials| {
            if is_due() {
                self.env.call(credentials, handle, op.clone()).await?;
            }
            Ok(())
        };

        // A key that is suspended may be resumed within the lease.
        let mut result = self.with_lease(&Credentials::default(), handle, None, &request).await;
        while result == Err(Error::Denied) {
            self.env.sleep(REJOIN_PAUSE_MS).await;
            result = self.with_lease(&Credentials::default(), handle, None, &request).await;
        }

        match result {
            Ok(()) | Err(Error::Stale) => {}
            Err(error) => {
                tracing::warn!("inode {} stays open or locked until the unmount: {error}", handle.inode.0)
            }
        }
    }

    pub(super) fn with_file<T>(&self, handle: Handle, change: impl FnOnce(&mut OpenFile) -> T) -> Option<T> {
        self.state.borrow_mut().files.get_mut(&handle).map(change)
    }
}

/// The credentials of the mount's own requests. Replies to others have no grants.
pub fn kernel_credentials() -> Credentials {
    Credentials { is_kernel_checked: true, ..Credentials::default() }
}

pub fn root_credentials(id: ClientId) -> Credentials {
    Credentials { client: Some(id), ..kernel_credentials() }
}
