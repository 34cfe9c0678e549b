//! Which file systems are mounted by FUSE. A mount is a client of one node, which publishes it under its lease.

use placement::{Access, Program};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::{ImageId, NodeId};

/// Prefix of [`NodeMounts`] keys. Nodes write theirs once the cluster has a file system.
pub const MOUNTS: &str = "/mounts/";
/// The program name by which a FUSE mount identifies itself to the nodes.
pub const MOUNT_PROGRAM: &str = "drystone fs mount";

/// File systems in one record. Each takes up to 40 bytes without a name, so that the record fits into a value.
const LISTED_MAX: usize = 2_048;
/// File systems in one record of which a mount is named.
const NAMED_MAX: usize = 128;
/// The longest host name that Linux allows. Clients choose what they send.
const HOST_BYTES_MAX: usize = 64;

pub fn key_of(node: NodeId) -> String {
    format!("{MOUNTS}{:010}", node.0)
}

/// The mounts of one file system among a node's clients.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Mounts {
    pub count: usize,
    /// One of them, as `host:pid`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeMounts {
    pub file_systems: BTreeMap<ImageId, Mounts>,
}

impl NodeMounts {
    /// Counts a user of a file system if it is a mount that needs the leader. That of a snapshot reads by itself.
    pub fn add(&mut self, image: ImageId, user: &Program, access: Option<Access>) {
        if user.program != MOUNT_PROGRAM || access == Some(Access::Snapshots) {
            return;
        }

        let listed = self.file_systems.len();
        if let Some(mounts) = self.file_systems.get_mut(&image) {
            mounts.count += 1;
        } else if listed < LISTED_MAX {
            let is_printable = user.host.len() <= HOST_BYTES_MAX && !user.host.contains(char::is_control);
            let first = (is_printable && listed < NAMED_MAX).then(|| format!("{}:{}", user.host, user.pid));
            self.file_systems.insert(image, Mounts { count: 1, first });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_stays_small_whatever_clients_say() {
        for host in ["\"".repeat(HOST_BYTES_MAX), "\x1b".repeat(HOST_BYTES_MAX), "h".repeat(30_000)] {
            let user = serde_json::json!({"program": MOUNT_PROGRAM, "host": host, "pid": u32::MAX});
            let user = serde_json::from_value(user).unwrap();
            let mut mounts = NodeMounts::default();
            for image in 0..2 * LISTED_MAX as u64 {
                mounts.add(ImageId(u64::MAX - image), &user, None);
            }

            assert_eq!(mounts.file_systems.len(), LISTED_MAX);
            assert!(serde_json::to_string(&mounts).unwrap().len() < 100_000);
        }
    }
}
