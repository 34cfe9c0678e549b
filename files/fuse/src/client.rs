//! The mount as a client of the leader: its lease, its open files, and who holds locks.

use crate::convert::Nodes;
use crate::inodes::Inodes;
use crate::notify::Notifications;
use files_gateway::Gateway;
use files_protocol::{
    Answer, ClientId, Credentials, Error, Files, Handle, IdempotencyKey, LEASE_S, Lock, LockKind, Op,
};
use fuser::{FileHandle, OpenAccMode};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// How often a request looks whether the mount has joined again, or abandoned writes have ended, in milliseconds.
const LOOK_MS: u64 = 10;
/// Pause after the leader has refused to let it join.
const JOIN_AGAIN_MS: u64 = 1_000;

/// Whose a lock is: the kernel's number of a process or of an open file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner(pub u64);

impl Owner {
    pub fn lock(self, kind: LockKind, first: u64, last: u64, pid: u32) -> Lock {
        Lock { owner: self.0.to_be_bytes().to_vec(), pid, kind, first, last }
    }
}

/// An owner that has asked for a lock on a file.
struct Locker {
    /// The open file that it has used last.
    through: FileHandle,
    may_hold: bool,
    was_exclusive: bool,
}

/// A file that is open here, or is being opened.
#[derive(Default)]
struct Opened {
    opens: BTreeSet<FileHandle>,
    /// Those that a writable shared mapping can be made of.
    read_write: BTreeSet<FileHandle>,
    /// Those that were open when locks on the file were lost.
    lost: BTreeSet<FileHandle>,
    lockers: BTreeMap<Owner, Locker>,
}

#[derive(Default)]
struct State {
    /// `None` while the mount joins again, and after it has left.
    id: Option<ClientId>,
    /// The kernel's limit on open files bounds these.
    files: BTreeMap<Handle, Opened>,
    opens: u64,
    /// Writes of killed programs that may still land.
    abandoned_writes: usize,
}

pub struct Client {
    pub gateway: Gateway,
    pub nodes: Nodes,
    pub inodes: Inodes,
    pub notifications: Notifications,
    label: String,
    state: RefCell<State>,
}

/// An open that the kernel does not know yet. It is undone when this is dropped.
pub struct Opening {
    client: Option<Rc<Client>>,
    at: Handle,
    file: FileHandle,
}

impl Opening {
    /// From now on the kernel sees to its release.
    pub fn keep(mut self) -> FileHandle {
        self.client = None;
        self.file
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            let (at, file) = (self.at, self.file);
            client.gateway.clone().spawn(async move { client.release(at, file).await });
        }
    }
}

impl Client {
    pub fn new(gateway: Gateway, root: Handle, label: String) -> Rc<Self> {
        Rc::new(Self {
            gateway,
            nodes: Nodes { root },
            inodes: Inodes::default(),
            notifications: Notifications::default(),
            label,
            state: RefCell::default(),
        })
    }

    /// Whoever has had this id before loses what it held.
    pub async fn join(&self, id: ClientId) -> Result<(), Error> {
        let (who, root) = (root_of(id), self.nodes.root);
        if root.snapshot.is_some() {
            self.gateway.call(&who, root, Op::GetAttr).await?;
        } else {
            let verifier = self.gateway.with_env(|env| env.random());
            self.gateway.call(&who, root, Op::Join { verifier, label: self.label.clone() }).await?;
        }
        for at in self.open_files() {
            // One that has lost its last name meanwhile is stale from now on.
            let _ = self.gateway.call(&who, at, Op::Open { read: false, write: false }).await;
        }
        self.state.borrow_mut().id = Some(id);
        Ok(())
    }

    /// Never ends.
    pub async fn renew(self: Rc<Self>) {
        loop {
            self.gateway.sleep(LEASE_S * 1000 / 3).await;
            let _ = self.call(&Credentials::default(), self.nodes.root, None, Op::Renew).await;
        }
    }

    /// No request is made after this.
    pub async fn leave(&self) {
        let id = self.state.borrow_mut().id.take();
        if let Some(id) = id.filter(|_| self.nodes.root.snapshot.is_none()) {
            let _ = self.gateway.call(&root_of(id), self.nodes.root, Op::Leave).await;
        }
    }

