//! The records of `placement::split`, parsed: a part of the `View`.

use super::{Touched, parse};
use placement::key;
use placement::split::{self, FACTOR_MAX, Report, Split, Stage};
use std::collections::BTreeMap;
use wire::control::{Compare, KeyValue};
use wire::{NodeId, PoolId, Revision};

/// See the module.
#[derive(Debug, Default)]
pub struct Splits {
    pub(crate) all: BTreeMap<PoolId, (Split, Revision)>,
    reports: BTreeMap<(PoolId, NodeId), Report>,
    pool_revisions: BTreeMap<PoolId, Revision>,
}

impl Splits {
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Touched {
        match split::parse_key(name) {
            Some((pool, None)) => {
                let is_sound = |split: &Split| factor(split.from, split.to).is_some();
                let split = item.and_then(|item| Some((parse(item).filter(is_sound)?, item.mod_revision)));
                self.all.remove(&pool);
                self.all.extend(split.map(|split| (pool, split)));
                return Touched::Pool(pool);
            }
            Some((pool, Some(node))) => {
                self.reports.remove(&(pool, node));
                self.reports.extend(item.and_then(parse).map(|report| ((pool, node), report)));
            }
            None => {}
        }
        Touched::Other
    }

    pub(crate) fn pool_written(&mut self, pool: PoolId, item: Option<&KeyValue>) {
        self.pool_revisions.remove(&pool);
        self.pool_revisions.extend(item.map(|item| (pool, item.mod_revision)));
    }

    /// All that are not over, each with the revision of its record.
    pub fn all(&self) -> impl Iterator<Item = (PoolId, Split, Revision)> + '_ {
        self.all.iter().map(|(pool, (split, revision))| (*pool, *split, *revision))
    }

    /// That of a pool.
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

/// How many PGs each becomes, if one split can do that.
fn factor(from: u32, to: u32) -> Option<u32> {
    to.checked_div(from).filter(|factor| factor * from == to && (2..=FACTOR_MAX).contains(factor))
}
