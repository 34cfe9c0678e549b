//! The turn of a gateway of file systems.

use crate::data::Opened;
use crate::snapshots::Reader;
use crate::tasks::{Promise, Task, Tasks, promise};
use crate::{Answers, Calls, Error, FileSystems, Hub, Setup, Tree};
use client::{AdminDone, AdminTicket, ClientCore};
use files_protocol::{
    self as protocol, Answer, Attr, Call, Credentials, FileSystem, Files, Handle, IdempotencyKey, Op,
};
use reactor::backend::Poster;
use reactor::{Env, Event, IoBuf, Mono};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use wire::{ClusterId, ImageId};

/// How often what is idle is closed, in milliseconds.
const TIDY_MS: u64 = 500;

/// How often a file is revived for one call. A takeover, or the close of another client, hides it again.
const REVIVALS_MAX: usize = 8;

pub(crate) struct State {
    pub hub: Hub<FileSystems>,
    pub opened: BTreeMap<Tree, Opened>,
    pub readers: BTreeMap<Tree, Reader>,
    sleepers: BTreeMap<(Mono, u64), Promise<()>>,
    tidy_at: Mono,
}

/// Whether a tree is gone for good, or is no longer what a mount has opened.
fn is_stale(hub: &Hub<FileSystems>, opened: &BTreeMap<Tree, Opened>, tree: Tree) -> bool {
    let client = hub.station.client();
    match opened.get(&tree).or(opened.get(&(tree.0, None))).and_then(Opened::pinned) {
        Some(image) => {
            let now = hub.known.generations.get(&tree.0).copied();
            let is_replaced = client.snapshot_of(image).is_none() && now > client.generation_of(image);
            is_replaced || client.info(image).is_none_or(|info| info.removed)
        }
        None => hub.known.all.is_some() && hub.known.find(tree.0).is_none(),
    }
}

impl State {
    pub(crate) fn is_stale(&self, tree: Tree) -> bool {
        is_stale(&self.hub, &self.opened, tree)
    }

    fn take_news(&mut self, now: Mono) {
        let has_changed = self.hub.take_news(now);
        while let Some(first) = self.sleepers.first_entry().filter(|first| first.key().0 <= now) {
            first.remove().keep(());
        }
        if has_changed || now >= self.tidy_at {
            self.tidy_at = now.plus_ms(TIDY_MS);
            self.sleepers.retain(|_, promise| promise.is_wanted());
            self.hub.tidy(|hub, tree| is_stale(hub, &self.opened, tree), protocol::Error::Stale);
            self.tidy_readers(now);
            self.tidy_opened(now);
        }
    }

    /// Sends what can be sent. Returns how long the loop may sleep.
    fn pump(&mut self, now: Mono) -> Duration {
        let first = self.sleepers.keys().next().map_or(self.tidy_at, |(at, _)| self.tidy_at.min(*at));
        self.hub.pump(now).min(Duration::from_nanos(first.since(now)))
    }
}

/// See the crate. Clones are the same gateway.
#[derive(Clone)]
pub struct Gateway(Rc<(RefCell<State>, Tasks)>);

impl Gateway {
    /// Connecting begins with the first turn.
    pub fn start(setup: &Setup) -> Result<Self, Error> {
        let (opened, readers, sleepers, tidy_at) = Default::default();
        let state = State { hub: Hub::start(setup)?, opened, readers, sleepers, tidy_at };
        Ok(Self(Rc::new((RefCell::new(state), Tasks::default()))))
    }

