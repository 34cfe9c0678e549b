//! A virtual machine that fills its image evenly, keeps overwriting it, and reads it back on demand.

use crate::workload::{WORK, image_name, poisoned};
use client::{AdminDone, ClientCore, ImageHandle, IoDone, IoError, Op, OpenMode};
use reactor::{Env, Event, IoBuf, Mono, Service};
use sim_env::clock::Nanos;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// The time between two overwrites.
const PAUSE_MS: u64 = 40;
/// The most objects that it writes or reads at once.
const DEPTH: usize = 4;

/// What the guest shares with the script.
#[derive(Default)]
pub(super) struct GuestState {
    /// The objects that it is to write, and those that it is to read.
    pub(super) to_write: VecDeque<u64>,
    pub(super) to_read: VecDeque<u64>,
    /// The requests that do not make an object one of `written`.
    pub(super) to_change: VecDeque<(u64, RequestKind)>,
    /// The pool may be full, so that only overwrites, discards and reads have to succeed.
    pub(super) expects_refusals: bool,
    /// How many it has been given to write in all.
    pub(super) given: usize,
    pub(super) is_overwriting: bool,
    /// The objects that are written, in their order.
    pub(super) written: Vec<u64>,
    pub(super) violations: Vec<String>,
    /// The longest that a request has waited since the script has taken this.
    pub(super) longest_wait_ns: Nanos,
    /// How often the first block of each object has been overwritten.
    versions: BTreeMap<u64, u64>,
    /// By object, as no two are for the same.
    in_flight: BTreeMap<u64, Request>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    Write,
    Overwrite,
    /// This many of the first blocks are written. That takes space if the object is new, or a snapshot has them.
    Rewrite(usize),
    Discard,
    Read,
}

struct Request {
    kind: RequestKind,
    waits_since: Mono,
}

impl GuestState {
    /// Whether all objects that it was given are written or read.
    pub(super) fn is_done(&self) -> bool {
        let has_begun_all = self.to_write.is_empty() && self.to_change.is_empty() && self.to_read.is_empty();
        has_begun_all && self.whole_objects_in_flight() == 0
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_done() && self.in_flight.is_empty()
    }

    fn whole_objects_in_flight(&self) -> usize {
        self.in_flight.values().filter(|request| request.kind != RequestKind::Overwrite).count()
    }

    /// What a block begins with.
    fn stamp(&self, object: u64, block: usize) -> [u8; 16] {
        let version = if block == 0 { self.versions.get(&object).copied().unwrap_or(0) } else { 0 };
        (u128::from(object + 1) << 64 | u128::from(version) << 8 | block as u128).to_le_bytes()
    }

    fn has_stamps(&self, object: u64, data: &[u8]) -> bool {
        data.chunks(BLOCK_BYTES)
            .enumerate()
            .all(|(block, bytes)| bytes.starts_with(&self.stamp(object, block)))
    }
}

pub(super) struct Guest {
    core: ClientCore,
    /// The number of its image.
    image: usize,
    state: Rc<RefCell<GuestState>>,
    handle: Option<ImageHandle>,
    overwrites: usize,
}

impl Guest {
    pub(super) fn new(core: ClientCore, image: usize, state: Rc<RefCell<GuestState>>) -> Self {
        Self { core, image, state, handle: None, overwrites: 0 }
    }

    fn submit(&mut self, env: &mut dyn Env, state: &mut GuestState, object: u64, kind: RequestKind) {
        let offset = object * OBJECT_BYTES as u64;
        let len = match kind {
            RequestKind::Overwrite => BLOCK_BYTES,
            RequestKind::Rewrite(blocks) => blocks * BLOCK_BYTES,
            RequestKind::Write | RequestKind::Discard | RequestKind::Read => OBJECT_BYTES,
        };
        let op = |mut buf: IoBuf| {
            if kind == RequestKind::Discard {
                return Some(Op::Discard { offset, len: len as u64 });
            }
            if kind == RequestKind::Read {
                return Some(Op::Read { offset, buf });
            }
            for (block, bytes) in buf.as_mut_slice()?.chunks_mut(BLOCK_BYTES).enumerate() {
                let stamp = state.stamp(object, block);
                bytes[..stamp.len()].copy_from_slice(&stamp);
            }
            Some(Op::Write { offset, buf })
        };

        let accepted = poisoned(env, len)
            .and_then(op)
            .and_then(|op| self.core.submit(env, self.handle?, op, object).ok());
        assert!(accepted.is_some(), "the client has not taken a request");
        state.in_flight.insert(object, Request { kind, waits_since: env.now() });
    }

    fn submit_whole_objects(&mut self, env: &mut dyn Env, state: &mut GuestState) {
        while state.whole_objects_in_flight() < DEPTH {
            if let Some(object) = state.to_write.pop_front() {
                self.submit(env, state, object, RequestKind::Write);
            } else if let Some((object, kind)) =
                state.to_change.pop_front_if(|(object, _)| !state.in_flight.contains_key(object))
            {
                self.submit(env, state, object, kind);
            } else if let Some(&object) =
                state.to_read.front().filter(|object| !state.in_flight.contains_key(object))
            {
                state.to_read.pop_front();
                self.submit(env, state, object, RequestKind::Read);
            } else {
                return;
            }
        }
    }

    /// Takes the objects in turn, and so the PGs too.
    fn overwrite(&mut self, env: &mut dyn Env, state: &mut GuestState) {
        let is_waiting = state.in_flight.len() > state.whole_objects_in_flight();
        if !state.is_overwriting || is_waiting {
            return;
        }

        let object = state.written[self.overwrites % state.written.len()];
        self.overwrites += 1;
        if !state.in_flight.contains_key(&object) {
            *state.versions.entry(object).or_default() += 1;
            self.submit(env, state, object, RequestKind::Overwrite);
        }
    }
}

fn complete(state: &mut GuestState, done: IoDone) {
    let object = done.user;
    let Some(Request { kind, .. }) = state.in_flight.remove(&object) else { return };

    match (done.result, kind) {
        (Err(IoError::NoSpace), RequestKind::Write | RequestKind::Rewrite(_)) if state.expects_refusals => {}
        (Err(error), _) => state.violations.push(format!("error: object {object}: {error}")),
        (Ok(()), RequestKind::Write) => state.written.push(object),
        (Ok(()), RequestKind::Read)
            if !done.buf.is_some_and(|buf| state.has_stamps(object, buf.as_slice())) =>
        {
            state.violations.push(format!("lost: object {object} has other contents than were written"));
        }
        (Ok(()), _) => {}
    }
}

impl Service for Guest {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        self.core.open(env, &image_name(self.image), OpenMode::ReadWrite);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        if !matches!(event, Event::Timer { token: WORK }) {
            return self.core.event(env, event);
        }

        env.set_timer(env.now().plus_ms(PAUSE_MS), WORK);
        self.overwrite(env, &mut self.state.clone().borrow_mut());
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.core.flush(env);
        if let Some(AdminDone::Opened { result, .. }) = self.core.poll_admin() {
            self.handle = result.ok();
            env.set_timer(env.now(), WORK);
        }

        let shared = self.state.clone();
        let state = &mut *shared.borrow_mut();
        let waits = state.in_flight.values().map(|request| env.now().since(request.waits_since));
        state.longest_wait_ns = waits.fold(state.longest_wait_ns, Nanos::max);

        while let Some(done) = self.core.poll() {
            complete(state, done);
        }
        if self.handle.is_some() {
            self.submit_whole_objects(env, state);
            self.core.flush(env);
        }
    }
}
