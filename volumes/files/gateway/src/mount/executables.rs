//! `ETXTBSY` between hosts. The kernel keeps only its own programs from writing a file that runs, and from running one that is written.
//!
//! With `denies_writes`, such opens take share reservations at the leader, which has the union of a mount's reservations on a file.

use super::client::{MountClient, kernel_credentials};
use super::env::{AccessMode, FileHandle, MountEnv, OpenFlags};
use super::errno::{Errno, KernelResult, errno};
use super::state::OpenFile;
use files_protocol::{Attr, Body, Error, FileKind, Handle, Op, Share};
use std::rc::Rc;

const RUNNING: Share = Share { access: 0, deny: Share::WRITE };
const WRITING: Share = Share { access: Share::WRITE, deny: 0 };
const EXECUTE_BITS: u32 = 0o111;
/// The kernel releases a file only after its program has ended, so a conflict has to last for some attempts.
const ATTEMPTS: usize = 10;
const ATTEMPT_PAUSE_MS: u64 = 100;

impl<E: MountEnv> MountClient<E> {
    fn is_guarded(&self, attr: &Attr) -> bool {
        self.denies_writes.get()
            && attr.kind == FileKind::File
            && attr.handle.snapshot.is_none()
            && attr.mode & EXECUTE_BITS != 0
    }

    /// The open must be registered, so that its release ends the reservation.
    pub(super) async fn reserve_executable(
        self: &Rc<Self>,
        attr: &Attr,
        fh: FileHandle,
        flags: OpenFlags,
    ) -> KernelResult<()> {
        let only_reads = flags.mode == AccessMode::ReadOnly && !flags.executes;
        if only_reads || !self.is_guarded(attr) {
            return Ok(());
        }

        let handle = self.live(attr.handle.inode);
        let share = if flags.executes { RUNNING } else { WRITING };
        self.with_open(handle, Some(fh), |open| open.share = share);
        self.ask_for_share(handle, Op::AddShare(share)).await
    }

    /// For a truncation without an open.
    pub(super) async fn check_not_running(self: &Rc<Self>, handle: Handle) -> KernelResult<()> {
        if self.inodes.get(handle).is_some_and(|inode| self.is_guarded(&inode.attr())) {
            self.ask_for_share(handle, Op::TestShare(WRITING)).await?;
        }
        Ok(())
    }

    async fn ask_for_share(self: &Rc<Self>, handle: Handle, op: Op) -> KernelResult<()> {
        for _ in 0..ATTEMPTS {
            match Box::pin(self.call(&kernel_credentials(), handle, None, op.clone())).await {
                Ok(reply) if reply.body == Body::ShareConflict => self.env.sleep(ATTEMPT_PAUSE_MS).await,
                // Programs also run where no reservation can be stored.
                Ok(_) | Err(Error::ReadOnly | Error::NoSpace) => return Ok(()),
                Err(error) => return Err(errno(error)),
            }
        }
        Err(Errno::TXTBSY)
    }

    pub(super) fn share_of(&self, handle: Handle) -> Share {
        let union = |file: &mut OpenFile| file.opens.values().map(|open| open.share).reduce(Share::union);
        self.with_file(handle, union).flatten().unwrap_or_default()
    }
}
