//! The records of `placement::split`, parsed: a part of the `View`.

use super::{ViewChange, parse, parse_with_revision, set};
use placement::key;
use placement::split::{self, FACTOR_MAX, Report, Split, Stage};
use std::collections::BTreeMap;
use wire::control::{Compare, KeyValue};
use wire::{NodeId, PoolId, Revision};

#[derive(Debug, Default)]
pub struct Splits {
    pub(crate) all: BTreeMap<PoolId, (Split, Revision)>,
    reports: BTreeMap<(PoolId, NodeId), Report>,
    pool_revisions: BTreeMap<PoolId, Revision>,
}

impl Splits {
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> ViewChange {
        match split::parse_key(name) {
            Some((pool, None)) => {
                let split = parse_with_revision(item).filter(|(split, _)| is_valid(split));
                set(&mut self.all, pool, split);
                ViewChange::Pool(pool)
            }
            Some((pool, Some(node))) => {
                set(&mut self.reports, (pool, node), item.and_then(parse));
                ViewChange::Other
            }
            None => ViewChange::Other,
        }
    }

    pub(crate) fn record_pool_revision(&mut self, pool: PoolId, item: Option<&KeyValue>) {
        set(&mut self.pool_revisions, pool, item.map(|item| item.mod_revision));
    }

    /// The splits in progress, each with the revision of its record.
    pub fn all(&self) -> impl Iterator<Item = (PoolId, Split, Revision)> + '_ {
        self.all.iter().map(|(pool, (split, revision))| (*pool, *split, *revision))
    }

    /// A pool's split, if one is in progress.
    pub fn of(&self, pool: PoolId) -> Option<Split> {
        self.all.get(&pool).map(|(split, _)| *split)
    }

    /// Whether no primary of this pool is to serve.
    pub fn is_pausing(&self, pool: PoolId) -> bool {
        self.of(pool).is_some_and(|split| split.stage == Stage::Pausing)
    }

    /// What a node has said last.
    pub fn report(&self, pool: PoolId, node: NodeId) -> Option<&Report> {
        self.reports.get(&(pool, node))
    }

    /// Holds until somebody writes the pool's record.
    pub fn pool_unchanged(&self, pool: PoolId) -> Compare {
        let revision = self.pool_revisions.get(&pool).copied().unwrap_or_default();
        Compare::ModRevision { key: key::pool(pool), revision }
    }
}

/// Whether a split multiplies the PGs by a whole factor within the bounds.
fn is_valid(split: &Split) -> bool {
    let Some(factor) = split.to.checked_div(split.from) else { return false };
    factor * split.from == split.to && (2..=FACTOR_MAX).contains(&factor)
}
