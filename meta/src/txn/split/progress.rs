//! What a split that is in progress waits for.

use super::cancel_command;
use crate::txn::{counted, listed, plural};
use crate::view::View;
use placement::split::{Report, Split, Stage};
use placement::{PgRecord, Pool};
use std::fmt;
use wire::{NodeId, PgId, SliceId};

/// What keeps a split from its next stage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SplitBlocker {
    /// The metadata regions of these nodes lack room.
    Room(Vec<NodeId>),
    /// These PGs lack copies.
    Degraded(Vec<PgId>),
    /// These nodes count their objects for the new PGs.
    Counting(Vec<NodeId>),
    /// These nodes have yet to report.
    Reports(Vec<NodeId>),
    /// The primaries of these PGs may still serve.
    Primaries(Vec<PgId>),
    /// This many children have no record yet.
    Children(u32),
    /// The disks of these nodes have the old count.
    Catalogues(Vec<NodeId>),
}

impl SplitBlocker {
    /// Whether it is over soon, without anybody's help.
    pub fn is_brief(&self) -> bool {
        matches!(
            self,
            Self::Counting(_)
                | Self::Reports(_)
                | Self::Primaries(_)
                | Self::Children(_)
                | Self::Catalogues(_)
        )
    }
}

impl fmt::Display for SplitBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Room(nodes) => {
                write!(f, "room in the metadata region of {}", listed(nodes, "node", "nodes"))
            }
            Self::Degraded(pgs) => write!(
                f,
                "{} to have all {} copies",
                listed(pgs, "PG", "PGs"),
                plural(pgs.len(), "its", "their")
            ),
            Self::Counting(nodes) => {
                write!(f, "{} to count the objects of the new PGs", listed(nodes, "node", "nodes"))
            }
            Self::Reports(nodes) => write!(f, "a report from {}", listed(nodes, "node", "nodes")),
            Self::Primaries(pgs) => {
                write!(f, "the {} to stop", listed(pgs, "primary of PG", "primaries of PGs"))
            }
            Self::Children(count) => write!(f, "the records of {}", counted(*count, "new PG", "new PGs")),
            Self::Catalogues(nodes) => {
                write!(f, "{} to write the new number to disk", listed(nodes, "node", "nodes"))
            }
        }
    }
}

/// What a pool's split waits for, if anything.
pub fn wait_of(view: &View, pool: &Pool) -> Option<SplitBlocker> {
    let (split, revision) = *view.splits.all.get(&pool.id)?;

    if split.stage == Stage::Dividing {
        let missing = split.to.saturating_sub(view.pgs_of_pool(pool.id).count() as u32);
        if missing > 0 {
            return Some(SplitBlocker::Children(missing));
        }
        let nodes = nodes_where(view, pool, |report| report.is_none_or(|report| !report.has_count));
        return nodes.map(SplitBlocker::Catalogues);
    }

    if let Some(nodes) = nodes_where(view, pool, |report| report.is_some_and(|report| report.lacks_room)) {
        return Some(SplitBlocker::Room(nodes));
    }

    if split.stage == Stage::Waiting {
        if let Some(pgs) = parents_where(view, pool, split, |record| is_degraded(view, pool, record)) {
            return Some(SplitBlocker::Degraded(pgs));
        }
        if let Some(nodes) = nodes_where(view, pool, |report| report.is_some_and(|report| report.is_counting))
        {
            return Some(SplitBlocker::Counting(nodes));
        }
    } else if let Some(pgs) = parents_where(view, pool, split, |record| may_still_serve(view, record)) {
        return Some(SplitBlocker::Primaries(pgs));
    }

    nodes_where(view, pool, |report| report.is_none_or(|report| report.of != revision))
        .map(SplitBlocker::Reports)
}

fn non_empty<T>(items: impl Iterator<Item = T>) -> Option<Vec<T>> {
    let items: Vec<T> = items.collect();
    if items.is_empty() { None } else { Some(items) }
}

/// The live nodes whose report, or lack of one, matches.
fn nodes_where(view: &View, pool: &Pool, matches: impl Fn(Option<&Report>) -> bool) -> Option<Vec<NodeId>> {
    non_empty(view.live().keys().copied().filter(|node| matches(view.splits.report(pool.id, *node))))
}

/// The PGs to be split whose record matches, or that have none.
fn parents_where(
    view: &View,
    pool: &Pool,
    split: Split,
    matches: impl Fn(&PgRecord) -> bool,
) -> Option<Vec<PgId>> {
    let parents = (0..split.from).map(|index| PgId { pool: pool.id, index });
    non_empty(parents.filter(|pg| view.pgs().get(pg).is_none_or(|entry| matches(&entry.record))))
}

fn is_degraded(view: &View, pool: &Pool, record: &PgRecord) -> bool {
    let is_serving = |slice: &SliceId| record.acting.contains(slice) && view.serves(*slice);
    let complete = pool.scheme().count(record, record.in_sync.iter().copied().filter(is_serving));
    complete < usize::from(pool.copies) || !record.merging.is_empty()
}

fn may_still_serve(view: &View, record: &PgRecord) -> bool {
    record.primary.is_some()
        || record.primary_session.is_some_and(|session| view.node_of_session(session).is_some())
}

/// A split in a sentence that follows "pool NAME", and whether a person has to act.
pub fn describe(view: &View, pool: &Pool) -> Option<(String, bool)> {
    let Split { from, to, stage, attempts } = view.splits.of(pool.id)?;
    let mut text = format!("is being split from {from} into {to} PGs");
    let mut needs_help = stage == Stage::Waiting && attempts > 0;

    if let Some(wait) = wait_of(view, pool) {
        text += &format!(", and waits for {wait}");
        needs_help |= !wait.is_brief();
    }
    if stage != Stage::Dividing {
        if attempts > 0 {
            text +=
                &format!("; {} given up, and it tries again", counted(attempts, "pause was", "pauses were"));
        }
        text += &format!("; {} calls it off", cancel_command(pool));
    }
    Some((text, needs_help))
}
