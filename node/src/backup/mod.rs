//! Copies of the cluster's metadata, outside the metadata region.
//!
//! A `Backup` is the durable keys as of one revision. The same text lies in the file that `drystone meta backup` writes, in
//! those that each node keeps in its directory, and, packed, on every disk (`disks`). `keeper` makes the last two while a node
//! runs. `control::restored` turns them into the first state of a new metadata group.
//!
//! The copy on a disk lies between its superblocks: it is readable when no slice opens, older versions never look there, and
//! no format changes; objects of a reserved pool would have no bound, but need a slice that opens.

mod disks;
mod keeper;
mod rotation;

pub use control::restored::{Backup, BackupError};
pub use disks::{offer, pack, read as read_disk, unpack, write as write_disk};
pub use keeper::{Keeper, OpenedAt, kept_in, write_private};
