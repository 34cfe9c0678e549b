//! Keeps the write-back of a mapped page from undoing a direct write.
//!
//! A program can fault a page in and dirty it while another one's write to that page is in flight. The page then lacks the
//! written bytes, and is written back whole. So they are laid over each write-back until the page has been invalidated.

use super::errno::KernelResult;
use files_protocol::Reply;
use std::cell::RefCell;
use std::rc::{Rc, Weak};
use tokio::sync::RwLock;

/// Bytes that the cluster has and cached pages may lack. It applies until it is dropped.
pub struct Patch {
    offset: u64,
    bytes: Vec<u8>,
}

impl Patch {
    /// Copies the part of the patch that overlaps `pages`, which start at `offset` in the file.
    fn apply(&self, offset: u64, pages: &mut [u8]) {
        let source = self.bytes.iter().skip(offset.saturating_sub(self.offset) as usize);
        let target = pages.iter_mut().skip(self.offset.saturating_sub(offset) as usize);
        for (to, from) in target.zip(source) {
            *to = *from;
        }
    }
}

/// The patches of one file.
#[derive(Default)]
pub struct Overlay {
    /// Write-backs share this, and a direct write holds it alone: each write-back lands before the write, or gets its patch.
    order: RwLock<()>,
    /// Shared by the direct writes that have begun while the file had no pages. They run in parallel, and leave no patch.
    unpatched: RwLock<()>,
    /// The patches, oldest first. The writes in flight bound them.
    patches: RefCell<Vec<Weak<Patch>>>,
}

impl Overlay {
    pub async fn write_unpatched(
        &self,
        write: impl Future<Output = KernelResult<Reply>>,
    ) -> KernelResult<Reply> {
        let _shared = self.unpatched.read().await;
        write.await
    }

    /// Waits for the writes that leave no patch. This must precede the read of a page, so that the page has their bytes.
    pub async fn wait_for_unpatched(&self) {
        drop(self.unpatched.write().await);
    }

    /// The caller keeps the patch until the pages are invalidated.
    pub async fn write_direct(
        &self,
        offset: u64,
        bytes: &[u8],
        write: impl AsyncFnOnce(&[u8]) -> KernelResult<Reply>,
    ) -> KernelResult<(Reply, Rc<Patch>)> {
        let _exclusive = self.order.write().await;
        let reply = write(bytes).await?;

        let patch = Rc::new(Patch { offset, bytes: bytes.to_vec() });
        let mut patches = self.patches.borrow_mut();
        patches.retain(|patch| patch.strong_count() > 0);
        patches.push(Rc::downgrade(&patch));
        Ok((reply, patch))
    }

    pub async fn write_back(
        &self,
        offset: u64,
        pages: &[u8],
        write: impl AsyncFnOnce(&[u8]) -> KernelResult<Reply>,
    ) -> KernelResult<Reply> {
        let _shared = self.order.read().await;

        let mut pages = pages.to_vec();
        for patch in self.patches.borrow().iter().filter_map(Weak::upgrade) {
            patch.apply(offset, &mut pages);
        }
        write(&pages).await
    }
}
