//! The mount as a client of the leader: its lease, its open files, and who holds locks.

use crate::convert::NodeIds;
use crate::inodes::InodeTable;
use crate::notify::Notifications;
use crate::permissions::RecentModes;
use files_gateway::Gateway;
use files_protocol::{
    Answer, ClientId, Credentials, Error, Files, Handle, IdempotencyKey, LEASE_S, Lock, LockKind, Op,
};
use fuser::{FileHandle, OpenAccMode};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// How often a request checks whether the mount has joined again, or abandoned writes have ended, in milliseconds.
const POLL_MS: u64 = 10;
const RENEWAL_INTERVAL_MS: u64 = LEASE_S * 1000 / 3;
/// The pause after the leader has refused to let the mount join.
const REJOIN_PAUSE_MS: u64 = 1_000;

/// The owner of a lock: the kernel's id of a process or of an open file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnerId(pub u64);

impl OwnerId {
    pub fn lock(self, kind: LockKind, first: u64, last: u64, pid: u32) -> Lock {
        Lock { owner: self.0.to_be_bytes().to_vec(), pid, kind, first, last }
    }
}

/// An owner that has asked for a lock on a file.
struct LockOwnerState {
    /// The open that the owner has used last. Releasing it ends the owner's locks.
    fh: FileHandle,
    /// A lock has been granted. Ranges are not tracked, so it may have been unlocked since.
    may_hold: bool,
    was_exclusive: bool,
}

/// A file that is open here, or is being opened.
#[derive(Default)]
struct OpenFile {
    opens: BTreeSet<FileHandle>,
    /// The opens that a writable shared mapping can be made of.
    read_write: BTreeSet<FileHandle>,
    /// The opens that existed when locks on the file were lost.
    lost: BTreeSet<FileHandle>,
    lockers: BTreeMap<OwnerId, LockOwnerState>,
}

#[derive(Default)]
struct ClientState {
    /// `None` while the mount joins again, and after it has left.
    id: Option<ClientId>,
    /// The kernel's limit on open files bounds these.
    files: BTreeMap<Handle, OpenFile>,
    last_fh: u64,
    /// Writes of killed programs that may still land.
    abandoned_writes: usize,
}

pub struct MountClient {
    pub gateway: Gateway,
    pub nodes: NodeIds,
    pub inodes: InodeTable,
    pub recent_modes: RecentModes,
    pub notifications: Notifications,
    label: String,
    state: RefCell<ClientState>,
}

/// An open that the kernel does not know yet. It is undone when this is dropped.
pub struct PendingOpen {
    client: Option<Rc<MountClient>>,
    handle: Handle,
    fh: FileHandle,
}

impl PendingOpen {
    /// Hands the open over to the kernel, which sees to its release.
    pub fn commit(mut self) -> FileHandle {
        self.client = None;
        self.fh
    }
}

impl Drop for PendingOpen {
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            let handle = self.handle;
            let fh = self.fh;
            client.gateway.clone().spawn(async move { client.release(handle, fh).await });
        }
    }
}

impl MountClient {
    pub fn new(gateway: Gateway, nodes: NodeIds, label: String) -> Rc<Self> {
        Rc::new(Self {
            gateway,
            nodes,
            inodes: InodeTable::default(),
            recent_modes: RecentModes::default(),
            notifications: Notifications::default(),
            label,
            state: RefCell::default(),
        })
    }

    /// Takes a lease, and opens again the files that are open here. Whoever has had this id before loses what it held.
    pub async fn join(&self, id: ClientId) -> Result<(), Error> {
        let credentials = root_credentials(id);
        let root = self.nodes.root;
        if root.snapshot.is_some() {
            // A snapshot has no leases, so this only checks that it can be read.
            self.gateway.call(&credentials, root, Op::GetAttr).await?;
        } else {
            let verifier = self.gateway.with_env(|env| env.random());
            self.gateway.call(&credentials, root, Op::Join { verifier, label: self.label.clone() }).await?;
        }

        for handle in self.open_files() {
            // This fails for a file that has lost its last name meanwhile, which is stale from now on.
            let _ = self.gateway.call(&credentials, handle, Op::Open { read: false, write: false }).await;
        }

        self.state.borrow_mut().id = Some(id);
        Ok(())
    }

