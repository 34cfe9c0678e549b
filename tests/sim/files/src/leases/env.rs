//! The surroundings of a simulated mount.

use super::clock::Clock;
use super::direct::{DirectAccess, DirectState};
use super::name_cache::NameCache;
use super::page_cache::{CachedInode, PAGE_BYTES};
use crate::image::Shared;
use files_gateway::mount::{
    MountClient, MountEnv, Notification, NotificationGuard, ProcessGroup, RunnableThread,
};
use files_gateway::{DirectWrite, FilesProtocol, WriteKind, call_reviving};
use files_protocol::*;
use reactor::{IoBuf, Mono};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use volume_client::{CallQueue, ChangeLog, Executor, IdCounter, TaskId, promise};

pub type Mount = Rc<MountClient<SimEnv>>;

/// One in this many writes with an offset counts as large.
const DIRECT_ODDS: u64 = 3;

pub struct SimEnv {
    pub mount: RefCell<Weak<MountClient<Self>>>,
    direct: Rc<DirectState>,
    pub names: RefCell<NameCache>,
    pub clock: Rc<Clock>,
    executor: Weak<Executor>,
    image: Shared,
    pub calls: RefCell<CallQueue<FilesProtocol>>,
    pub ids: RefCell<IdCounter>,
    awaited: RefCell<Vec<Weak<Call>>>,
    /// The threads that wait for a locked page.
    pub in_disk_sleep: RefCell<BTreeSet<u32>>,
    inodes: RefCell<BTreeMap<Inode, Rc<CachedInode>>>,
}

impl SimEnv {
    pub fn new(clock: Clock, executor: &Rc<Executor>, image: Shared) -> Self {
        let clock = Rc::new(clock);
        Self {
            mount: RefCell::default(),
            direct: Rc::new(DirectState::new(clock.clone(), image.clone())),
            names: RefCell::default(),
            clock,
            executor: Rc::downgrade(executor),
            image,
            calls: RefCell::default(),
            ids: RefCell::default(),
            awaited: RefCell::default(),
            in_disk_sleep: RefCell::default(),
            inodes: RefCell::default(),
        }
    }

    /// The calls that tasks wait for.
    pub fn awaited(&self) -> Vec<Rc<Call>> {
        self.awaited.borrow().iter().filter_map(Weak::upgrade).collect()
    }

    async fn forward(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        let mut call = Call { credentials: credentials.clone(), handle, op };
        call.credentials
            .idempotency_key
            .get_or_insert(IdempotencyKey(u128::from(self.random()).to_le_bytes()));

        let awaited = Rc::new(call.clone());
        self.awaited.borrow_mut().retain(|call| call.strong_count() > 0);
        self.awaited.borrow_mut().push(Rc::downgrade(&awaited));

        let (promise, answer) = promise();
        self.calls.borrow_mut().enqueue(self.ids.borrow_mut().allocate(), call, promise);
        let answer = answer.await;
        self.clock.reorder().await;
        answer
    }

    pub fn count(&self, what: &'static str) {
        self.image.borrow_mut().count(what);
    }

    pub fn cached(&self, file: Handle) -> Rc<CachedInode> {
        self.inodes.borrow_mut().entry(file.inode).or_default().clone()
    }
}

impl MountEnv for SimEnv {
    fn now(&self) -> Mono {
        self.clock.now()
    }

    async fn sleep(&self, ms: u64) {
        self.clock.sleep(ms).await;
    }

    fn random(&self) -> u64 {
        self.clock.rng.borrow_mut().bits()
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) -> TaskId {
        // The tasks that are dropped with their executor may spawn others, which never run.
        self.executor.upgrade().unwrap_or_default().spawn(Box::pin(task))
    }

    async fn call(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        call_reviving(credentials, handle, op, async |op| self.forward(credentials, handle, op).await).await
    }

    async fn read(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), Error> {
        loop {
            let valid_until = self.now().plus_ms(MAP_VALID_MS);
            let reply = self.call(credentials, file, Op::Map { offset, len }).await?;
            let Body::Map { len, mut pieces } = reply.body else { return Err(Error::Io) };
            if valid_until <= self.now() {
                continue;
            }

            pieces.iter_mut().for_each(|piece| piece.offset -= offset);
            let bytes =
                crate::group::fetch(&self.image.borrow().blocks, len, &pieces).map_err(|_| Error::Io)?;
            return Ok((reply.attr, IoBuf::from_vec(bytes).map_err(|_| Error::Io)?));
        }
    }

    async fn write(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: Option<u64>,
        bytes: &[u8],
        kind: WriteKind,
    ) -> Answer {
        if let Some(offset) = offset
            && self.clock.below(DIRECT_ODDS) == 0
        {
            let mount = self.mount.borrow().upgrade().ok_or(Error::Io)?;
            let buf = IoBuf::from_vec(bytes.to_vec()).map_err(|_| Error::Io)?;
            let write = DirectWrite { credentials: credentials.clone(), file, offset, buf, kind };
            return write.run(DirectAccess { mount, state: self.direct.clone() }).await;
        }
        self.call(credentials, file, kind.wrap(Op::Write { offset, bytes: bytes.to_vec() })).await
    }

    fn with_change_log<T>(&self, inspect: impl FnOnce(&mut ChangeLog<FilesProtocol>) -> T) -> Option<T> {
        Some(inspect(&mut self.calls.borrow_mut().changes))
    }

    fn invalidate_attr(&self, file: Handle) {
        self.cached(file).invalidate_attr();
    }

    async fn notify(
        &self,
        file: Handle,
        notification: Notification,
        guard: NotificationGuard,
    ) -> std::io::Result<NotificationGuard> {
        let inode = self.cached(file);
        let clock = self.clock.clone();
        let (promise, done) = promise();
        self.spawn(async move {
            inode.notify(&clock, notification).await;
            promise.resolve(guard);
        });

        Ok(done.await)
    }

    fn process_group(&self, thread: u32) -> ProcessGroup {
        ProcessGroup(thread)
    }

    fn is_alive(&self, _: ProcessGroup) -> bool {
        true
    }

    fn runnable_threads(&self, _: &[u32]) -> Vec<RunnableThread> {
        let waiting = (1..=self.clock.preempted.get()).map(|id| RunnableThread { id, cpu_ms: 0 });
        // On an overloaded host, one former reader computes all the time.
        let computing = RunnableThread { id: 0, cpu_ms: self.now().0 / 1_000_000 };
        waiting.chain(self.clock.is_overloaded.get().then_some(computing)).collect()
    }

    fn is_read_ahead(&self, thread: u32, len: u32) -> bool {
        u64::from(len) > PAGE_BYTES || self.in_disk_sleep.borrow().contains(&thread)
    }

    fn is_dying(&self, _: u32) -> Option<bool> {
        Some(false)
    }

    fn supplementary_groups(&self, _: u32) -> Vec<u32> {
        Vec::new()
    }
}
