//! A client that does one errand at a time for the harness: it opens an image, makes some operations in order, and closes it.

use crate::check::history::{BlockAddress, Value, recognise};
use crate::workload::{WORK, fill_all, poisoned};
use client::{AdminDone, ClientCore, ImageHandle, Op, OpenMode};
use reactor::{Env, Event, IoBuf, Service};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use wire::BLOCK_BYTES;

/// How often it looks for an errand, in milliseconds.
const LOOK_MS: u64 = 5;
pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;

/// The blocks that are not zeroes.
pub(super) type Blocks = BTreeMap<u64, Value>;

/// Ranges are in blocks, unless they say otherwise.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Read(Range<u64>),
    /// The first block gets this value, and each further one the next.
    Write(Range<u64>, Value),
    Discard(Range<u64>),
    /// These objects.
    Delete(Range<u64>),
}

#[derive(Clone, Debug)]
pub(super) struct Script {
    pub name: String,
    pub mode: OpenMode,
    pub steps: VecDeque<Step>,
}

#[derive(Debug)]
pub(super) enum Failure {
    Open(client::AdminError),
    Io(String),
}

/// What the harness and the client share.
#[derive(Default)]
pub(super) struct Counter {
    pub errand: Option<Script>,
    /// With all that was read.
    pub result: Option<Result<Blocks, Failure>>,
}

pub(super) struct Hands {
    core: ClientCore,
    counter: Rc<RefCell<Counter>>,
    handle: Option<ImageHandle>,
    /// The first is in flight.
    steps: VecDeque<Step>,
    read: Blocks,
}

fn place(block: u64) -> BlockAddress {
    BlockAddress { image: 0, block }
}

impl Hands {
    pub(super) fn new(core: ClientCore, counter: Rc<RefCell<Counter>>) -> Self {
        Self { core, counter, handle: None, steps: VecDeque::new(), read: Blocks::new() }
    }

    fn finish(&mut self, env: &mut dyn Env, result: Result<(), Failure>) {
        if let Some(handle) = self.handle.take() {
            self.core.close(env, handle);
        }
        let read = std::mem::take(&mut self.read);
        self.counter.borrow_mut().result = Some(result.map(|()| read));
    }

    fn op(env: &dyn Env, step: &Step) -> Option<Op> {
        let buffer = |blocks: &Range<u64>| poisoned(env, ((blocks.end - blocks.start) * BLOCK) as usize);
        Some(match step {
            Step::Read(blocks) => Op::Read { offset: blocks.start * BLOCK, buf: buffer(blocks)? },
            Step::Write(blocks, value) => {
                let mut buf = buffer(blocks)?;
                fill_all(&mut buf, place(blocks.start), *value);
                Op::Write { offset: blocks.start * BLOCK, buf }
            }
            Step::Discard(blocks) => {
                Op::Discard { offset: blocks.start * BLOCK, len: (blocks.end - blocks.start) * BLOCK }
            }
            Step::Delete(objects) => {
                Op::DeleteObjects { first: objects.start, count: objects.end - objects.start }
            }
        })
    }

    fn submit_next(&mut self, env: &mut dyn Env) {
        let (Some(handle), Some(step)) = (self.handle, self.steps.front()) else {
            return self.finish(env, Ok(()));
        };
        if Self::op(env, step).is_none_or(|op| self.core.submit(env, handle, op, 0).is_err()) {
            let failure = Failure::Io(format!("{step:?} is not taken"));
            self.finish(env, Err(failure));
        }
    }

    fn note_read(&mut self, blocks: Range<u64>, data: &[u8]) -> Result<(), String> {
        for (block, bytes) in blocks.zip(data.chunks(BLOCK_BYTES)) {
            match recognise(place(block), bytes) {
                Some(0) => {}
                Some(value) => drop(self.read.insert(block, value)),
                None => return Err(format!("no write put that into block {block}")),
            }
        }
        Ok(())
    }
}

impl Service for Hands {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let Event::Timer { token: WORK } = event else { return self.core.event(env, event) };
        env.set_timer(env.now().plus_ms(LOOK_MS), WORK);
        let errand = self.counter.borrow_mut().errand.take();
        if let Some(Script { name, mode, steps }) = errand {
            self.steps = steps;
            self.core.open(env, &name, mode);
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.core.flush(env);
        while let Some(done) = self.core.poll_admin() {
            match done {
                AdminDone::Opened { result: Ok(handle), .. } => {
                    self.handle = Some(handle);
                    self.submit_next(env);
                }
                AdminDone::Opened { result: Err(error), .. } => self.finish(env, Err(Failure::Open(error))),
                _ => {}
            }
        }
        while let Some(done) = self.core.poll() {
            let data = done.buf.as_ref().map_or(&[][..], IoBuf::as_slice);
            let result = match (self.steps.pop_front(), done.result) {
                (step, Err(error)) => Err(format!("{step:?}: {error}")),
                (Some(Step::Read(blocks)), Ok(())) => self.note_read(blocks, data),
                (_, Ok(())) => Ok(()),
            };
            match result {
                Ok(()) => self.submit_next(env),
                Err(why) => self.finish(env, Err(Failure::Io(why))),
            }
        }
        self.core.flush(env);
    }
}