    /// Keeps the lease alive, and never returns.
    pub async fn renew(self: Rc<Self>) {
        loop {
            self.gateway.sleep(RENEWAL_INTERVAL_MS).await;
            // `call` deals with an expired lease, and after any other error the next round tries again.
            let _ = self.call(&Credentials::default(), self.nodes.root, None, Op::Renew).await;
        }
    }

    /// Gives up the lease. No request is made after this.
    pub async fn leave(&self) {
        let id = self.state.borrow_mut().id.take();
        if let Some(id) = id
            && self.nodes.root.snapshot.is_none()
        {
            // If this fails, the lease expires by itself.
            let _ = self.gateway.call(&root_credentials(id), self.nodes.root, Op::Leave).await;
        }
    }

    /// The lease of this id has ended. The mount joins under a new one, as another mount may have taken the old one.
    fn handle_expiry(self: &Rc<Self>, id: ClientId) {
        let mut state = self.state.borrow_mut();
        if state.id != Some(id) {
            // Another request has noticed it first.
            return;
        }
        state.id = None;

        let mut lost = 0;
        for file in state.files.values_mut() {
            let lockers = std::mem::take(&mut file.lockers);
            if lockers.values().any(|locker| locker.may_hold) {
                file.lost.clone_from(&file.opens);
                lost += 1;
            }
        }
        tracing::warn!("the mount's lease has ended; {lost} files have lost locks, and fail until closed");

        let client = self.clone();
        self.gateway.spawn(async move {
            loop {
                let new_id = ClientId(client.gateway.with_env(|env| env.random()));
                if client.join(new_id).await.is_ok() {
                    break;
                }
                client.gateway.sleep(REJOIN_PAUSE_MS).await;
            }
        });
    }

    /// Makes a request under the lease, and again under the next one if that has ended. It fails on an open that has lost its
    /// locks, since somebody else may have them now. `request` must make at most one change.
    pub async fn with_lease<T>(
        self: &Rc<Self>,
        credentials: &Credentials,
        handle: Handle,
        fh: Option<FileHandle>,
        request: impl AsyncFn(&Credentials) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // A change may have been made although the answer is `Expired`: if its first answer was lost, and it was sent again.
        let key =
            self.gateway.with_env(|env| u128::from(env.random()) << u64::BITS | u128::from(env.random()));
        let once = Some(IdempotencyKey(key.to_be_bytes()));

        loop {
            self.check_locks_intact(handle, fh)?;
            let id = self.state.borrow().id;
            let Some(id) = id else {
                self.gateway.sleep(POLL_MS).await;
                continue;
            };

            let needs_lease = handle.snapshot.is_none();
            let client = if needs_lease { Some(id) } else { None };
            match request(&Credentials { client, idempotency_key: once, ..credentials.clone() }).await {
                Err(Error::Expired) if needs_lease => self.handle_expiry(id),
                answer => return answer,
            }
        }
    }

    pub async fn call(
        self: &Rc<Self>,
        credentials: &Credentials,
        handle: Handle,
        fh: Option<FileHandle>,
        op: Op,
    ) -> Answer {
        let request = async |leased: &Credentials| self.gateway.call(leased, handle, op.clone()).await;
        self.with_lease(credentials, handle, fh, request).await
    }

    /// Fails if the open file has lost its locks.
    pub fn check_locks_intact(&self, handle: Handle, fh: Option<FileHandle>) -> Result<(), Error> {
        if let Some(fh) = fh
            && let Some(file) = self.state.borrow().files.get(&handle)
            && file.lost.contains(&fh)
        {
            return Err(Error::Io);
        }
        Ok(())
    }

