//! What a mount has open and locked, and under which id.

use super::env::{AccessMode, FileHandle};
use files_protocol::{ClientId, Error, Handle, Lock, LockKind, Share};
use std::collections::{BTreeMap, BTreeSet};

/// The owner of a lock: the kernel's id of a process or of an open file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnerId(pub u64);

impl OwnerId {
    pub fn lock(self, kind: LockKind, first: u64, last: u64, pid: u32) -> Lock {
        Lock { owner: self.0.to_be_bytes().to_vec(), pid, kind, first, last }
    }
}

/// An owner that has asked for a lock on a file.
pub struct LockOwnerState {
    /// The open that the owner has used last. Releasing it ends the owner's locks.
    pub fh: FileHandle,
    /// A lock has been granted. Ranges are not tracked, so it may have been unlocked since.
    pub may_hold: bool,
    pub was_exclusive: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OpenStage {
    /// No program has the open yet.
    Opening,
    Usable,
    /// The mount was evicted, and has yet to learn whether the open can continue. Its requests wait for the next id.
    Suspended,
    /// Every use fails: see `eviction`.
    Fenced,
}

/// An open file description.
pub struct Open {
    pub stage: OpenStage,
    /// Its last descriptor is closed, and its locks are about to end.
    pub is_unlocking: bool,
    pub mode: AccessMode,
    /// See `executables`.
    pub share: Share,
    pub is_sync: bool,
    /// It reads through the page cache, and relies on the pages of earlier opens.
    pub is_cached: bool,
    /// A late error that the next write reports.
    pub write_error: Option<Error>,
    /// A late error that each `close` reports, until an `fsync` has. A child process must not take it from its parent.
    pub sync_error: Option<Error>,
}

/// What is true of at least one open of a file.
#[derive(Clone, Copy, Default)]
pub struct OpenSummary {
    pub is_readable: bool,
    pub is_writable: bool,
    pub is_cached: bool,
}

/// A file that is open here, or is being opened.
#[derive(Default)]
pub struct OpenFile {
    pub opens: BTreeMap<FileHandle, Open>,
    pub lockers: BTreeMap<OwnerId, LockOwnerState>,
}

impl OpenFile {
    pub fn may_be_locked(&self) -> bool {
        self.lockers.values().any(|locker| locker.may_hold)
    }

    pub fn has_open_at(&self, stage: OpenStage) -> bool {
        self.opens.values().any(|open| open.stage == stage)
    }

    pub fn fence(&mut self, is_affected: impl Fn(&Open) -> bool) {
        self.change_stage(OpenStage::Usable, OpenStage::Fenced, is_affected);
    }

    pub fn change_stage(&mut self, from: OpenStage, to: OpenStage, is_affected: impl Fn(&Open) -> bool) {
        for open in self.opens.values_mut() {
            if open.stage == from && is_affected(open) {
                open.stage = to;
            }
        }
    }
}

#[derive(Default)]
pub struct ClientState {
    /// `None` while the mount joins again, and after it has left.
    pub id: Option<ClientId>,
    /// What the mount has last joined with. Unlike its first id, no other mount has had this.
    pub verifier: u64,
    /// The kernel's limit on open files bounds these.
    pub files: BTreeMap<Handle, OpenFile>,
    /// Those of them that the leader has not been told of: see `opens`.
    pub unregistered: BTreeSet<Handle>,
    /// How many evictions have cost locks or answered changes.
    pub costly_evictions: u64,
    /// A replay under the current id has been refused.
    pub has_lost_replays: bool,
    pub last_fh: u64,
    /// Writes of killed programs that may still land.
    pub abandoned_writes: usize,
}