    /// Never held across an `await`.
    pub(crate) fn state(&self) -> RefMut<'_, State> {
        self.0.0.borrow_mut()
    }

    /// Runs the tasks that are ready, sleeps at most this long, and runs those that are ready then. Not from inside a task.
    pub fn turn(&self, wait: Duration) -> Result<(), Error> {
        let has_run = self.0.1.run();
        {
            let mut state = self.state();
            let now = state.hub.station.mono();
            // The owner may have something to do after a task.
            let wait = state.pump(now).min(if has_run || !state.hub.events.is_empty() {
                Duration::ZERO
            } else {
                wait
            });
            state.hub.station.poll(wait)?;
            let now = state.hub.station.mono();
            state.take_news(now);
        }
        self.0.1.run();
        Ok(())
    }

    /// The next event of the owner's listeners and their connections, or message of the poster.
    pub fn next_event(&self) -> Option<Event> {
        self.state().hub.events.pop_front()
    }

    /// Calls the environment.
    pub fn with_env<R>(&self, call: impl FnOnce(&mut dyn Env) -> R) -> R {
        self.state().hub.station.with(|_, env| call(env))
    }

    /// Sends messages from other threads.
    pub fn poster(&self) -> Poster {
        self.state().hub.station.poster()
    }

    /// Tasks first run in the order of spawning.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> Task {
        self.0.1.spawn(Box::pin(task))
    }

    /// Drops a task, unless it has ended.
    pub fn cancel(&self, task: Task) {
        self.0.1.cancel(task);
    }

    /// Waits for this many milliseconds.
    pub async fn sleep(&self, ms: u64) {
        let (promise, woken) = promise();
        let place = (self.now().plus_ms(ms), self.state().hub.next_id());
        self.state().sleepers.insert(place, promise);
        woken.await;
    }

    /// Takes turns until a future is ready.
    pub fn block_on<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Result<T, Error> {
        let (mut future, end) = (std::pin::pin!(future), self.now().plus_ms(limit.as_millis() as u64));
        loop {
            if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return Ok(value);
            }
            let left = Some(end.since(self.now())).filter(|left| *left > 0).ok_or(Error::TimedOut)?;
            self.turn(Duration::from_nanos(left))?;
        }
    }

    /// Whether what `open` has given is no snapshot.
    pub fn is_writable(&self, root: Handle) -> bool {
        root.snapshot.is_none()
    }

    /// The cluster, once a node has answered.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state().hub.station.client().cluster()
    }

    /// What leaders know it by.
    pub fn session(&self) -> wire::SessionId {
        self.state().hub.session()
    }

    /// Where leaders of this process put their answers.
    pub fn answers(&self) -> Answers {
        self.state().hub.answers.clone()
    }

    /// A file system has a leader in this process, or no longer has.
    pub fn set_local(&self, image: ImageId, leader: Option<Calls>) {
        self.state().hub.set_local(image, leader);
    }

    /// Asks the client for something, and waits for the result.
    pub(crate) async fn admin(
        &self,
        ask: impl FnOnce(&mut ClientCore, &mut dyn Env) -> AdminTicket,
    ) -> AdminDone {
        let done = self.state().hub.admin(ask);
        done.await
    }

    /// As [`Files::write_from`], from a copy of the bytes.
    pub async fn write(&self, who: &Credentials, at: Handle, offset: Option<u64>, bytes: &[u8]) -> Answer {
        let buf = IoBuf::from_vec(bytes.to_vec()).map_err(|_| protocol::Error::Io)?;
        self.write_either_way(who, at, offset, buf).await
    }

    /// For a mount's kernel, which counts on a file that it has just looked up, even if that has lost its name since.
    async fn call_reviving(&self, who: &Credentials, at: Handle, op: Op) -> Answer {
        for _ in 0..REVIVALS_MAX {
            let answer = self.call_in_any_tree(who, at, op.clone()).await;
            if answer != Err(protocol::Error::Stale) || self.forward(who, at, Op::Revive).await.is_err() {
                return answer;
            }
        }
        Err(protocol::Error::Stale)
    }

    /// Carries a call to its leader as it is.
    pub(crate) async fn forward(&self, who: &Credentials, at: Handle, op: Op) -> Answer {
        let answer = {
            let (mut state, tree, mut who) = (self.state(), (at.image, at.snapshot), who.clone());
            if state.is_stale(tree) {
                return Err(protocol::Error::Stale);
            }
            who.once = who.once.or_else(|| Some(IdempotencyKey(state.hub.next_once())));
            state.hub.forward(tree, Call { who, at, op })
        };
        answer.await
    }
}

/// Whether a kernel asks this of a file that it has found by its name, and need not have open.
fn follows_lookup(op: &Op) -> bool {
    matches!(
        op,
        Op::GetAttr
            | Op::SetAttr { .. }
            | Op::Access
            | Op::ReadLink
            | Op::Open { .. }
            | Op::GetXattr { .. }
            | Op::ListXattrs
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::Space
    )
}

impl Files for Gateway {
    async fn call(&self, who: &Credentials, at: Handle, op: Op) -> Answer {
        if who.is_checked && at.snapshot.is_none() && follows_lookup(&op) {
            return self.call_reviving(who, at, op).await;
        }
        self.call_in_any_tree(who, at, op).await
    }

    async fn read(
        &self,
        who: &Credentials,
        at: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), protocol::Error> {
        self.read_directly(who, at, offset, len.min(protocol::IO_BYTES_MAX as u32)).await
    }

    async fn write_from(&self, who: &Credentials, at: Handle, offset: Option<u64>, buf: IoBuf) -> Answer {
        self.write_either_way(who, at, offset, buf).await
    }

    fn file_systems(&self) -> Option<Rc<[FileSystem]>> {
        self.state().hub.known.all.clone()
    }

    fn now(&self) -> Mono {
        self.state().hub.station.mono()
    }
}
