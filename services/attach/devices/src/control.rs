//! The I/O threads as a disk's *control thread* sees them. That thread does all that may block, such as talking to QEMU or to the
//! kernel's driver, and has the disk's I/O thread carry out short calls. It has no connection to the cluster, and sees no request.

use crate::device::{Device, Port};
use crate::io_thread::{Command, Commands, IoLoop, Scope};
use crate::workers::Workers;
use attach_nbd::Attach;
use attach_nbd::routes::{Route, Routes};
use client::{
    AdminDone, AdminError, ClientCore, FencingToken, ImageHandle, ImageInfo, OpenMode, UserHistory,
};
use reactor::Service;
use reactor::backend::{CoreError, ForeignCore};
use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;
use thiserror::Error;
use wire::control::{MetaReply, MetaRequest};
use wire::{BLOCK_BYTES, Layer};

/// How often a control thread looks at what it waits for.
const LOOK: Duration = Duration::from_millis(20);
/// How often it does so for what needs a cluster that may not answer: five seconds.
const LOOKS_MAX: u32 = 250;

/// Why an I/O thread has not done what it was asked for.
#[derive(Debug, Error)]
pub enum CallError {
    /// The thread has ended.
    #[error("its I/O thread has ended")]
    ThreadEnded,
    /// The caller was told to stop.
    #[error("the service is stopping")]
    Stopping,
    /// The cluster refuses, or does not answer.
    #[error("{0}")]
    Cluster(#[from] AdminError),
}

/// Waits for a condition, but not for a cluster that does not answer. Returns whether it holds.
pub(crate) fn wait_briefly(mut holds: impl FnMut() -> Result<bool, CallError>) -> Result<bool, CallError> {
    for _ in 0..LOOKS_MAX {
        if holds()? {
            return Ok(true);
        }
        std::thread::park_timeout(LOOK);
    }
    Ok(false)
}

/// Whether the user of an image shares its hold with the service's NBD clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HoldSharing {
    /// They are its rivals, as those of another host are.
    Private,
    /// They may use the image beside it.
    Shared,
}

/// The I/O threads of a process for one cluster. It is cheap to clone.
#[derive(Clone)]
pub struct IoThreads {
    routes: Routes,
    workers: Workers,
    senders: Arc<[Sender<Command>]>,
    registers_memory: bool,
}

impl IoThreads {
    /// Places for this many threads, and what each passes to `join`. `registers_memory` has the memory of virtual machines
    /// registered for RDMA, which pins all of it.
    pub fn new(count: usize, registers_memory: bool) -> (Self, Vec<Commands>) {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..count).map(|_| channel()).unzip();
        let threads = Self {
            routes: Routes::new(count),
            workers: Workers::new(count),
            senders: senders.into(),
            registers_memory,
        };
        (threads, receivers.into_iter().map(Commands).collect())
    }

    /// Makes the calling thread the one at this place.
    pub fn join<S: Service + AsMut<Attach>>(
        &self,
        place: usize,
        commands: Commands,
        mut core: ForeignCore<S>,
    ) -> Result<IoLoop<S>, CoreError> {
        let mut channels = self.workers.channels(core.poster(), place);
        if self.registers_memory {
            // Only this thread's RDMA device knows the memory. A worker would copy.
            channels.limit_foreign_jobs(BLOCK_BYTES);
        }

        let attach = core.service_mut().as_mut();
        attach.set_routes(self.routes.clone(), place);
        attach.client().set_channels(Box::new(channels));
        IoLoop::new(core, commands)
    }

    /// Has a thread's loop turn.
    pub fn wake(&self, place: usize) {
        self.workers.wake(place);
    }

    /// The thread that a name is routed to, which stays the same while the result is kept.
    pub(crate) fn thread_of(&self, name: &str) -> IoThread {
        IoThread { all: self.clone(), route: self.routes.find(name) }
    }

    /// Opens an image for one user, on the thread that its name is routed to. Ends early when `stop` is set.
    pub fn open(
        &self,
        name: &str,
        mode: OpenMode,
        history: UserHistory,
        sharing: HoldSharing,
        stop: &AtomicBool,
    ) -> Result<OpenImage, CallError> {
        let thread = self.thread_of(name);
        let (sender, opened) = channel();

        let name = name.to_owned();
        thread.clone().post(move |scope| {
            let ticket = match sharing {
                HoldSharing::Private => scope.client.reopen_private(scope.env, &name, mode, history),
                HoldSharing::Shared => scope.client.reopen(scope.env, &name, mode, history),
            };
            let on_result = move |client: &ClientCore, done| {
                if let AdminDone::Opened { result, .. } = done {
                    // An image for which nobody waits any more is dropped, and so closed.
                    let _ = sender.send(result.and_then(|handle| OpenImage::new(thread, client, handle)));
                }
            };
            scope.asked.insert(ticket, Box::new(on_result));
        });

        while !stop.load(Ordering::Relaxed) {
            match opened.recv_timeout(LOOK) {
                Ok(result) => return Ok(result?),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(CallError::ThreadEnded),
            }
        }
        Err(CallError::Stopping)
    }
}

