//! Names and messages about the cluster's state that `status`, `explain`, `tasks` and plans share.

use super::ClusterState;
use crate::units::{ByteSize, Seconds};
use meta::pg::may_serve;
use meta::txn::counted;
use meta::txn::forecast::{FILL_BYTES_PER_SECOND, Forecast};
use meta::{names, outlook};
use placement::PgRecord;
use wire::{NodeId, PgId, SliceId};

impl ClusterState {
    pub fn node_name(&self, node: NodeId) -> String {
        names::node_name(&self.view, node)
    }

    pub fn slice_name(&self, slice: SliceId) -> String {
        names::slice_name(&self.view, slice)
    }

    pub fn recovery_outlook(&self, node: NodeId) -> String {
        outlook::recovery_outlook(&self.view, node)
    }

    pub fn vote_outlook(&self, node: NodeId) -> String {
        outlook::vote_outlook(&self.view, &self.roster, node)
    }

    /// Warns of what would stop serving if a node were stopped now. The list is empty if that is safe.
    pub fn stop_warnings(&self, node: NodeId) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.is_up(node) {
            return warnings;
        }

        let mut stopping = 0;
        let mut on_suspects = 0;
        for (pg, record) in self.pg_records().filter(|(pg, record)| self.pg_depends_on(*pg, record, node)) {
            if self.pg_depends_on(pg, &self.with_suspects_acting(record), node) {
                stopping += 1;
            } else {
                on_suspects += 1;
            }
        }

        if on_suspects > 0 {
            let pgs = counted(on_suspects, "PG depends", "PGs depend");
            warnings.push(format!("WARNING: while node {node} is stopped, {pgs} on a suspect disk"));
        }
        if stopping > 0 {
            warnings.push(format!(
                "WARNING: while node {node} is stopped, {} minimum and cannot \
                 serve",
                counted(stopping, "PG is below its", "PGs are below their")
            ));
        }

        let is_voting = self.roster.voters.contains(&node) && self.cannot_vote(node).is_none();
        if is_voting && !self.view.connectivity.is_excluded(node) && self.spare_voters() == 0 {
            warnings.push(format!(
                "WARNING: while node {node} is stopped, the metadata has no majority and nothing serves"
            ));
        }
        warnings
    }

    /// A member that has left only because it is suspect comes back rather than let its placement group stop.
    fn with_suspects_acting(&self, record: &PgRecord) -> PgRecord {
        let may_return = |slice: &&SliceId| {
            self.view.suspicion(**slice).is_some()
                && !self.view.is_emptied(**slice)
                && !record.acting.contains(slice)
        };
        let acting = record.acting.iter().chain(record.lapsed.iter().filter(may_return));
        PgRecord { acting: acting.copied().collect(), ..record.clone() }
    }

    /// Whether a placement group has an acting member on `node`, and could not serve without it.
    fn pg_depends_on(&self, pg: PgId, record: &PgRecord, node: NodeId) -> bool {
        if !record.acting.iter().any(|slice| self.is_slice_on(*slice, node)) {
            return false;
        }

        let acting = record.acting.iter().copied();
        let remaining: Vec<SliceId> =
            acting.filter(|slice| self.view.serves(*slice) && !self.is_slice_on(*slice, node)).collect();
        self.view.pools().get(&pg.pool).is_some_and(|pool| !may_serve(&remaining, record, pool))
    }
}

/// Says how much data is to be moved, and how long that takes.
pub fn describe_forecast(forecast: &Forecast) -> String {
    if forecast.copies == 0 {
        return "no data moves".to_owned();
    }

    let size = ByteSize(forecast.bytes);
    let time = Seconds(forecast.seconds.max(1));
    let rate = match forecast.limit_bytes_per_second {
        Some(limit) => format!("the recovery_rate of {}/s", ByteSize(limit)),
        None => format!("{}/s per disk", ByteSize(FILL_BYTES_PER_SECOND)),
    };
    format!(
        "{} to be made, about {size}: roughly {time} at {rate}",
        counted(forecast.copies, "copy of a PG is", "copies of PGs are")
    )
}
