//! Copies of the cluster's metadata, outside the metadata region.
//!
//! A `Backup` is the durable keys as of one revision. The same text lies in the file that `drystone meta backup` writes, in
//! those that each node keeps in its directory, and, packed, on every disk (`disks`). `keeper` writes the last two while a node
//! runs. `engine_control::restored` decides when, and turns them into the first state of a new metadata group.
//!
//! A disk has a journal with all of the metadata in its first slice, and a catalogue of up to 508 KiB between its superblocks.
//! Both are readable when no slice opens, which objects of a reserved pool would not be.

mod daily;
mod disks;
mod diverged;
mod keeper;
mod rotation;

pub use crate::disks::journal::FoundJournal;
pub use daily::{kept_in, write_private};
pub use disks::{offer, read as read_disk, read_catalogue, write as write_disk};
pub use diverged::DivergedFiles;
pub use engine_control::restored::{Backup, BackupError, pack, unpack, unpack_newest};
pub use keeper::{Keeper, OpenedAt};

use crate::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::error::at;
use engine_control::MetaCopy;
use placement::key;
use std::path::Path;
use support_os::deadline::wall_ms;
use support_os::paths::{into_text, read_bytes};

/// The largest backup, in bytes. Its text spells out and escapes what the metadata stores.
pub const BYTES_MAX: u64 = 4 * consensus::bounds::IMAGE_BYTES_MAX as u64;

/// Reads a backup's file.
pub(crate) fn read_file(path: &Path) -> Result<Backup, Error> {
    let text = read_bytes(path, BYTES_MAX).and_then(into_text).map_err(at("read", path))?;
    Backup::decode(&text).map_err(|problem| Error::Backup { path: path.into(), problem })
}

/// A backup of a cluster as it is now.
pub fn take(cluster: &mut Cluster, context: &dyn Context) -> Result<Backup, admin_cluster::Error> {
    // Any other key sees only a part.
    admin_cluster::operation::RequiredRole::Administrator.check(cluster)?;
    let (revision, items) = cluster.copy_of("/")?;
    let missing = || admin_cluster::Error::not_found("key", key::CLUSTER);
    let backup = Backup::of(&MetaCopy { revision, items }, wall_ms()).ok_or_else(missing)?;
    if admin_cluster::access::lacks_keys(cluster)? {
        context.note("WARNING: without a key, this backup lacks the clients' keys: run it as root on a node");
    }
    Ok(backup)
}
