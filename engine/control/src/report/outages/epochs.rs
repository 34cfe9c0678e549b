//! New epochs, and copies that are in sync again, summed up by their cause.
//!
//! A record does not say why it was written. The cause is read from how it differs from the one before, and from the map at that
//! moment: whatever made the director act has an earlier revision.

use super::OutageLine::{self, Info, Warning};
use crate::view::View;
use placement::PgRecord;
use std::collections::BTreeMap;
use thiserror::Error;
use wire::{Epoch, NodeId, PgId, SliceId};

/// Why a PG has a new epoch. The order is that of the lines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Error)]
enum EpochCause {
    #[error("node {0} is down")]
    Down(NodeId),
    #[error("node {0} is excluded")]
    Excluded(NodeId),
    #[error("a slice of node {0} has failed, or is failing")]
    Failed(NodeId),
    #[error("a member on node {0} is out of sync, or out of reach")]
    Lagging(NodeId),
    #[error("node {0} is stopping")]
    Stopping(NodeId),
    #[error("a member on node {0} joins")]
    Joined(NodeId),
    #[error("a member on node {0} is no longer needed")]
    Moved(NodeId),
    #[error("the primary is handed over")]
    HandOver,
    #[error("the pool is being split")]
    Split,
    #[error("the primary's node has registered again")]
    Restarted,
    #[error("a member has registered again or is given up, or the primary has asked for one")]
    Renewed,
    #[error("these placement groups are new in the map")]
    Created,
}

impl EpochCause {
    fn is_fault(self) -> bool {
        matches!(self, Self::Down(_) | Self::Excluded(_) | Self::Failed(_) | Self::Lagging(_))
    }
}

/// What has become of a PG since the last summary.
#[derive(Clone, Copy, Default)]
struct Outcome {
    epoch: Epoch,
    has_new_primary: bool,
    has_primary: bool,
}

#[derive(Default)]
pub(super) struct PgChanges {
    /// A PG has at most one entry under each cause.
    epochs: BTreeMap<EpochCause, BTreeMap<PgId, Outcome>>,
    /// How many copies on each node have come into sync.
    recovered: BTreeMap<NodeId, usize>,
}

fn missing_from<'a>(slices: &'a [SliceId], others: &'a [SliceId]) -> impl Iterator<Item = SliceId> + 'a {
    slices.iter().copied().filter(|slice| !others.contains(slice))
}

/// What the map holds against a member.
fn fault_of(view: &View, slice: SliceId) -> Option<EpochCause> {
    let node = view.home(slice)?.node;
    match view.live().get(&node) {
        None => Some(EpochCause::Down(node)),
        Some(live) if live.leaving => Some(EpochCause::Stopping(node)),
        Some(_) if view.connectivity.is_excluded(node) => Some(EpochCause::Excluded(node)),
        Some(_) if view.up(slice).is_none() || view.is_failing(slice) => Some(EpochCause::Failed(node)),
        Some(_) => None,
    }
}

fn cause_of(view: &View, pg: PgId, old: &PgRecord, new: &PgRecord) -> EpochCause {
    let node_of = |slice| view.home(slice).map(|home| home.node);
    let dropped = || missing_from(&old.acting, &new.acting);
    let deposed = old.primary.filter(|primary| new.primary != Some(*primary));
    if let Some(fault) = dropped().chain(deposed).find_map(|slice| fault_of(view, slice)) {
        return fault;
    }

    let is_wanted = |slice: &SliceId| new.target.contains(slice);
    let mut lagging = dropped().chain(missing_from(&old.in_sync, &new.in_sync)).filter(is_wanted);
    if let Some(node) = lagging.find_map(node_of) {
        return EpochCause::Lagging(node);
    }
    if let Some(node) = missing_from(&new.acting, &old.acting).find_map(node_of) {
        return EpochCause::Joined(node);
    }
    if let Some(node) = dropped().find_map(node_of) {
        return EpochCause::Moved(node);
    }

    let present_session =
        old.primary.and_then(|slice| view.live().get(&node_of(slice)?)).map(|live| live.session);
    if view.splits.of(pg.pool).is_some() {
        EpochCause::Split
    } else if old.primary_session.is_some() && old.primary_session != present_session {
        EpochCause::Restarted
    } else if new.primary != old.primary {
        EpochCause::HandOver
    } else {
        EpochCause::Renewed
    }
}

fn epoch_line(cause: EpochCause, pgs: &BTreeMap<PgId, Outcome>) -> Option<OutageLine> {
    let (first, Outcome { epoch, .. }) = pgs.iter().next()?;
    let stopped = pgs.values().filter(|outcome| !outcome.has_primary).count();
    let moved = pgs.values().filter(|outcome| outcome.has_primary && outcome.has_new_primary).count();

    let text = format!(
        "new epochs, because {cause} (PGs: {}, with another primary: {moved}, with none: {stopped}; PG {first} has epoch {epoch})",
        pgs.len()
    );
    Some(if cause.is_fault() { Warning(text) } else { Info(text) })
}

impl PgChanges {
    /// Takes the change of a PG's record that the view has just applied. Returns whether it will be logged.
    pub(super) fn add(&mut self, view: &View, pg: PgId) -> bool {
        let Some(new) = view.pgs().get(&pg).map(|entry| &entry.record) else { return false };
        let old = view.former_record();

        let mut is_news = false;
        let recovered = old.into_iter().flat_map(|old| missing_from(&new.in_sync, &old.in_sync));
        for home in recovered.filter_map(|slice| view.home(slice)) {
            *self.recovered.entry(home.node).or_default() += 1;
            is_news = true;
        }
        if old.is_some_and(|old| old.epoch == new.epoch) {
            return is_news;
        }

        let cause = old.map_or(EpochCause::Created, |old| cause_of(view, pg, old, new));
        let outcome = self.epochs.entry(cause).or_default().entry(pg).or_default();
        outcome.epoch = new.epoch;
        outcome.has_primary = new.primary.is_some();
        outcome.has_new_primary |= old.is_some_and(|old| old.primary != new.primary);
        true
    }

    pub(super) fn take_summary(&mut self) -> Vec<OutageLine> {
        let Self { epochs, recovered } = std::mem::take(self);
        let mut lines = Vec::from_iter(epochs.iter().filter_map(|(cause, pgs)| epoch_line(*cause, pgs)));
        for (node, count) in recovered {
            lines.push(Info(format!(
                "members on node {node} have been recovered, and are in sync (PGs: {count})"
            )));
        }
        lines
    }
}