    /// The lease of this id has ended. The mount joins under a new one, as another mount may have taken the old one.
    fn expired(self: &Rc<Self>, id: ClientId) {
        let mut state = self.state.borrow_mut();
        if state.id.take_if(|own| *own == id).is_none() {
            return;
        }
        let mut lost = 0;
        for file in state.files.values_mut() {
            if std::mem::take(&mut file.lockers).values().any(|locker| locker.may_hold) {
                file.lost.clone_from(&file.opens);
                lost += 1;
            }
        }
        tracing::warn!("the mount's lease has ended; {lost} files have lost locks, and fail until closed");
        let client = self.clone();
        self.gateway.spawn(async move {
            while client.join(ClientId(client.gateway.with_env(|env| env.random()))).await.is_err() {
                client.gateway.sleep(JOIN_AGAIN_MS).await;
            }
        });
    }

    /// Makes a request under the lease, and again under the next one if that has ended. Through an open file that has lost its
    /// locks nothing is made: somebody else may have them now. The request makes at most one change.
    pub async fn leased<T>(
        self: &Rc<Self>,
        who: &Credentials,
        at: Handle,
        through: Option<FileHandle>,
        request: impl AsyncFn(&Credentials) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // A change may have been made although the answer is `Expired`: if its first answer was lost, and it was sent again.
        let key =
            self.gateway.with_env(|env| u128::from(env.random()) << u64::BITS | u128::from(env.random()));
        let once = Some(IdempotencyKey(key.to_be_bytes()));

        loop {
            self.usable(at, through)?;
            let id = self.state.borrow().id;
            let Some(id) = id else {
                self.gateway.sleep(LOOK_MS).await;
                continue;
            };
            match request(&Credentials { client: at.snapshot.is_none().then_some(id), once, ..who.clone() })
                .await
            {
                Err(Error::Expired) if at.snapshot.is_none() => self.expired(id),
                answer => return answer,
            }
        }
    }

    pub async fn call(
        self: &Rc<Self>,
        who: &Credentials,
        at: Handle,
        through: Option<FileHandle>,
        op: Op,
    ) -> Answer {
        self.leased(who, at, through, async |who| self.gateway.call(who, at, op.clone()).await).await
    }

    /// Fails if the open file has lost its locks.
    pub fn usable(&self, at: Handle, through: Option<FileHandle>) -> Result<(), Error> {
        let state = self.state.borrow();
        let is_lost = through.zip(state.files.get(&at)).is_some_and(|(open, file)| file.lost.contains(&open));
        if is_lost { Err(Error::Io) } else { Ok(()) }
    }

    pub fn is_open(&self, at: Handle) -> bool {
        self.state.borrow().files.contains_key(&at)
    }

    /// Those in snapshots are not among them.
    pub fn open_files(&self) -> Vec<Handle> {
        self.state.borrow().files.keys().copied().collect()
    }

    pub fn read_write_files(&self) -> Vec<Handle> {
        let state = self.state.borrow();
        state.files.iter().filter(|(_, file)| !file.read_write.is_empty()).map(|(at, _)| *at).collect()
    }

    /// Counts an open. That comes before the request, so that no release closes the file behind it.
    pub fn opening(self: &Rc<Self>, at: Handle, mode: OpenAccMode) -> Opening {
        let mut state = self.state.borrow_mut();
        state.opens += 1;
        let file = FileHandle(state.opens);
        if at.snapshot.is_none() {
            let opened = state.files.entry(at).or_default();
            opened.opens.insert(file);
            if mode == OpenAccMode::O_RDWR {
                opened.read_write.insert(file);
            }
        }
        Opening { client: Some(self.clone()), at, file }
    }

