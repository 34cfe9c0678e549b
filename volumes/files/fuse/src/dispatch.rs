//! The loop of the gateway's thread, which runs each of the kernel's requests as a task.

use crate::env::{MountClient, RequestContext};
use crate::error::Error;
use crate::kernel::{Job, Message};
use files_gateway::TaskId;
use files_gateway::mount::Interrupt;
use fuser::RequestId;
use reactor::Event;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// How often an idle loop checks whether it is to stop.
const STOP_POLL: Duration = Duration::from_millis(100);

struct InFlight {
    task: TaskId,
    interrupt: Rc<Interrupt>,
}

pub struct Dispatcher {
    client: Rc<MountClient>,
    /// There is one request for each thread that waits, besides those that the kernel makes in the background.
    in_flight: Rc<RefCell<BTreeMap<RequestId, InFlight>>>,
    is_unmounted: bool,
}

impl Dispatcher {
    pub fn new(client: Rc<MountClient>) -> Self {
        Self { client, in_flight: Rc::default(), is_unmounted: false }
    }

    pub fn is_unmounted(&self) -> bool {
        self.is_unmounted
    }

    /// Serves requests until `should_stop` says so, or the file system is unmounted.
    pub fn run_until(&mut self, should_stop: impl Fn() -> bool) -> Result<(), Error> {
        while !self.is_unmounted && !should_stop() {
            self.client.env.gateway.turn(STOP_POLL).map_err(Error::EventLoop)?;

            while let Some(event) = self.client.env.gateway.next_event() {
                // Messages of other types only wake the loop.
                if let Event::Mesh { msg, .. } = event
                    && let Ok(message) = msg.downcast::<Message>()
                {
                    self.handle(*message);
                }
            }
        }
        Ok(())
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Job(job) => self.start(job),
            Message::Interrupt(id) => {
                if let Some(request) = self.in_flight.borrow().get(&id) {
                    request.interrupt.raise();
                }
            }
            Message::Forget { node, lookups } => {
                self.client.forget(self.client.env.nodes.handle(node), lookups);
            }
            Message::Unmounted => self.is_unmounted = true,
        }
    }

    fn start(&self, job: Job) {
        let Job { id, credentials, thread, target, handler } = job;
        let interrupt = Rc::<Interrupt>::default();
        let cx = RequestContext {
            client: self.client.clone(),
            interrupt: interrupt.clone(),
            credentials,
            thread,
            handle: self.client.env.nodes.handle(target.node),
            fh: target.fh,
        };

        let in_flight = self.in_flight.clone();
        let task = self.client.env.gateway.spawn(async move {
            handler(cx).await;
            in_flight.borrow_mut().remove(&id);
        });
        self.in_flight.borrow_mut().insert(id, InFlight { task, interrupt });
    }
}

impl Drop for Dispatcher {
    /// The process cannot exit while a notification waits for a page. So requests fail until none does.
    fn drop(&mut self) {
        let gateway = &self.client.env.gateway;
        let notifications = self.client.env.notifications.stop();

        while notifications.strong_count() > 0 && gateway.turn(STOP_POLL).is_ok() {
            // A reply that is dropped is sent as `EIO`.
            for request in self.in_flight.take().into_values() {
                gateway.cancel(request.task);
            }
            while gateway.next_event().is_some() {}
        }
    }
}
