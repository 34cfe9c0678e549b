//! An image as a disk of a virtual machine over vhost-user-blk: QEMU shares the machine's memory, and requests are taken from
//! there and answered there, without a socket in between.
//!
//! `server` is a connection, `messages` what QEMU says on it, and `description` what it is told: these run on the disk's control thread.
//! `device` carries out requests on the I/O thread, and `request` knows their layout. `ring` is a queue of the machine's, `guest` its
//! memory, `log` what is written to that during a migration, and `pending` what outlives this process: which requests have no answer
//! yet. `channel` tells QEMU of a new size. `bounce` has buffers for scattered pages, and `mappings` registers and unmaps the memory.
//!
//! docs/internals/vhost-user.md has the rules that all of this obeys, each with its test.

mod bounce;
mod channel;
mod description;
mod device;
mod guest;
mod log;
mod mappings;
mod messages;
mod pending;
mod request;
mod ring;
mod server;

pub use channel::{HEADER_BYTES, header, receive};
pub use device::QUEUES;
pub use server::{End, hold_up, serve};

use std::io;
use thiserror::Error;

/// How an image is served.
#[derive(Clone, Copy, Debug)]
pub struct DiskOptions<'a> {
    /// The image's name, for the log.
    pub name: &'a str,
    /// The machine is told its beginning as the disk's serial number.
    pub serial: &'a str,
    /// Machines that start may negotiate the event index.
    pub offers_event_index: bool,
}

/// Why a connection ends.
#[derive(Debug, Error)]
pub enum VhostError {
    /// A system call failed.
    #[error("{what}: {source}")]
    System {
        /// What was tried.
        what: &'static str,
        /// What the system says.
        source: io::Error,
    },
    /// QEMU, or the machine, has sent something invalid.
    #[error("the virtual machine breaks the protocol: {0}")]
    Protocol(&'static str),
    /// QEMU has not shared the memory that a queue is in.
    #[error(
        "the virtual machine's memory is not shared: start it with the flags of `drystone attach show --memory`"
    )]
    NotShared,
    /// The machine has come from another QEMU, which had lost its service. It must not run.
    #[error(
        "it has migrated or was saved while the attach service of its source was away, and may lack data or requests, so it is kept \
         from running: kill it, and let its source continue"
    )]
    Incomplete,
    /// A message cannot be read.
    #[error("QEMU's message is refused: {0}")]
    Message(vhost::vhost_user::Error),
    /// The I/O thread cannot continue.
    #[error("{0}")]
    Thread(#[from] crate::CallError),
}

impl From<vhost::vhost_user::Error> for VhostError {
    /// Our own errors travel through the crate `vhost` inside one of its own.
    fn from(error: vhost::vhost_user::Error) -> Self {
        match error {
            vhost::vhost_user::Error::ReqHandlerError(carrier) => {
                carrier.downcast().unwrap_or_else(failed("obey QEMU's message"))
            }
            other => Self::Message(other),
        }
    }
}

/// For `map_err`.
fn failed(what: &'static str) -> impl FnOnce(io::Error) -> VhostError {
    move |source| VhostError::System { what, source }
}
