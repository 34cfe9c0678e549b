//! The records of a pool whose placement groups are being split.
//!
//! `pg_of` is a hash modulo the count. So when the count is multiplied by a whole number, each new PG (a *child*) takes all its
//! objects from one old PG (its *parent*), and begins on that one's slices.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/splits/POOL` | [`Split`] | `pool set --pgs`; then the director |
//! | `/splits/POOL/NODE` | [`Report`], bound to the node's lease | that node |

use serde::{Deserialize, Serialize};
use wire::{NodeId, PgId, PoolId, Revision};

/// Prefix of all these keys.
pub const SPLITS: &str = "/splits/";
/// Most PGs that one becomes in one split: their records are written in one transaction.
pub const FACTOR_MAX: u32 = 64;

/// Key of a pool's split, and prefix of its reports.
pub fn split_key(pool: PoolId) -> String {
    format!("{SPLITS}{:010}", pool.0)
}

/// Key of a node's report.
pub fn report_key(pool: PoolId, node: NodeId) -> String {
    format!("{}/{:010}", split_key(pool), node.0)
}

/// The pool that one of these keys names, and the node if it is a report.
pub fn parse_key(key: &str) -> Option<(PoolId, Option<NodeId>)> {
    let rest = key.strip_prefix(SPLITS)?;
    match rest.split_once('/') {
        Some((pool, node)) => Some((pool.parse().ok()?, Some(node.parse().ok()?))),
        None => Some((rest.parse().ok()?, None)),
    }
}

/// How far a split is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The pool serves as before.
    Waiting,
    /// Its primaries stop.
    Pausing,
    /// It has the new count, for good. Each parent serves again once its children have records. Nothing moves.
    Dividing,
}

/// A split that is not over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Split {
    /// PGs before.
    pub from: u32,
    /// PGs afterwards: a multiple.
    pub to: u32,
    /// How far it is.
    pub stage: Stage,
    /// Pauses that were given up.
    #[serde(default)]
    pub attempts: u32,
}

impl Split {
    /// The PGs that take objects from this one.
    pub fn children(self, parent: PgId) -> impl Iterator<Item = PgId> {
        let indexes = (parent.index..self.to).step_by(self.from.max(1) as usize).skip(1);
        indexes.map(move |index| PgId { index, ..parent })
    }
}

/// What a node says to a split.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The revision of the [`Split`] that it has seen.
    pub of: Revision,
    /// Its metadata region has no room for the new records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_room: bool,
    /// Its slices still count their objects for the new PGs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_counting: bool,
    /// The catalogues on its disks have the new count.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_count: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::{ImageId, ObjectId};

    #[test]
    fn every_object_stays_with_its_parent_or_goes_to_one_of_its_children() {
        for (from, to) in [(1, 2), (3, 12), (33, 99), (16, 1024)] {
            let split = Split { from, to, stage: Stage::Dividing, attempts: 0 };
            for index in (0..64_000).step_by(32) {
                let object = ObjectId { pool: PoolId(1), image: ImageId(7), index };
                let (parent, now) = (crate::pg_of(object, from), crate::pg_of(object, to));
                assert!(now == parent || split.children(parent).any(|child| child == now));
                assert_eq!(split.children(parent).count() as u32, to / from - 1);
            }
        }
    }
}
