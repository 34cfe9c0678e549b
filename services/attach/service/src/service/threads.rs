//! The service's threads. Each has a loop, a client, NBD connections and vhost-user disks of its own, and is a worker for the busy
//! disks of others. The first one is the caller's, and has the listeners.

use super::pages::Front;
use super::{TURN, failed};
use crate::Error;
use crate::rejections::Rejections;
use attach_devices::{Commands, IoLoop, IoThreads, Meter};
use attach_nbd::Handover;
use reactor::Service;
use reactor::backend::ForeignCore;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use support_os::process::spawn_thread;

/// Makes a thread's loop, on that thread.
pub type MakeCore = dyn Fn() -> Result<ForeignCore<Front>, Error> + Send + Sync;

/// What a thread is told.
pub enum Command {
    /// Continue with this connection.
    TakeOver(OwnedFd, Box<Handover>),
    /// The keys for TLS have changed.
    CloseRevoked,
    /// Take no more requests.
    Stop,
}

struct Shared {
    threads: IoThreads,
    senders: Vec<Sender<Command>>,
    /// Threads that have been stopped and have no connections left. They stay as workers until `exit`.
    drained: AtomicUsize,
    rejections: Rejections,
    exit: AtomicBool,
}

impl Shared {
    fn send(&self, to: usize, command: Command) {
        // A thread that has ended ends the service.
        if self.senders.get(to).is_some_and(|sender| sender.send(command).is_ok()) {
            self.threads.wake(to);
        }
    }
}

struct Loop {
    io: IoLoop<Front>,
    commands: Receiver<Command>,
    shared: Arc<Shared>,
    place: usize,
    is_drained: bool,
}

impl Loop {
    fn new(
        make: &MakeCore,
        shared: Arc<Shared>,
        place: usize,
        commands: Receiver<Command>,
        for_devices: Commands,
    ) -> Result<Self, Error> {
        let io = shared.threads.join(place, for_devices, make()?).map_err(|error| failed(&error))?;
        Ok(Self { io, commands, shared, place, is_drained: false })
    }

    fn turn(&mut self) -> Result<(), Error> {
        self.io.turn(TURN).map_err(|error| failed(&error))?;

        // The service ends, and leaves its requests unanswered: its clients send them to the next one.
        if let Err(source) =
            self.shared.rejections.update(self.place, self.io.core.service_mut().attach.client())
        {
            return Err(admin_cluster::Error::Admin { what: "stay in the cluster".to_owned(), source }.into());
        }

        while let Ok(command) = self.commands.try_recv() {
            self.obey(command);
        }

        while let Some((conn, handover)) = self.io.core.service_mut().attach.next_handover() {
            match self.io.core.detach(conn) {
                Some(socket) => {
                    self.shared.send(handover.thread(), Command::TakeOver(socket, Box::new(handover)))
                }
                None => self.io.core.with(|_, env| env.close(conn, false)),
            }
        }

        if !self.is_drained && self.io.core.service().finished() {
            self.is_drained = true;
            self.shared.drained.fetch_add(1, Ordering::Release);
            self.shared.threads.wake(0);
        }
        Ok(())
    }

    fn obey(&mut self, command: Command) {
        match command {
            Command::TakeOver(socket, handover) => match self.io.core.adopt(socket) {
                Some(conn) => self.io.core.with(|front, env| front.attach.take_over(env, conn, *handover)),
                None => tracing::warn!("a client is not taken: its thread has too many connections"),
            },
            Command::CloseRevoked => self.io.core.with(|front, env| front.attach.close_revoked(env)),
            Command::Stop => self.io.core.with(|front, env| front.attach.stop(env)),
        }
    }

    fn run(&mut self) -> Result<(), Error> {
        let mut meter = Meter::register();
        while !self.shared.exit.load(Ordering::Acquire) {
            self.turn()?;
            meter.publish_with(self.io.core.now().0, || self.io.core.service().attach.usages());
        }
        Ok(())
    }
}

/// All threads. Dropping it tells the others to end.
pub struct Threads {
    first: Loop,
    others: Vec<JoinHandle<Result<(), Error>>>,
}

impl Threads {
    /// Returns when all of them run.
    pub fn start(count: usize, register_memory: bool, make: Arc<MakeCore>) -> Result<Self, Error> {
        let (senders, mut receivers): (Vec<_>, Vec<_>) = (0..count.max(1)).map(|_| channel()).unzip();
        let (io_threads, mut for_devices) = IoThreads::new(senders.len(), register_memory);
        let shared = Arc::new(Shared {
            threads: io_threads,
            rejections: Rejections::new(senders.len()),
            senders,
            drained: AtomicUsize::new(0),
            exit: AtomicBool::new(false),
        });
        let first = Loop::new(&*make, shared.clone(), 0, receivers.remove(0), for_devices.remove(0))?;
        let mut threads = Self { first, others: Vec::new() };

        for ((place, commands), for_devices) in (1..).zip(receivers).zip(for_devices) {
            let make = make.clone();
            let shared = shared.clone();
            let (started, has_started) = channel();
            let other = spawn_thread(&format!("attach-{place}"), move || {
                let mut own = Loop::new(&*make, shared, place, commands, for_devices)?;
                let _ = started.send(());
                own.run()
            })?;
            if has_started.recv().is_err() {
                return Err(why_ended(other));
            }
            threads.others.push(other);
        }
        Ok(threads)
    }

    /// The loop of the caller's thread.
    pub fn first(&mut self) -> &mut ForeignCore<Front> {
        &mut self.first.io.core
    }

    /// The threads, as the control threads of disks reach them.
    pub fn for_devices(&self) -> IoThreads {
        self.first.shared.threads.clone()
    }

    /// Turns the caller's loop. Fails when any thread has, as its clients would hang.
    pub fn turn(&mut self) -> Result<(), Error> {
        match self.others.iter().position(JoinHandle::is_finished) {
            Some(place) => Err(why_ended(self.others.remove(place))),
            None => self.first.turn(),
        }
    }

    /// Tells all of them.
    pub fn tell(&self, command: impl Fn() -> Command) {
        for to in 0..self.first.shared.senders.len() {
            self.first.shared.send(to, command());
        }
    }

    /// Whether all have been stopped, and have given their images back.
    pub fn are_drained(&self) -> bool {
        self.first.shared.drained.load(Ordering::Acquire) == self.first.shared.senders.len()
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.first.shared.exit.store(true, Ordering::Release);
    }
}

fn why_ended(thread: JoinHandle<Result<(), Error>>) -> Error {
    match thread.join() {
        Ok(Err(error)) => error,
        _ => Error::refused("serve images", "one of the service's threads has failed"),
    }
}
