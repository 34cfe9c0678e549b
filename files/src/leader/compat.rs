//! Recalls the buffers of write-back mounts before 0.10.0. They flush only the files whose leases are recalled.

use super::FileSystemVolume;
use files_protocol::LeaseMode;
use volume::Result;

impl FileSystemVolume {
    /// If a gateway is such a mount, recalls its exclusive leases on the files that it has open.
    pub(super) fn recall_leases_of_old_mount(&mut self, gateway: u64) -> Result {
        if self.leases.mode(gateway) == Some(LeaseMode::WriteBack) {
            for inode in self.state.files_open_through(gateway)? {
                self.leases.recall_if_exclusive(gateway, inode);
            }
        }
        Ok(())
    }
}
