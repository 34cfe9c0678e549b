//! One store: calls to its leader, and operations on its image.

use crate::space::Space;
use crate::thread::{Thread, is_gone};
use client::{ImageHandle, IoError};
use reactor::IoBuf;
use s3_protocol::*;
use std::ptr::NonNull;
use std::rc::Rc;
use std::time::Duration;
use wire::ImageId;

/// How long anything waits for the cluster: several takeovers, and less than clients wait.
const PATIENCE: Duration = Duration::from_secs(30);
/// The pause before something is tried again.
pub(crate) const AGAIN: Duration = Duration::from_millis(20);

pub(crate) struct Inner {
    pub thread: Rc<Thread>,
    pub image: ImageId,
    pub space: Space,
}

/// See the module. Clones are the same store.
#[derive(Clone)]
pub struct Store(pub(crate) Rc<Inner>);

/// `Unavailable` if it takes too long.
pub(crate) async fn patiently<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(PATIENCE, work).await.unwrap_or(Err(Error::Unavailable))
}

/// Runs in a task of its own, so that it goes on if the caller is dropped.
pub(crate) fn apart<T: 'static>(
    work: impl Future<Output = Result<T, Error>> + 'static,
) -> impl Future<Output = Result<T, Error>> + Unpin {
    use futures_util::FutureExt;
    tokio::task::spawn_local(work).map(|ended| ended.unwrap_or(Err(Error::Io)))
}

impl Store {
    pub(crate) fn new(thread: Rc<Thread>, image: ImageId) -> Self {
        Self(Rc::new(Inner { thread, image, space: Space::default() }))
    }

    pub(crate) async fn ask(&self, op: Op) -> Answer {
        let image = self.0.image;
        let answer = self.0.thread.with_hub(|hub| {
            let call = Call::new(image, hub.next_once(), op);
            (!is_gone(hub, image)).then(|| hub.forward((image, None), call))
        });
        patiently(answer.ok_or(Error::NoSuchStore)?).await
    }

    /// Waits through takeovers, and after 30 s gives `Unavailable`. `T` is what the operation says.
    pub async fn call<T: TryFrom<Reply, Error = Error>>(&self, op: Op) -> Result<T, Error> {
        self.ask(op).await?.try_into()
    }

    /// All parts of an upload, or of the version that it became.
    pub async fn parts(&self, upload: UploadId) -> Result<Vec<Part>, Error> {
        let mut all: Vec<Part> = Vec::new();
        loop {
            let from = PartsFrom::After(all.last().map_or(0, |part| part.number));
            let page: Vec<Part> = self.call(Op::Parts { upload, from, most: PAGE_MAX }).await?;
            let is_last = page.len() < PAGE_MAX as usize || all.len() >= PARTS_MAX as usize;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Reads into a buffer or writes it. `false`: the image has been fenced, and is closed now.
    pub(crate) async fn transfer(
        &self,
        image: ImageHandle,
        offset: u64,
        memory: &IoBuf,
        writes: bool,
    ) -> Result<bool, Error> {
        // Transports know only their own arena, and take all other memory as a user's.
        // SAFETY: the hub keeps `memory` until the operation has ended, and nobody else touches it before.
        let buf = unsafe { IoBuf::foreign(NonNull::new(memory.as_ptr()).ok_or(Error::Io)?, memory.len()) };
        let op = if writes { client::Op::Write { offset, buf } } else { client::Op::Read { offset, buf } };
        match self.0.thread.with_hub(|hub| hub.io(image, op, memory)).await {
            Ok(()) => Ok(true),
            Err(IoError::FENCED) => {
                self.close(image);
                tokio::time::sleep(AGAIN).await;
                Ok(false)
            }
            Err(IoError::NoSpace) => Err(Error::NoSpace),
            Err(IoError::DENIED) => Err(Error::Denied),
            Err(IoError::ImageRemoved | IoError::NotFound) => Err(Error::NoSuchStore),
            Err(error) => {
                tracing::warn!(image = %self.0.image, offset, "an object's data cannot be reached: {error}");
                Err(Error::Io)
            }
        }
    }
}
