//! Copies that return after their PGs have continued without them (`placement::absentee`).

use super::pg_record::PgSituation;
use crate::view::View;
use placement::PgRecord;
use wire::{NodeId, PgId, SliceId};

/// The PGs with an absentee on a node. The view's index does not have them once the absentee has been replaced.
pub(super) fn pgs_awaiting(view: &View, node: NodeId) -> impl Iterator<Item = PgId> {
    view.pgs().iter().filter_map(move |(pg, entry)| {
        let listed = entry.record.absentees.iter().map(|absentee| absentee.slice);
        let unlisted = view.troubles().absences(*pg).map(|(slice, _)| slice);
        let is_on_node = |slice| view.home(slice).is_some_and(|home| home.node == node);
        listed.chain(unlisted).any(is_on_node).then_some(*pg)
    })
}

/// The PGs with absentees that their records do not list.
pub(super) fn pgs_with_unlisted(view: &View) -> impl Iterator<Item = PgId> {
    view.troubles().late().keys().copied().filter(|pg| view.troubles().absences(*pg).next().is_some())
}

/// The record that lists an absentee again which is up, so that the next epoch compares it.
pub(super) fn with_returned(situation: &PgSituation<'_>, pg: PgId, old: &PgRecord) -> Option<PgRecord> {
    let view = situation.view;
    let has_returned = |slice: SliceId| {
        let is_usable = situation.is_up(slice) && !view.is_failing(slice) && !view.gone().has(slice);
        let takes_part = view.home(slice).is_some_and(|home| view.takes_part(home.node));
        let is_listed =
            old.absentee(slice).is_some() || old.acting.contains(&slice) || old.in_sync.contains(&slice);
        // Without a primary to compare it, a clash of positions would drop it again.
        let may_clash = situation.pool.code.is_some() && old.primary.is_none();
        is_usable && takes_part && !is_listed && !may_clash
    };
    let (slice, absence) = view.troubles().absences(pg).find(|(slice, _)| has_returned(*slice))?;

    let mut new = old.clone();
    new.recall_absentee(slice, absence);
    Some(new)
}