/// One of them.
#[derive(Clone)]
pub(crate) struct IoThread {
    all: IoThreads,
    route: Route,
}

impl IoThread {
    pub fn registers_memory(&self) -> bool {
        self.all.registers_memory
    }

    /// A thread that has ended drops the command, and with it the sender of any result.
    pub fn send(&self, command: Command) {
        let place = self.route.thread();
        if self.all.senders.get(place).is_some_and(|sender| sender.send(command).is_ok()) {
            self.all.wake(place);
        }
    }

    fn post(&self, call: impl FnOnce(Scope<'_>) + Send + 'static) {
        self.send(Command::Call(Box::new(call)));
    }

    fn call<R: Send + 'static>(
        &self,
        call: impl FnOnce(Scope<'_>) -> R + Send + 'static,
    ) -> Result<R, CallError> {
        let (sender, result) = channel();
        self.post(move |scope| drop(sender.send(call(scope))));
        result.recv().map_err(|_| CallError::ThreadEnded)
    }

    /// Makes a device on this thread, for an image that is open there, or as yet without one.
    pub fn install<D: Device, E: From<CallError> + Send + 'static>(
        &self,
        image: Option<ImageHandle>,
        make: impl FnOnce(&mut Port<'_>) -> Result<D, E> + Send + 'static,
    ) -> Result<Installed<D>, E> {
        let place = self.call(move |Scope { client, env, table, .. }| {
            let mut seat = table.free_seat(image);
            let place = seat.place;
            let device = make(&mut Port { client, env, seat: &mut seat })?;
            table.insert(seat, Box::new(device));
            Ok::<usize, E>(place)
        })??;
        Ok(Installed { thread: self.clone(), place, stays_installed: false, kind: PhantomData })
    }
}

/// An image that is open on an I/O thread. Dropping it closes the image.
pub struct OpenImage {
    /// The image as it was opened.
    pub info: ImageInfo,
    /// Which snapshot of it is open, if any.
    pub snapshot: Option<Layer>,
    /// What its user needs to open it again.
    pub token: Option<FencingToken>,
    pub(crate) thread: IoThread,
    pub(crate) handle: ImageHandle,
    stays_held: bool,
}

impl OpenImage {
    fn new(thread: IoThread, client: &ClientCore, handle: ImageHandle) -> Result<Self, AdminError> {
        Ok(Self {
            info: client.info(handle).ok_or(AdminError::NotFound)?,
            snapshot: client.snapshot_of(handle),
            token: client.fencing_token(handle),
            thread,
            handle,
            stays_held: false,
        })
    }

