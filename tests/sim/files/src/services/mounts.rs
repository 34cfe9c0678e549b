//! Mounts that miss some hosts. Like real ones, they learn that only of a host that leads, and remember it when the leader has left.

use super::metadata::Metadata;
use placement::connectivity::LinkFault;
use placement::files::{Leader, leader_key};
use placement::stalls::{ClientMiss, Miss, MissTarget, NodeStalls, Reporter, client_stalls_key};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, NodeId};

/// The host in the record of a volume's leader.
pub fn leader_of(metadata: &Metadata, volume: ImageId) -> Option<usize> {
    let leader: Leader = serde_json::from_str(&metadata.items.get(&leader_key(volume))?.value).ok()?;
    leader.host.parse().ok()
}

/// It uses all volumes, and reports through a node of its own.
#[derive(Default)]
pub struct Mount {
    pub unreachable: BTreeSet<usize>,
    last_leaders: BTreeMap<ImageId, usize>,
    misses: BTreeMap<(ImageId, usize), Miss>,
}

impl Mount {
    pub fn step(&mut self, number: u8, volumes: impl Iterator<Item = ImageId>, metadata: &mut Metadata) {
        if self.unreachable.is_empty() {
            *self = Self::default();
            return metadata.delete(&client_stalls_key(NodeId(number.into())));
        }

        for volume in volumes {
            let Some(host) = leader_of(metadata, volume) else { continue };
            let former = self.last_leaders.insert(volume, host);
            if self.unreachable.contains(&host) && !self.misses.contains_key(&(volume, host)) {
                let target = MissTarget::Leader { volume, host: host.to_string() };
                let is_after_move = former.is_some_and(|former| {
                    self.misses.get(&(volume, former)).is_none_or(|miss| miss.is_after_move)
                });
                self.misses.insert((volume, host), Miss { target, fault: LinkFault::Silent, is_after_move });
                self.report(number, metadata);
            }
        }
    }

    fn report(&self, number: u8, metadata: &mut Metadata) {
        let address = [198, 51, 100, number].into();
        let reporter =
            Reporter { restricted_key: None, address, host: String::new(), program: String::new() };
        let misses =
            self.misses.values().map(|miss| ClientMiss { reporter: reporter.clone(), miss: miss.clone() });
        let record = NodeStalls { misses: misses.collect(), ..NodeStalls::default() };
        metadata.put(client_stalls_key(NodeId(number.into())), serde_json::json!(record).to_string(), None);
    }
}
