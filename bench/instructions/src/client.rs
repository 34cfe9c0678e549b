//! The client: first it fills every block once, then it keeps some operations in flight until `count` are
//! done.

use reactor::session::{Identity, Link};
use reactor::{ConnId, Env, Event, Frame, IoBuf, Service, Token};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use wire::access::{Key, SessionClaim};
use wire::control::Role;
use wire::{
    BLOCK_BYTES, BlockCrcs, Epoch, FrameKind, Header, ImageId, OBJECT_BLOCKS, ObjectId, PgId, SliceId, Status,
};

/// Operations in flight: enough that commits are shared, as at depth 128 of a benchmark with three cores.
const DEPTH: u64 = 32;
/// Objects in use: their pages fit the cache, and no block is in use twice at a time.
const OBJECTS: u64 = 16;
const BLOCKS: u64 = OBJECTS * OBJECT_BLOCKS as u64;
/// By then what was filled is stable, and members answer reads.
const SEALED_MS: u64 = 3000;

/// What is counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Writes of 4 KiB.
    Write,
    /// Reads of 4 KiB.
    Read,
    /// Reads of 4 KiB from the slice with the first shard of 2+1.
    ReadShard(SliceId),
}

/// How far it is.
#[derive(Default)]
pub struct Progress {
    /// Operations of the counted kind that are done.
    pub done: u64,
    /// One failed.
    pub failed: bool,
}

/// The client.
pub struct Client {
    to: SocketAddr,
    pg: PgId,
    conn: ConnId,
    link: Link,
    me: Identity<'static>,
    work: Work,
    count: u64,
    sent: u64,
    answered: u64,
    data: Option<IoBuf>,
    progress: Rc<RefCell<Progress>>,
}

impl Client {
    /// A client of the primary at `to`, and where to see how far it is.
    pub fn new(
        to: SocketAddr,
        pg: PgId,
        key: Option<Key>,
        work: Work,
        count: u64,
    ) -> (Self, Rc<RefCell<Progress>>) {
        let progress = Rc::new(RefCell::new(Progress::default()));
        let own = progress.clone();
        let claim = SessionClaim(pg.pool.0.into());
        let me = Identity { key, claim, ..Identity::new(None, Role::Client, claim.session()) };
        (
            Self {
                to,
                pg,
                conn: ConnId(0),
                link: Link::default(),
                me,
                work,
                count,
                sent: 0,
                answered: 0,
                data: None,
                progress: own,
            },
            progress,
        )
    }

    /// The next operation: a prime step through the blocks, so that neighbours in time are none in place.
    fn next(&mut self, env: &mut dyn Env) -> Option<()> {
        let filling = self.sent < BLOCKS;
        let block = if filling { self.sent } else { self.sent * 97 % BLOCKS };
        let write = filling || self.work == Work::Write;
        let mut header = Header::new(if write { FrameKind::Write } else { FrameKind::Read }, self.sent + 1);
        header.pg = self.pg;
        header.epoch = Epoch(1);
        header.object =
            ObjectId { pool: self.pg.pool, image: ImageId(1), index: block / OBJECT_BLOCKS as u64 };
        header.block = (block % OBJECT_BLOCKS as u64) as u32;
        header.blocks = 1;
        if let (Work::ReadShard(slice), false) = (self.work, write) {
            (header.slice, header.block) = (slice, header.block % (OBJECT_BLOCKS as u32 / 2));
        }
        let frame = if write {
            header.payload_len = BLOCK_BYTES as u32;
            if self.data.is_none() {
                let mut data = env.alloc(BLOCK_BYTES).ok()?;
                data.as_mut_slice()?.fill(0x5a);
                self.data = Some(data);
            }
            let payload = self.data.clone()?;
            Frame { header, crcs: BlockCrcs::of(payload.as_slice()), payload: Some(payload) }
        } else {
            Frame { header, crcs: BlockCrcs::default(), payload: None }
        };
        env.send(self.conn, frame).ok()?;
        self.sent += 1;
        Some(())
    }

    fn pump(&mut self, env: &mut dyn Env) {
        // Reads begin when everything is there to be read.
        let all = if self.answered < BLOCKS { BLOCKS } else { BLOCKS + self.count };
        while self.sent < all && self.sent - self.answered < DEPTH {
            if self.next(env).is_none() {
                self.progress.borrow_mut().failed = true;
                return;
            }
        }
    }
}

impl Service for Client {
    fn start(&mut self, env: &mut dyn Env) {
        self.conn = self.link.connect(env, self.to);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Connected { .. } => drop(self.link.connected(env, &self.me, 1)),
            Event::Frame { frame, .. } if self.link.ready().is_none() => {
                if let Some(Ok(_)) = self.link.answered(env, &self.me, None, &frame) {
                    self.pump(env);
                }
            }
            Event::Frame { frame, .. } => {
                self.answered += 1;
                let mut progress = self.progress.borrow_mut();
                progress.done = self.answered.saturating_sub(BLOCKS);
                if frame.header.status != Status::Ok {
                    eprintln!("instructions: answer {} is {:?}", self.answered, frame.header);
                    progress.failed = true;
                }
                drop(progress);
                if self.answered == BLOCKS && matches!(self.work, Work::ReadShard(_)) {
                    return env.set_timer(env.now().plus_ms(SEALED_MS), Token(0));
                }
                self.pump(env);
            }
            Event::Timer { .. } => self.pump(env),
            Event::Closed { .. } => self.progress.borrow_mut().failed = true,
            _ => {}
        }
    }

    fn flush(&mut self, _: &mut dyn Env) {}
}