    /// Asks the metadata store.
    pub fn meta(&self, request: MetaRequest) -> Result<MetaReply, CallError> {
        let (sender, reply) = channel();
        self.thread.post(move |scope| {
            let ticket = scope.client.meta(scope.env, request);
            let on_result = move |_: &ClientCore, done| {
                if let AdminDone::Meta { result, .. } = done {
                    let _ = sender.send(result);
                }
            };
            scope.asked.insert(ticket, Box::new(on_result));
        });
        Ok(reply.recv().map_err(|_| CallError::ThreadEnded)??)
    }

    /// Has all further requests fail, and those that wait. The image is given back after the last one that a node has.
    pub fn close(&self) {
        let handle = self.handle;
        self.thread.post(move |scope| {
            scope.client.abandon(scope.env, handle);
            scope.client.close(scope.env, handle);
        });
    }

    /// See [`ClientCore::is_holder`].
    pub fn is_held(&self) -> bool {
        let handle = self.handle;
        self.thread.call(move |scope| scope.client.is_holder(handle)).unwrap_or(false)
    }

    /// See [`ClientCore::expect_reopening`].
    pub fn expect_reopening(&self) {
        let handle = self.handle;
        self.thread.post(move |scope| scope.client.expect_reopening(handle));
    }

    /// See [`ClientCore::is_restricted`].
    pub fn has_restricted_key(&self) -> bool {
        self.thread.call(|scope| scope.client.is_restricted()).unwrap_or(false)
    }

    /// See [`ClientCore::spare_admission`].
    pub fn spare_admission(&self) {
        let handle = self.handle;
        self.thread.post(move |scope| scope.client.spare_admission(handle));
    }

    /// Closes the image, and waits briefly until others can use it. False while operations are still in flight.
    pub fn give_back(&self) -> Result<bool, CallError> {
        self.close();

        let handle = self.handle;
        if !wait_briefly(|| self.thread.call(move |scope| scope.client.is_closed(handle)))? {
            return Ok(false);
        }
        wait_briefly(|| self.thread.call(|scope| !scope.client.gives_back()))?;
        Ok(true)
    }

    /// Leaves the image held until its thread ends, as its user waits for the next service of this host.
    pub fn leave_held(mut self) {
        self.stays_held = true;
    }

    /// Makes a device for the image, on its I/O thread.
    pub(crate) fn install<D: Device, E: From<CallError> + Send + 'static>(
        &self,
        make: impl FnOnce(&mut Port<'_>) -> Result<D, E> + Send + 'static,
    ) -> Result<Installed<D>, E> {
        self.thread.install(Some(self.handle), make)
    }
}

impl Drop for OpenImage {
    fn drop(&mut self) {
        if !self.stays_held {
            self.close();
        }
    }
}

/// A device on an I/O thread. Dropping it ends the device, which then answers nothing more.
pub(crate) struct Installed<D> {
    thread: IoThread,
    place: usize,
    stays_installed: bool,
    kind: PhantomData<fn(D)>,
}

impl<D: Device> Installed<D> {
    /// Leaves the device on its thread until that ends.
    pub fn leave_installed(mut self) {
        self.stays_installed = true;
    }

    /// Calls the device between two of its turns.
    pub fn call<R: Send + 'static>(
        &self,
        call: impl FnOnce(&mut D, &mut Port<'_>) -> R + Send + 'static,
    ) -> Result<R, CallError> {
        let place = self.place;
        let result = self.thread.call(move |Scope { client, env, table, .. }| {
            let (device, seat) = table.wake(place)?;
            let device: &mut dyn Any = device;
            Some(call(device.downcast_mut()?, &mut Port { client, env, seat }))
        });
        result?.ok_or(CallError::ThreadEnded)
    }

    /// Whether the client has none of its operations.
    pub fn is_idle(&self) -> Result<bool, CallError> {
        self.call(|_, port| port.seat.in_flight == 0)
    }
}

impl<D> Drop for Installed<D> {
    fn drop(&mut self) {
        if self.stays_installed {
            return;
        }

        let place = self.place;
        // A thread that has ended has no devices.
        let _ = self.thread.call(move |scope| scope.table.remove(place));
    }
}