    /// Ends an open, with the locks that belong to it.
    pub async fn release(self: &Rc<Self>, at: Handle, open: FileHandle) {
        let owner_here = |file: &mut Opened| {
            file.lockers.iter().find(|(_, locker)| locker.through == open).map(|(owner, _)| *owner)
        };
        while let Some(owner) = self.with_file(at, owner_here).flatten() {
            self.unlock(at, owner).await;
        }
        let was_last = self.with_file(at, |file| {
            file.opens.remove(&open);
            file.read_write.remove(&open);
            file.lost.remove(&open);
            file.opens.is_empty()
        });
        if was_last == Some(true) {
            self.state.borrow_mut().files.remove(&at);
            if let Some(inode) = self.inodes.get(at) {
                // The kernel drops them at the next open.
                inode.has_pages.set(false);
            }
            self.undo(at, Op::Close, || !self.is_open(at)).await;
        }
    }

    /// Notes that a lock is asked for, and what is granted so far.
    pub fn note_lock(&self, at: Handle, owner: Owner, through: FileHandle, granted: LockKind) {
        self.with_file(at, |file| {
            let locker = file.lockers.entry(owner).or_insert(Locker {
                through,
                may_hold: false,
                was_exclusive: false,
            });
            locker.through = through;
            locker.may_hold |= granted != LockKind::None;
            locker.was_exclusive |= granted == LockKind::Write;
        });
    }

    pub fn may_hold_exclusive(&self, at: Handle, owner: Owner) -> bool {
        self.with_file(at, |file| file.lockers.get(&owner).is_some_and(|it| it.was_exclusive)) == Some(true)
    }

    /// Notes that the program of a write has been killed. The leader may still be making the write.
    pub fn abandon_write(self: &Rc<Self>, at: Handle) {
        self.state.borrow_mut().abandoned_writes += 1;

        let client = self.clone();
        self.gateway.spawn(async move {
            // The leader answers this after the file's earlier writes. If it refuses, the file is gone or cannot be written.
            let _ = client.call(&Credentials::default(), at, None, Op::Punch { offset: 0, len: 0 }).await;
            client.state.borrow_mut().abandoned_writes -= 1;
        });
    }

    /// Must come before an exclusive lock is given up, so that no write of its holder lands under the next one.
    pub async fn finish_writes(&self) {
        self.write_back_mappings().await;
        while self.state.borrow().abandoned_writes > 0 {
            self.gateway.sleep(LOOK_MS).await;
        }
    }

    /// Ends all of an owner's locks on a file.
    pub async fn unlock(self: &Rc<Self>, at: Handle, owner: Owner) {
        let Some(locker) = self.with_file(at, |file| file.lockers.remove(&owner)).flatten() else { return };

        // The locker is forgotten, so nobody would try again if the caller were killed.
        let unlocked = self.detach(async move |client| {
            if locker.was_exclusive {
                client.finish_writes().await;
            }

            let op = Op::Lock { lock: owner.lock(LockKind::None, 0, u64::MAX, 0), reclaim: false };
            let is_due = || client.with_file(at, |file| file.lockers.contains_key(&owner)) != Some(true);
            client.undo(at, op, is_due).await;
        });
        unlocked.await;
    }

    /// Does work in a task of its own, which goes on when the caller stops waiting.
    pub async fn detach(self: &Rc<Self>, work: impl AsyncFnOnce(Rc<Self>) + 'static) {
        let client = self.clone();
        let (sender, done) = tokio::sync::oneshot::channel();
        self.gateway.spawn(async move {
            work(client).await;
            let _ = sender.send(());
        });
        let _ = done.await;
    }

    /// Gives something up, unless it is wanted again by the time that the request can be made.
    async fn undo(self: &Rc<Self>, at: Handle, op: Op, is_due: impl Fn() -> bool) {
        let request = async |who: &Credentials| match is_due() {
            true => self.gateway.call(who, at, op.clone()).await.map(drop),
            false => Ok(()),
        };
        match self.leased(&Credentials::default(), at, None, request).await {
            Ok(()) | Err(Error::Stale) => {}
            Err(error) => {
                tracing::warn!("inode {} stays open or locked until the unmount: {error}", at.inode.0)
            }
        }
    }

    fn with_file<T>(&self, at: Handle, change: impl FnOnce(&mut Opened) -> T) -> Option<T> {
        self.state.borrow_mut().files.get_mut(&at).map(change)
    }
}

fn root_of(id: ClientId) -> Credentials {
    Credentials { is_checked: true, client: Some(id), ..Credentials::default() }
}
