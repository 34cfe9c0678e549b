//! `volume_client`: the way to the leaders of volumes, which the gateways of file systems and of S3 share.
//!
//! Start reading at [`Hub`]. It follows the volumes and their leaders in the metadata (`catalog`), carries each call to its leader
//! and sends it again after a takeover (`route`, `call_queue`). A [`Protocol`] supplies the messages of one kind of volume.
//! Leaders and checks use the same [`EventLoop`], and reach their image through an [`ImageDevice`].

#![forbid(unsafe_code)]

mod call_queue;
mod catalog;
mod change_log;
mod check;
mod device;
mod event_loop;
mod executor;
mod hub;
mod losses;
mod mailbox;
mod openings;
mod promise;
mod protocol;
mod reader;
mod repair;
mod replay_log;
mod route;

pub use call_queue::{CallQueue, IN_FLIGHT_MAX, IdCounter};
pub use catalog::{Catalog, VolumeInfo, VolumeRef, follow_losses};
pub use change_log::ChangeLog;
pub use check::{check_volume, stored_ranges};
pub use device::ImageDevice;
pub use event_loop::{ARENA_BYTES, ClientConfig, EventLoop, WaitMode};
pub use executor::{Executor, TaskId};
pub use hub::{Hub, METADATA_PING_MS};
pub use losses::{LedgerFile, verify_zeroes, zero_blocks};
pub use mailbox::{AnswerMailbox, CallMailbox, Mailbox};
pub use openings::OpeningGuard;
pub use promise::{Promise, promise};
pub use protocol::{AnswerOf, Durability, LogEvent, Protocol, Replay, ReplayKey, send_message};
pub use reader::VolumeReader;
pub use repair::{RepairRequest, Repairer};
pub use replay_log::ReplayLog;

use reactor::backend::CoreError;

/// Why a gateway, a leader or a check cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The event loop has failed.
    #[error(transparent)]
    Core(#[from] CoreError),
    /// The volume's image cannot be opened.
    #[error(transparent)]
    Open(#[from] drystone::AdminError),
    #[error("no answer in time")]
    TimedOut,
    /// The caller has given up.
    #[error("cancelled")]
    Cancelled,
    /// The volume's contents cannot be read.
    #[error(transparent)]
    Volume(#[from] volume::Error),
}

impl Error {
    /// Whether the nodes have refused a write for lack of space.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::Volume(volume::Error::Device(volume::Fault::NoSpace)))
    }

    /// Wraps a failure to set up something that the event loop needs.
    pub fn transport(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Core(CoreError::Transport(error.into()))
    }
}
