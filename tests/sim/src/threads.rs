//! Clients that offload to workers, as a busy disk of `drystone attach` does. Each thread is a core of the client's machine.

use client::ClientCore;
use client::offload::{Channels, Job, Message, Outcome, OwnerId};
use reactor::{Env, Event, IoBuf, Service};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ptr::NonNull;
use std::rc::Rc;
use wire::CoreId;

/// Workers of a client.
pub(crate) const WORKERS: u16 = 2;
/// The core of the workload. The workers follow it.
pub(crate) const OWNER: CoreId = CoreId(0);

#[derive(Default)]
struct Queue {
    messages: VecDeque<Message>,
    needs_wake: bool,
}

/// The queues of one process, as one of its threads sees them.
#[derive(Clone)]
pub(crate) struct Queues {
    of_cores: Rc<RefCell<[Queue; WORKERS as usize + 1]>>,
    core: CoreId,
    /// Jobs that workers have carried out, in all processes.
    done: Rc<Cell<u64>>,
}

impl Queues {
    /// The owner's.
    pub(crate) fn new(done: Rc<Cell<u64>>) -> Self {
        Self { of_cores: Rc::default(), core: OWNER, done }
    }

    /// A service whose client has these channels, as a thread.
    pub(crate) fn thread(self, service: Box<dyn Service>) -> Box<dyn Service> {
        Box::new(Thread { service, queues: self })
    }

    /// A worker's thread.
    pub(crate) fn worker(&self, core: CoreId, mut client: ClientCore) -> Box<dyn Service> {
        let queues = Self { core, ..self.clone() };
        client.enable_fair_sharing();
        client.set_channels(Box::new(queues.clone()));
        queues.thread(Box::new(client))
    }

    fn push(&self, core: usize, message: Message) {
        let queue = &mut self.of_cores.borrow_mut()[core];
        queue.messages.push_back(message);
        queue.needs_wake = true;
    }
}

impl Channels for Queues {
    fn workers(&self) -> usize {
        if self.core == OWNER { WORKERS.into() } else { 0 }
    }

    /// Workloads are shallow. With this they cross the threshold all the time, so that an object moves among all threads.
    fn depth_per_worker(&self) -> usize {
        1
    }

    fn send_job(&mut self, worker: usize, job: Job, buf: &IoBuf) -> bool {
        let Some(start) = NonNull::new(buf.as_ptr()) else { return false };
        // SAFETY: the owner keeps the memory until it has the outcome. If it is killed, so are its workers and what their connections
        // expect, and the network has copied what they have sent.
        let buf = unsafe { IoBuf::foreign(start, buf.len()) };
        self.push(worker + 1, Message::Job(OwnerId(0), job, buf));
        true
    }

    fn send_outcome(&mut self, _: OwnerId, outcome: Outcome) {
        self.done.set(self.done.get() + u64::from(outcome.is_done()));
        self.push(OWNER.0.into(), Message::Outcome(outcome));
    }

    /// `Thread` does that, as it takes the environment.
    fn notify(&mut self) {}

    fn receive(&mut self) -> Option<Message> {
        self.of_cores.borrow_mut()[usize::from(self.core.0)].messages.pop_front()
    }
}

struct Thread {
    service: Box<dyn Service>,
    queues: Queues,
}

impl Service for Thread {
    fn start(&mut self, env: &mut dyn Env) {
        self.service.start(env);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        self.service.event(env, event);
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.service.flush(env);
        for (core, queue) in (0..).zip(self.queues.of_cores.borrow_mut().iter_mut()) {
            if std::mem::take(&mut queue.needs_wake) {
                // A full ring wakes it, too.
                let _ = env.post(CoreId(core), Box::new(()));
            }
        }
    }
}
