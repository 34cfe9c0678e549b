//! A store's image, which a thread opens on first use and again after it has been fenced.

use crate::Store;
use crate::store::{join, with_timeout};
use client::{AdminDone, AdminError, ImageHandle, IoError, OpenMode};
use placement::files::Kind;
use reactor::IoBuf;
use s3_protocol::{BeginReply, BeginRequest, Error, Op};
use std::cell::Cell;
use std::ptr::NonNull;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::sleep;
use volume_client::verify_zeroes;

const RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoDirection {
    Read,
    Write,
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum IoOutcome {
    Done,
    /// The image has been fenced, and is closed now. The caller opens it and tries again.
    Fenced,
}

#[derive(Clone, Copy)]
struct OpenImage {
    handle: ImageHandle,
    generation: u64,
    /// The handle has borrowed the leader's hold number.
    is_writable: bool,
}

impl OpenImage {
    fn allows(&self, generation: u64, direction: IoDirection) -> bool {
        self.generation == generation && (self.is_writable || direction == IoDirection::Read)
    }
}

#[derive(Default)]
pub(crate) struct ImageState {
    open: Cell<Option<OpenImage>>,
    /// Held by the task that opens the image or borrows the hold.
    open_lock: Mutex<()>,
}

impl ImageState {
    pub(crate) fn handle(&self) -> Option<ImageHandle> {
        self.open.get().map(|open| open.handle)
    }
}

impl Store {
    /// Returns the image in this generation, and for writes under the leader's hold number. Returns `None` if the store has been
    /// rolled back since, so that the caller's addresses mean something else.
    pub(crate) async fn ensure_open(
        &self,
        generation: u64,
        direction: IoDirection,
    ) -> Result<Option<ImageHandle>, Error> {
        self.mark_used();
        if let Some(open) = self.state.image.open.get()
            && open.allows(generation, direction)
        {
            return Ok(Some(open.handle));
        }

        // A task of its own finishes the work even if the caller is dropped.
        let mut task = spawn_local(with_timeout(self.clone().ensure_open_slow(generation, direction)));
        join(&mut task).await
    }

    async fn ensure_open_slow(
        self,
        generation: u64,
        direction: IoDirection,
    ) -> Result<Option<ImageHandle>, Error> {
        let image = &self.state.image;
        let _guard = image.open_lock.lock().await;

        loop {
            let open = match image.open.get() {
                Some(open) => open,
                None => self.open_image().await?,
            };
            if open.allows(generation, direction) {
                return Ok(Some(open.handle));
            }

            // Only the leader says which generation counts: a restore of the metadata can bring back an earlier one.
            let mark = match direction {
                IoDirection::Write => self.renew_reservations().await?,
                IoDirection::Read => self.call::<BeginReply>(Op::Begin(BeginRequest::default())).await?.mark,
            };
            if mark.generation != generation {
                return Ok(None);
            }

            if open.generation != generation {
                self.close_image(open.handle);
                sleep(RETRY_DELAY).await;
                continue;
            }

            // Another task may have closed the image during the call.
            if image.open.get().is_some() {
                self.thread().with_hub(|hub| {
                    hub.event_loop.with(|client, _| client.borrow_hold(open.handle, mark.hold))
                });
                image.open.set(Some(OpenImage { is_writable: true, ..open }));
            }
        }
    }

    /// Waits for as long as the store is stopped or the cluster is unreachable.
    async fn open_image(&self) -> Result<OpenImage, Error> {
        let _opening = self.thread().with_hub(|hub| hub.begin_opening(self.state.image_id));
        loop {
            if let Some(open) = self.try_open_image().await? {
                return Ok(open);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_open_image(&self) -> Result<Option<OpenImage>, Error> {
        if self.is_closed() {
            return Err(Error::Denied);
        }

        let thread = self.thread();
        let Some(name) = thread.name_if_running(self.state.image_id) else { return Ok(None) };
        let name = Kind::Store.image_name(&name);

        let done = thread
            .with_hub(|hub| hub.submit_admin(move |client, env| client.open(env, &name, OpenMode::ReadOnly)));
        let AdminDone::Opened { result, .. } = done.await else { return Err(Error::Unavailable) };
        let handle = match result {
            Ok(handle) => handle,
            Err(error) if error.denial().is_some() => return Err(Error::Denied),
            Err(AdminError::Unreachable { .. } | AdminError::NoAnswer { .. }) => return Ok(None),
            Err(_) => return Err(Error::Unavailable),
        };

        let generation = thread.with_hub(|hub| hub.event_loop.client().generation_of(handle)).unwrap_or(0);
        let open = OpenImage { handle, generation, is_writable: false };
        self.state.image.open.set(Some(open));

        let info = thread.with_hub(|hub| hub.event_loop.client().info(handle));
        if info.is_none_or(|info| info.id != self.state.image_id) {
            // Another store has taken the name.
            self.close_image(handle);
            return Ok(None);
        }
        Ok(Some(open))
    }

    /// Closes a handle, unless another task has closed it already.
    pub(crate) fn close_image(&self, handle: ImageHandle) {
        if self.state.image.handle() == Some(handle) {
            self.state.image.open.set(None);
            self.thread().with_hub(|hub| hub.event_loop.with(|client, env| client.close(env, handle)));
        }
    }

    /// Fills a buffer. Fails with `Freed` if the store has been rolled back since this generation.
    pub(crate) async fn read_addresses(
        &self,
        generation: u64,
        address: u64,
        buf: &IoBuf,
    ) -> Result<(), Error> {
        loop {
            let image = self.ensure_open(generation, IoDirection::Read).await?.ok_or(Error::Freed)?;
            if self.transfer(IoDirection::Read, image, address, buf).await? == IoOutcome::Done {
                return Ok(());
            }
        }
    }

    /// Reads into a buffer, or writes it.
    pub(crate) async fn transfer(
        &self,
        direction: IoDirection,
        image: ImageHandle,
        offset: u64,
        memory: &IoBuf,
    ) -> Result<IoOutcome, Error> {
        // Transports know only their own arena, so the gateway's is passed as a user's memory.
        let pointer = NonNull::new(memory.as_ptr()).ok_or(Error::Io)?;
        // SAFETY: the hub keeps `memory` until the operation has ended, and nobody else touches it before.
        let buf = unsafe { IoBuf::foreign(pointer, memory.len()) };
        let op = match direction {
            IoDirection::Read => client::Op::Read { offset, buf },
            IoDirection::Write => client::Op::Write { offset, buf },
        };

        let mut result = self.thread().with_hub(|hub| hub.submit_io(image, op, memory)).await;
        if result.is_ok() && direction == IoDirection::Read {
            result = verify_zeroes(|| self.thread().borrow_hub(), image, offset, memory.as_slice()).await;
        }

        match result {
            Ok(()) => Ok(IoOutcome::Done),
            Err(IoError::FENCED) => {
                self.close_image(image);
                sleep(RETRY_DELAY).await;
                Ok(IoOutcome::Fenced)
            }
            Err(IoError::NoSpace) => Err(Error::NoSpace),
            Err(IoError::DENIED) => Err(Error::Denied),
            Err(IoError::ImageRemoved | IoError::NotFound) => Err(Error::NoSuchStore),
            Err(IoError::Corrupt) if direction == IoDirection::Read => {
                tracing::warn!(image = %self.state.image_id, offset, "an object has lost data: `drystone s3 check` names it");
                Err(Error::Io)
            }
            Err(error) => {
                tracing::warn!(image = %self.state.image_id, offset, "an object's data cannot be reached: {error}");
                Err(Error::Io)
            }
        }
    }
}
