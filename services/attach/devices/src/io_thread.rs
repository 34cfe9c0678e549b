//! The loop of an *I/O thread*: one client and its connections, for the NBD service and all devices there.

use crate::memory::Mapping;
use crate::table::Table;
use attach_nbd::Attach;
use client::{AdminDone, AdminTicket, ClientCore};
use reactor::backend::{CoreError, ForeignCore};
use reactor::{Env, Mono, Service};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

/// Between two rounds of the devices' housekeeping, in milliseconds.
const TICK_MS: u64 = 100;

type OnResult = Box<dyn FnOnce(&ClientCore, AdminDone)>;

/// What a call from another thread can use.
pub(crate) struct Scope<'a> {
    pub client: &'a mut ClientCore,
    pub env: &'a mut dyn Env,
    pub table: &'a mut Table,
    /// What is done with the results of openings and metadata requests.
    pub asked: &'a mut BTreeMap<AdminTicket, OnResult>,
}

/// What a control thread asks for. It waits for the result, or ends, so few are ever queued.
pub(crate) enum Command {
    Call(Box<dyn FnOnce(Scope<'_>) + Send>),
    /// Registers a part of a mapping for RDMA.
    Register(Arc<Mapping>, Range<usize>, Sender<io::Result<()>>),
    /// Takes back the part that begins at this offset, and then drops the sender.
    Unregister(Arc<Mapping>, usize, Sender<()>),
}

/// Where an I/O thread gets its commands.
pub struct Commands(pub(crate) Receiver<Command>);

/// An I/O thread's loop around a service.
pub struct IoLoop<S: Service> {
    /// First: it uses the memory of the devices, and what is registered, until it is dropped.
    pub core: ForeignCore<S>,
    table: Table,
    /// One entry for each part.
    registered: Vec<Arc<Mapping>>,
    asked: BTreeMap<AdminTicket, OnResult>,
    commands: Commands,
    next_tick: Mono,
    /// There may be work that will wake nobody.
    must_turn: bool,
}

impl<S: Service + AsMut<Attach>> IoLoop<S> {
    pub(crate) fn new(core: ForeignCore<S>, commands: Commands) -> Result<Self, CoreError> {
        Ok(Self {
            core,
            table: Table::new().map_err(CoreError::Waker)?,
            registered: Vec::new(),
            asked: BTreeMap::new(),
            commands,
            next_tick: Mono(0),
            must_turn: true,
        })
    }

    /// Does what there is to do, after waiting for it for at most `limit`.
    pub fn turn(&mut self, limit: Duration) -> Result<(), CoreError> {
        let wait = if std::mem::take(&mut self.must_turn) { Duration::ZERO } else { limit };
        if self.table.is_empty() {
            self.core.poll(Some(wait))?;
        } else {
            self.core.poll_beside(wait.min(Duration::from_millis(TICK_MS)), &mut self.table)?;
            self.serve_devices();
        }

        if let Ok(command) = self.commands.0.try_recv() {
            self.obey(command);
            self.must_turn = true;
        }
        if !self.asked.is_empty() {
            self.deliver_results();
        }
        Ok(())
    }

    fn serve_devices(&mut self) {
        self.core.with(|service, env| {
            let attach = service.as_mut();
            while let Some(done) = attach.next_device_io() {
                self.table.complete(done);
            }

            if env.now() < self.next_tick {
                self.table.turn(attach.client(), env);
            } else {
                self.next_tick = env.now().plus_ms(TICK_MS);
                self.table.tick(attach, env);
            }
            attach.client().notify_threads();

            // An operation can fail while it is submitted.
            if attach.client().has_done() {
                attach.flush(env);
                self.must_turn = true;
            }
        });
    }

    fn deliver_results(&mut self) {
        let attach = self.core.service_mut().as_mut();
        while let Some(done) = attach.next_device_admin() {
            if let AdminDone::Opened { ticket, .. } | AdminDone::Meta { ticket, .. } = &done
                && let Some(on_result) = self.asked.remove(ticket)
            {
                on_result(attach.client(), done);
            }
        }
    }

    fn obey(&mut self, command: Command) {
        match command {
            Command::Call(call) => self.core.with(|service, env| {
                let attach = service.as_mut();
                call(Scope { client: attach.client(), env, table: &mut self.table, asked: &mut self.asked });
                attach.flush(env);
            }),
            Command::Register(mapping, part, result) => {
                let _ = result.send(self.register(mapping, part));
            }
            Command::Unregister(mapping, offset, done) => {
                self.unregister(mapping, offset);
                drop(done);
            }
        }
    }

    fn register(&mut self, mapping: Arc<Mapping>, part: Range<usize>) -> io::Result<()> {
        let start = mapping.at(part.start, part.len()).ok_or(io::ErrorKind::InvalidInput)?;
        // SAFETY: the mapping is kept until the part is unregistered, or the core has been dropped.
        unsafe { self.core.register(start, part.len()) }?;
        self.registered.push(mapping);
        Ok(())
    }

    fn unregister(&mut self, mapping: Arc<Mapping>, offset: usize) {
        if let Some(start) = mapping.at(offset, 0)
            && let Some(place) = self.registered.iter().position(|other| Arc::ptr_eq(other, &mapping))
        {
            self.core.unregister(start);
            self.registered.swap_remove(place);
        }
    }
}
