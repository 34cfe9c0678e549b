//! The sweep's client. It writes and reads single blocks as it is told, and compares them with what was acknowledged.

use crate::check::history::{BlockAddress, recognise};
use crate::workload::{WORK, fill_all, image_name, poisoned};
use client::{AdminDone, ClientCore, ImageHandle, Op, OpenMode};
use reactor::{Env, Event, Service};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use wire::BLOCK_BYTES;

/// How often it looks for requests.
const POLL_MS: u64 = 50;

/// An operation on the block of this number.
#[derive(Clone, Copy)]
pub(super) enum Request {
    /// It waits for all before it, so that it has a commit of its own.
    Write(u64),
    Read(u64),
}

/// What the script and its client share.
#[derive(Default)]
pub(super) struct Model {
    pub(super) waiting: VecDeque<Request>,
    in_flight: usize,
    /// The value of each block: how often it was written.
    pub(super) values: BTreeMap<u64, u64>,
    /// The blocks whose last operation failed.
    pub(super) failed: BTreeSet<u64>,
    /// The blocks that were ever read with other contents.
    pub(super) wrong: BTreeSet<u64>,
    /// The blocks whose last write no running host can know of. They may read as before it.
    pub(super) unknowable: BTreeSet<u64>,
    /// One of those was read so.
    pub(super) was_stale: bool,
}

impl Model {
    fn check_contents(&mut self, block: u64, bytes: &[u8]) {
        let expected = self.values.get(&block).copied();
        let found = recognise(BlockAddress { image: 0, block }, bytes);

        if self.unknowable.contains(&block) && found.map(|value| value + 1) == expected {
            self.was_stale = true;
        } else if found != expected {
            self.wrong.insert(block);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.in_flight == 0
    }
}

pub(super) struct SweepClient {
    pub(super) core: ClientCore,
    pub(super) model: Rc<RefCell<Model>>,
    pub(super) handle: Option<ImageHandle>,
}

impl SweepClient {
    fn start_next(&mut self, env: &mut dyn Env, model: &mut Model) -> Option<()> {
        let handle = self.handle?;
        let request = *model.waiting.front()?;
        let (Request::Write(block) | Request::Read(block)) = request;
        let offset = block * BLOCK_BYTES as u64;
        let mut buf = poisoned(env, BLOCK_BYTES)?;

        let op = match request {
            Request::Read(_) => Op::Read { offset, buf },
            Request::Write(_) if model.in_flight > 0 => return None,
            Request::Write(_) => {
                let value = model.values.entry(block).or_default();
                *value += 1;
                fill_all(&mut buf, BlockAddress { image: 0, block }, *value);
                Op::Write { offset, buf }
            }
        };

        self.core.submit(env, handle, op, block).ok()?;
        model.in_flight += 1;
        model.waiting.pop_front().map(drop)
    }
}

impl Service for SweepClient {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        self.core.open(env, &image_name(0), OpenMode::ReadWrite);
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: WORK } => env.set_timer(env.now().plus_ms(POLL_MS), WORK),
            event => self.core.event(env, event),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        let model = self.model.clone();
        let model = &mut *model.borrow_mut();
        if let Some(AdminDone::Opened { result, .. }) = self.core.poll_admin() {
            self.handle = result.ok();
        }

        while let Some(done) = self.core.poll() {
            let block = done.user;
            model.in_flight -= 1;
            if done.result.is_err() {
                model.failed.insert(block);
                continue;
            }

            model.failed.remove(&block);
            if let Some(buf) = done.buf {
                model.check_contents(block, buf.as_slice());
            }
        }

        while self.start_next(env, model).is_some() {}
        self.core.flush(env);
    }
}
