//! `files_gateway`: the file systems of a cluster, for the thread that serves NFS, a mount, or a command.
//!
//! Start reading at `gateway`. Calls go to each file system's leader through the hub of `volume_client`. Reads (`read`) and large
//! writes (`write`, `direct`) go directly to the primaries of its image (`images`). Snapshots (`snapshots`) are read by threads of the
//! gateway's own (`snapshot_reader`). A `mount` keeps what it has leases for in a `cache`.

mod cache;
mod direct;
mod gateway;
mod images;
pub mod mount;
mod protocol;
mod read;
mod revival;
mod snapshot_reader;
mod snapshots;
mod write;

pub use cache::{Cache, CacheMiss, OutOfStep};
pub use direct::{DirectEnv, DirectWrite, WriteKind};
pub use files::FILE_SYSTEM;
pub use gateway::Gateway;
pub use protocol::FilesProtocol;
pub use revival::call_reviving;
pub use volume::Findings;
pub use volume::lost::{Damaged, Probe};
pub use volume_client::{ChangeLog, ClientConfig, Error, TaskId};

/// What it takes to read one file of a snapshot.
pub mod lookup {
    pub use files::look_up;
    pub use volume::extract::Piece;
    pub use volume::lookup::{DirectoryEntry, ENTRIES_MAX, FileMap, Found, LookUp};
}

/// What the repair of a file system takes.
pub mod repair {
    pub use files::REPAIR_RULES;
    pub use volume::repair::{Damage, Progress, Report};
    pub use volume_client::{RepairRequest, Repairer};
}

/// Checks the file system's snapshot `NAME@SNAPSHOT` in the calling thread.
pub fn check(
    setup: &ClientConfig,
    snapshot: &str,
    probe: Probe<'_>,
    is_cancelled: impl Fn() -> bool + Clone + 'static,
) -> Result<Findings, Error> {
    let check_database = |device| files::check_with_probe(device, probe);
    volume_client::check_volume(setup, &placement::files::image_name(snapshot), check_database, is_cancelled)
}
