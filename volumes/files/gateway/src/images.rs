//! The images that a gateway has open for direct reads and writes. Each is opened on first use, and closed when it is idle.

use crate::Gateway;
use crate::gateway::GatewayState;
use client::{AdminDone, AdminError, ImageHandle, IoError, OpenMode};
use files_protocol::{Error, Handle};
use reactor::Mono;
use volume::Range;
use volume_client::{VolumeRef, promise};

/// An image and its reservation are given up after this long without use, which is well within the gateway's lease.
const IDLE_TIMEOUT_MS: u64 = 20_000;
/// The pause before something is tried again.
pub(crate) const RETRY_DELAY_MS: u64 = 20;
/// How often a task checks whether another has finished opening an image or reserving space.
const BUSY_POLL_MS: u64 = 1;

#[derive(Default)]
pub(crate) struct ImageState {
    handle: Option<ImageHandle>,
    /// A mount or a command has opened the image, so it stays open.
    is_pinned: bool,
    /// A task is opening the image, or asking for a reservation.
    is_busy: bool,
    /// The unused rest of this gateway's reservation. `0..0` means that it has to join the leader first.
    pub reserved: Range,
    last_used: Mono,
}

impl ImageState {
    pub(crate) fn pinned_handle(&self) -> Option<ImageHandle> {
        if self.is_pinned { self.handle } else { None }
    }
}

impl GatewayState {
    /// Returns the state of a volume's image, and marks it as used.
    pub(crate) fn touch_image(&mut self, volume: VolumeRef) -> &mut ImageState {
        let state = self.images.entry(volume).or_default();
        state.last_used = self.hub.event_loop.mono();
        state
    }

    /// Closes a handle, unless it is pinned or another task has closed it already.
    pub(crate) fn close_image(&mut self, volume: VolumeRef, image: ImageHandle) {
        if self.images.get(&volume).is_some_and(|state| state.handle == Some(image) && !state.is_pinned) {
            self.touch_image(volume).handle = None;
            self.hub.event_loop.with(|client, env| client.close(env, image));
        }
    }

    /// Also closes the images of stopped file systems, since a rollback waits for all who have them open.
    pub(crate) fn close_idle_images(&mut self, now: Mono) {
        let volumes: Vec<VolumeRef> = self.images.keys().copied().collect();
        for volume in volumes {
            let Some(state) = self.images.get_mut(&volume) else { continue };
            if state.is_busy {
                continue;
            }

            let is_idle = state.last_used.plus_ms(IDLE_TIMEOUT_MS) < now;
            if is_idle {
                // The leader frees the reservation when the lease ends, or when this gateway joins again.
                state.reserved = 0..0;
            }

            let is_running = self.hub.catalog().find_running(volume.image).is_some();
            if !state.is_pinned && (is_idle || !is_running) {
                if let Some(image) = state.handle {
                    self.close_image(volume, image);
                }
                self.images.remove(&volume);
            }
        }
    }
}

pub(crate) fn to_file_error(error: IoError) -> Error {
    match error {
        IoError::NoSpace => Error::NoSpace,
        IoError::DENIED => Error::Denied,
        IoError::ImageRemoved | IoError::NotFound => Error::Stale,
        _ => Error::Io,
    }
}

impl Gateway {
    /// Opens `NAME` or `NAME@SNAPSHOT` for a mount or a command, and returns its root. The image stays open, and all its files are
    /// stale for good after a rollback.
    pub async fn open(&self, name: &str) -> Result<Handle, volume_client::Error> {
        let image = self.open_by_name(name, OpenMode::ReadOnly).await?;

        let mut state = self.state();
        let client = state.hub.event_loop.client();
        let info = client.info(image).ok_or(AdminError::NotFound)?;
        let volume = VolumeRef { image: info.id, snapshot: client.snapshot_of(image) };

        let image_state = state.touch_image(volume);
        image_state.handle = Some(image);
        image_state.is_pinned = true;

        Ok(Handle { snapshot: volume.snapshot, ..Handle::root(volume.image) })
    }

    async fn open_by_name(&self, name: &str, mode: OpenMode) -> Result<ImageHandle, AdminError> {
        let image_name = placement::files::image_name(name);
        match self.admin(|client, env| client.open(env, &image_name, mode)).await {
            AdminDone::Opened { result, .. } => result,
            _ => Err(AdminError::NotFound),
        }
    }

    /// Returns a volume's image, and opens it if necessary.
    pub(crate) async fn ensure_open(&self, volume: VolumeRef) -> Result<ImageHandle, Error> {
        let mut opening = None;
        loop {
            if let Some(image) = self.state().touch_image(volume).handle {
                return Ok(image);
            }

            opening.get_or_insert_with(|| self.state().hub.begin_opening(volume.image));
            let gateway = self.clone();
            self.single_flight(volume, async move { gateway.try_open(volume).await }).await?;
        }
    }

    /// An unreachable cluster is not an error: the image stays closed, and the caller tries again.
    async fn try_open(&self, volume: VolumeRef) -> Result<(), Error> {
        let name = self.name_of(volume).await?;
        let mode = if volume.snapshot.is_some() { OpenMode::Maintenance } else { OpenMode::ReadOnly };

        match self.open_by_name(&name, mode).await {
            Ok(image) => {
                self.state().touch_image(volume).handle = Some(image);
                Ok(())
            }
            Err(error) if error.denial().is_some() => Err(Error::Denied),
            Err(AdminError::Unreachable { .. } | AdminError::NoAnswer { .. }) => Ok(()),
            Err(_) => Err(Error::Stale),
        }
    }

    /// Runs `work`, or only pauses if other work for this volume is in flight. Either way the caller has to check its condition
    /// again. The work gets a task of its own, so that it finishes even if the caller is dropped.
    pub(crate) async fn single_flight(
        &self,
        volume: VolumeRef,
        work: impl Future<Output = Result<(), Error>> + 'static,
    ) -> Result<(), Error> {
        let was_busy = std::mem::replace(&mut self.state().touch_image(volume).is_busy, true);
        if was_busy {
            self.sleep(BUSY_POLL_MS).await;
            return Ok(());
        }

        let (promise, done) = promise();
        let gateway = self.clone();
        self.spawn(async move {
            promise.resolve(work.await);
            gateway.state().touch_image(volume).is_busy = false;
        });
        done.await
    }
}