    pub fn is_open(&self, handle: Handle) -> bool {
        self.state.borrow().files.contains_key(&handle)
    }

    /// The open files outside snapshots.
    pub fn open_files(&self) -> Vec<Handle> {
        self.state.borrow().files.keys().copied().collect()
    }

    pub fn read_write_files(&self) -> Vec<Handle> {
        let state = self.state.borrow();
        state
            .files
            .iter()
            .filter(|(_, file)| !file.read_write.is_empty())
            .map(|(handle, _)| *handle)
            .collect()
    }

    /// Registers an open. This precedes the request to the leader, so that no concurrent release closes the file behind it.
    pub fn begin_open(self: &Rc<Self>, handle: Handle, mode: OpenAccMode) -> PendingOpen {
        let mut state = self.state.borrow_mut();
        state.last_fh += 1;
        let fh = FileHandle(state.last_fh);

        if handle.snapshot.is_none() {
            let file = state.files.entry(handle).or_default();
            file.opens.insert(fh);
            if mode == OpenAccMode::O_RDWR {
                file.read_write.insert(fh);
            }
        }
        PendingOpen { client: Some(self.clone()), handle, fh }
    }

    /// Ends an open, with the locks that belong to it.
    pub async fn release(self: &Rc<Self>, handle: Handle, fh: FileHandle) {
        while let Some(owner) = self.find_lock_owner(handle, fh) {
            self.unlock(handle, owner).await;
        }

        let was_last = self.with_file(handle, |file| {
            file.opens.remove(&fh);
            file.read_write.remove(&fh);
            file.lost.remove(&fh);
            file.opens.is_empty()
        });
        if was_last != Some(true) {
            return;
        }

        self.state.borrow_mut().files.remove(&handle);
        if let Some(inode) = self.inodes.get(handle) {
            // The kernel drops the cached pages at the next open.
            inode.has_pages.set(false);
        }
        self.release_at_leader(handle, Op::Close, || !self.is_open(handle)).await;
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
        self.gateway.spawn(async move {
            // The leader answers this after the file's earlier writes. If it refuses, the file is gone or cannot be written.
            let _ = client.call(&Credentials::default(), handle, None, Op::Punch { offset: 0, len: 0 }).await;
            client.state.borrow_mut().abandoned_writes -= 1;
        });
    }

    /// Waits for dirty pages and abandoned writes. This must precede the release of an exclusive lock,
    /// so that no write of its holder lands under the next one.
    pub async fn finish_writes(&self) {
        self.write_back_mappings().await;
        while self.state.borrow().abandoned_writes > 0 {
            self.gateway.sleep(POLL_MS).await;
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
            }

            let op = Op::Lock { lock: owner.lock(LockKind::None, 0, u64::MAX, 0), reclaim: false };
            let is_due = || client.with_file(handle, |file| file.lockers.contains_key(&owner)) != Some(true);
            client.release_at_leader(handle, op, is_due).await;
        });
        unlocked.await;
    }

    /// Does work in a task of its own, which goes on when the caller stops waiting.
    pub async fn run_detached(self: &Rc<Self>, work: impl AsyncFnOnce(Rc<Self>) + 'static) {
        let client = self.clone();
        let (sender, done) = tokio::sync::oneshot::channel();
        self.gateway.spawn(async move {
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
                self.gateway.call(credentials, handle, op.clone()).await?;
            }
            Ok(())
        };

        match self.with_lease(&Credentials::default(), handle, None, request).await {
            Ok(()) | Err(Error::Stale) => {}
            Err(error) => {
                tracing::warn!("inode {} stays open or locked until the unmount: {error}", handle.inode.0)
            }
        }
    }

    fn with_file<T>(&self, handle: Handle, change: impl FnOnce(&mut OpenFile) -> T) -> Option<T> {
        self.state.borrow_mut().files.get_mut(&handle).map(change)
    }
}

fn root_credentials(id: ClientId) -> Credentials {
    Credentials { is_kernel_checked: true, client: Some(id), ..Credentials::default() }
}
