//! A group's first state. Its first voter writes it when the group is founded, and so do the commands that found a group
//! or restore a copy of the metadata.

use crate::error::MetaError;
use crate::journal::blocks::{Geometry, HardState, SUPER_BLOCKS, SnapshotHeader, StoredSnapshot, Superblock};
use crate::kv::Item;
use crate::machine::image::{Encoder, StateImage};
use crate::members::{Members, VOTERS_KEY};
use wire::control::VoterAddress;
use wire::{BLOCK_BYTES, ClusterId, NodeId, Revision};

const FIRST_TERM: u64 = 1;

/// The offsets of the blocks that say whose region this is. It holds no usable state if all of them are blank.
pub fn identity_offsets(region_len: u64) -> impl Iterator<Item = u64> {
    let superblocks = (0..SUPER_BLOCKS).map(|block| block * BLOCK_BYTES as u64);
    superblocks.chain([Geometry::of_region(region_len).anchor_offset()])
}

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
    /// The first voter serves before the others vote, because a person has commanded it. Otherwise nobody is served before
    /// a majority has the whole state.
    pub serves_alone: bool,
}

impl Bootstrap {
    /// The first voter alone, in the first step of a change that adds the others.
    fn first_members(&self) -> Result<Members, MetaError> {
        let (own, others): (Vec<_>, Vec<_>) =
            self.voters.iter().cloned().partition(|voter| voter.node == self.node);
        if own.len() != 1 {
            return Err(MetaError::Config("the first voter must be one of the voters"));
        }

        let alone = Members::founded(&[self.node]);
        if others.is_empty() {
            return Ok(alone);
        }
        alone
            .begun(&others, &[], &own)
            .map_err(|_| MetaError::Config("voters must be 1, 3, 5 or 7 different nodes with addresses"))
    }

    fn image(&self, revision: Revision) -> Result<Vec<u8>, MetaError> {
        let members = self.first_members()?;
        let mut keys = self.keys.clone();
        if self.serves_alone {
            keys.retain(|(key, _)| key != VOTERS_KEY);
            keys.push((VOTERS_KEY.to_owned(), members.json()));
        }

        let mut image = StateImage {
            index: revision.0,
            term: FIRST_TERM,
            revision,
            durable: true,
            founding: members.is_changing() && !self.serves_alone,
            members: Some(members),
            ..StateImage::default()
        };
        for (key, value) in keys {
            image.keys.insert(Item::durable(key, value, revision));
        }
        Ok(Encoder::new(image).take(usize::MAX))
    }

    /// The state as a snapshot in the first area, still without a `log_id`.
    pub(crate) fn snapshot(&self, region_len: u64) -> Result<StoredSnapshot, MetaError> {
        let index = self.revision.0.max(1);
        let image = self.image(Revision(index))?;
        Geometry::of_region(region_len).check_image_size(image.len() as u64)?;

        let header = SnapshotHeader {
            log_id: 0,
            index,
            term: FIRST_TERM,
            log_start: 0,
            batch_before: 0,
            len: image.len() as u64,
            crc: crc32fast::hash(&image),
            hard: HardState { term: FIRST_TERM, vote: self.node.0, commit: index },
        };
        Ok(StoredSnapshot { area: 0, header, image })
    }

    /// The offsets and bytes that put this state into a blank region of `region_len` bytes. Each write must be durable before
    /// the next, and without the last the region counts as blank. `log_id` is random.
    pub fn writes(&self, region_len: u64, log_id: u64) -> Result<Vec<(u64, Vec<u8>)>, MetaError> {
        let mut snapshot = self.snapshot(region_len)?;
        snapshot.header.log_id = log_id;

        let geometry = Geometry::of_region(region_len);
        let superblock = Superblock {
            cluster: self.cluster,
            node: self.node,
            log_id,
            geometry,
            voters: Vec::new(),
            owes: 0,
        };
        Ok(superblock
            .format_writes(Some(&snapshot))
            .into_iter()
            .map(|write| (write.offset, write.bytes))
            .collect())
    }
}
