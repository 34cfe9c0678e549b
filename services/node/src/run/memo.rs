//! What a node remembers in its directory, for a start without the disks that it had: that it is a member, and who votes.

use crate::config::NodeConfig;
use crate::metadata_backup::write_private;
use engine_control::{DiskLabel, Voter};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;
use support_os::paths::{SETTINGS_BYTES_MAX, read_bytes};
use wire::{ClusterId, DiskUuid, GroupId, NodeId, Revision};

#[derive(Serialize, Deserialize)]
struct Contents {
    cluster: ClusterId,
    node: NodeId,
    group: GroupId,
    revision: Revision,
    voters: Vec<(NodeId, SocketAddr)>,
}

/// The file.
#[derive(Clone)]
pub struct Memo {
    path: PathBuf,
    cluster: ClusterId,
    node: NodeId,
}

impl Memo {
    pub fn of(config: &NodeConfig) -> Self {
        Self { path: config.data_dir.join("voters.json"), cluster: config.cluster, node: config.id }
    }

    pub fn write(&self, engine_store::DiskLabel { group, revision, voters }: engine_store::DiskLabel) {
        let contents = Contents { cluster: self.cluster, node: self.node, group, revision, voters };
        if let Err(error) = write_private(&self.path, &serde_json::to_string(&contents).unwrap_or_default()) {
            tracing::warn!(%error, "the node's directory does not remember the voters");
        }
    }

    /// Whether any node has been a member with this directory.
    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// What it says, as a disk would; nothing if it is another node's.
    pub fn read(&self) -> Option<DiskLabel> {
        let Contents { cluster, node, group, revision, voters } =
            serde_json::from_slice(&read_bytes(&self.path, SETTINGS_BYTES_MAX).ok()?).ok()?;
        let voters = voters.into_iter().map(|(node, addr)| Voter { node, addr }).collect();
        ((cluster, node) == (self.cluster, self.node)).then_some(DiskLabel {
            disk: DiskUuid(0),
            group,
            revision,
            voters,
        })
    }
}
