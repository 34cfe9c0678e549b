//! How a region begins: the bytes of a group's first state, as its first voter writes them when the group is founded,
//! and as the tools do that found one by a person's command or put a copy of the metadata back.

use crate::blocks::{Geometry, Hard, Head, Super};
use crate::bounds::IO_BYTES_MAX;
use crate::error::MetaError;
use crate::image::{self, Parts};
use crate::kv::Item;
use crate::machine::Machine;
use crate::members::{Members, VOTERS_KEY};
use crate::planted::Planted;
use wire::control::VoterAddress;
use wire::{BLOCK_BYTES, ClusterId, NodeId, Revision};

/// A group's first state, in the region of its first voter.
///
/// That voter leads alone at first, and lets the others vote one step later, when it has filled them. So a group exists as
/// soon as one region is written, and nobody whose region is blank ever has to vote.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    /// The cluster.
    pub cluster: ClusterId,
    /// The first voter.
    pub node: NodeId,
    /// All voters, the first among them; 1, 3, 5 or 7.
    pub voters: Vec<VoterAddress>,
    /// Revision of the keys; those of later changes are higher. Not 0.
    pub revision: Revision,
    /// The durable keys and their JSON values, sorted.
    pub keys: Vec<(String, String)>,
    /// Serve before the others vote: what a person has commanded, with a state that is worth more than its safety. Else
    /// nobody is served before a majority has all of it.
    pub serves_alone: bool,
}

impl Bootstrap {
    /// The members at first.
    fn members(&self) -> Result<Members, MetaError> {
        let others: Vec<VoterAddress> =
            self.voters.iter().filter(|voter| voter.node != self.node).cloned().collect();
        let own: Vec<VoterAddress> =
            self.voters.iter().filter(|voter| voter.node == self.node).cloned().collect();
        if own.len() != 1 {
            return Err(MetaError::Config("the first voter must be one of the voters"));
        }
        let first = Members::founded(&[self.node]);
        if others.is_empty() {
            return Ok(first);
        }
        first
            .begun(&others, &[], &own)
            .map_err(|_| MetaError::Config("voters must be 1, 3, 5 or 7 different nodes with addresses"))
    }

    /// The writes that make a blank region of `region_len` bytes begin like this, in this order, each durable before the
    /// next. Cut off before the last one, the region counts as blank. `log_id` is random.
    pub fn writes(&self, region_len: u64, log_id: u64) -> Result<Vec<(u64, Vec<u8>)>, MetaError> {
        let geometry = Geometry::of_region(region_len);
        let (head, image) = self.snapshot(geometry, log_id)?;
        let known =
            Super { cluster: self.cluster, node: self.node, log_id, geometry, voters: Vec::new(), owes: 0 };
        let mut writes: Vec<(u64, Vec<u8>)> = known.copies();
        let area = geometry.area_offset(0);
        let mut at = area + BLOCK_BYTES as u64;
        for piece in image.chunks(IO_BYTES_MAX) {
            let mut piece = piece.to_vec();
            piece.resize(piece.len().div_ceil(BLOCK_BYTES) * BLOCK_BYTES, 0);
            let len = piece.len() as u64;
            writes.push((at, piece));
            at += len;
        }
        writes.push((area, head.encode()));
        Ok(writes)
    }

    /// The state as a snapshot in area 0.
    pub(crate) fn snapshot(&self, geometry: Geometry, log_id: u64) -> Result<(Head, Vec<u8>), MetaError> {
        let index = self.revision.0.max(1);
        let mut machine = Machine::new(Planted::none());
        machine.members = self.members()?;
        machine.founding = machine.members.is_changing() && !self.serves_alone;
        let mut keys = self.keys.clone();
        if self.serves_alone {
            keys.retain(|(key, _)| key != VOTERS_KEY);
            keys.push((VOTERS_KEY.to_owned(), machine.members.json()));
        }
        for (key, value) in keys {
            let at = Revision(index);
            machine.kv.insert(key, Item { value, create_revision: at, mod_revision: at, lease: None });
        }
        machine.kv.set_revision(Revision(index));
        (machine.index, machine.term) = (index, 1);
        let image = image::encode(&machine, Parts::Durable);
        let (bytes, max) = (image.len() as u64, geometry.image_bytes_max());
        if bytes > max {
            return Err(MetaError::SnapshotTooLarge { bytes, max });
        }
        let hard = Hard { term: 1, vote: self.node.0, commit: index };
        let crc = crc32fast::hash(&image);
        let head = Head { log_id, index, term: 1, log_start: 0, batch_before: 0, len: bytes, crc, hard };
        Ok((head, image))
    }
}
