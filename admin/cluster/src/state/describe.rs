//! Names and messages about the cluster's state that `status`, `explain`, `tasks` and plans share.

use super::ClusterState;
use crate::units::{ByteSize, Seconds};
use meta::txn::counted;
use meta::txn::forecast::{FILL_BYTES_PER_SECOND, Forecast};
use meta::what_if::StopImpact;
use meta::{names, outlook};
use wire::{NodeId, SliceId};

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

    /// What follows if a node is stopped now; `None` if it is down.
    pub fn stop_impact(&self, node: NodeId) -> Option<StopImpact> {
        self.is_up(node).then(|| StopImpact::of(&self.view, &self.roster, node))
    }

    /// Warns of what would stop serving if a node were stopped now. The list is empty if that is safe.
    pub fn stop_warnings(&self, node: NodeId) -> Vec<String> {
        let Some(impact) = self.stop_impact(node) else { return Vec::new() };
        let StopImpact { stopped, on_suspects, loses_majority, needs_unreliable_node, .. } = impact;

        let mut effects = Vec::new();
        if on_suspects > 0 {
            effects.push(format!("{} on a suspect disk", counted(on_suspects, "PG depends", "PGs depend")));
        }
        if stopped > 0 {
            let pgs = counted(stopped, "PG is below its", "PGs are below their");
            effects.push(format!("{pgs} minimum and cannot serve"));
        }
        if needs_unreliable_node {
            effects.push(
                "clients depend on an excluded node whose links hardly work, and mostly wait".to_owned(),
            );
        }
        if loses_majority {
            effects.push("the metadata has no majority and nothing serves".to_owned());
        }
        effects.iter().map(|effect| format!("WARNING: while node {node} is stopped, {effect}")).collect()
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
