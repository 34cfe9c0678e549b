//! The way from a store's leader to its image: a client on a simulated host, and the device through which the leader uses it.

use crate::healing::judge::HANG_NS;
use crate::workload::WORK;
use crate::world::World;
use client::{AdminDone, ClientCore, ImageHandle, IoDone, IoError, Op, OpenMode};
use reactor::{Env, Event, IoBuf, Service};
use sim_env::clock::MS;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use volume::{Completion, Device, Fault, Io};
use wire::HoldNumber;

/// The name of the store's image.
pub(super) const STORE: &str = "s3/main";
/// How often the client looks for operations, and the device for their completions.
const POLL_MS: u64 = 10;

/// What the leader's device and the client share.
#[derive(Default)]
pub(super) struct Link {
    /// It is there while the client holds the image.
    pub(super) hold: Option<HoldNumber>,
    submitted: VecDeque<(Io, u64)>,
    completed: VecDeque<Completion>,
}

/// The client, which holds the image as `drystone serve` does.
pub(super) struct Holder {
    core: ClientCore,
    link: Rc<RefCell<Link>>,
    handle: Option<ImageHandle>,
    is_opening: bool,
}

impl Holder {
    pub(super) fn new(core: ClientCore, link: Rc<RefCell<Link>>) -> Self {
        Self { core, link, handle: None, is_opening: false }
    }

    fn submit(&mut self, env: &mut dyn Env, handle: ImageHandle, io: Io, tag: u64) {
        let op = match io {
            Io::Read { address, len } => IoBuf::heap(len).map(|buf| Op::Read { offset: address, buf }),
            Io::Write { address, bytes } => {
                IoBuf::from_vec(bytes).map(|buf| Op::Write { offset: address, buf })
            }
            Io::Discard { address, len } => Ok(Op::Discard { offset: address, len }),
        };

        let is_accepted = op.is_ok_and(|op| self.core.submit(env, handle, op, tag).is_ok());
        assert!(is_accepted, "the client has not taken an operation of the store");
    }
}

fn completion_of(done: IoDone) -> Completion {
    let result = match done.result {
        Ok(()) => Ok(done.buf.map_or_else(Vec::new, |buf| buf.as_slice().to_vec())),
        Err(IoError::NoSpace) => Err(Fault::NoSpace),
        Err(IoError::FENCED) => Err(Fault::Lost),
        Err(_) => Err(Fault::Failed),
    };
    Completion { tag: done.user, result }
}

impl Service for Holder {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        if !matches!(event, Event::Timer { token: WORK }) {
            return self.core.event(env, event);
        }

        env.set_timer(env.now().plus_ms(POLL_MS), WORK);
        if self.handle.is_none() && !self.is_opening {
            self.core.open(env, STORE, OpenMode::Exclusive);
            self.is_opening = true;
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        let shared = self.link.clone();
        let link = &mut *shared.borrow_mut();
        while let Some(done) = self.core.poll_admin() {
            if let AdminDone::Opened { result, .. } = done {
                self.handle = result.ok();
                self.is_opening = false;
            }
        }

        if let Some(handle) = self.handle {
            link.hold = self.core.is_holder(handle).then(|| self.core.hold_of(handle));
            while let Some((io, tag)) = link.submitted.pop_front() {
                self.submit(env, handle, io, tag);
            }
        }
        self.core.flush(env);
        link.completed.extend(std::iter::from_fn(|| self.core.poll()).map(completion_of));
    }
}

/// The image as a leader's device. It waits by running the world, which it has on loan.
#[derive(Clone, Default)]
pub(super) struct LinkDevice {
    pub(super) link: Rc<RefCell<Link>>,
    pub(super) world: Rc<RefCell<Option<World>>>,
}

impl Device for LinkDevice {
    fn submit(&mut self, io: Io, tag: u64) {
        self.link.borrow_mut().submitted.push_back((io, tag));
    }

    fn completed(&mut self, wait: bool) -> Option<Completion> {
        if wait {
            let mut loan = self.world.borrow_mut();
            let world = loan.as_mut()?;
            let deadline = world.cluster.universe.now + HANG_NS;
            while self.link.borrow().completed.is_empty() && world.cluster.universe.now < deadline {
                world.run_to(world.cluster.universe.now + POLL_MS * MS).ok()?;
            }
        }
        self.link.borrow_mut().completed.pop_front()
    }
}
