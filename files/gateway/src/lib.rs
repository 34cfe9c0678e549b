//! `files_gateway`: the file systems of a cluster, for the thread that serves NFS, a mount, or a command.
//!
//! It finds each file system's leader and carries calls there, again after a takeover (`route`). It reads data, and writes large
//! ranges, at the primaries itself (`data`). Snapshots it reads in threads of its own (`snapshots`).
//! Start reading at `gateway`. The gateway of S3 stands on the same `hub`.

mod check;
mod data;
mod device;
mod gateway;
mod hub;
mod mailbox;
mod protocol;
mod route;
mod snapshots;
mod station;
mod tasks;

pub use check::{check, check_volume};
pub use device::ImageDevice;
pub use files::Findings;
pub use gateway::Gateway;
pub use hub::{Hub, Tree};
pub use mailbox::{Answers, Calls, Mailbox};
pub use protocol::{AnswerOf, FileSystems, Protocol, Subject};
pub use route::IN_FLIGHT_MAX;
pub use station::{EventLoop, Setup};
pub use tasks::Task;

/// Why a gateway cannot start, or go on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Its loop.
    #[error(transparent)]
    Core(#[from] reactor::backend::CoreError),
    /// The file system's image cannot be opened.
    #[error(transparent)]
    Open(#[from] drystone::AdminError),
    /// Nobody has answered in time.
    #[error("no answer in time")]
    TimedOut,
    /// The caller has given up.
    #[error("cancelled")]
    Cancelled,
    /// The file system cannot be read.
    #[error(transparent)]
    Volume(#[from] volume::Error),
}
