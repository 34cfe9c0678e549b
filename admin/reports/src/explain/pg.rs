//! `explain pg`: where placement groups have their copies, and why they are not clean.

use super::Explainer;
use admin_cluster::Error;
use admin_cluster::state::ClusterState;
use meta::healing::vacancies;
use meta::placing::fits;
use meta::problems::{Problem, ProblemKind, Scope, too_few_domains_advice};
use meta::txn::disks::slices_of;
use meta::txn::{plural, quoted, some_of};
use placement::{PgRecord, PgWord, Pool, Topology};
use std::collections::{BTreeMap, BTreeSet};
use wire::{NodeId, PgId, SliceId};

impl Explainer<'_> {
    pub(super) fn explain_all_pgs(&mut self) {
        let state = self.state;
        let mut pgs: BTreeSet<PgId> = state.expected_pgs().collect();
        pgs.extend(state.view.pgs().keys());

        self.report_pg_health(&pgs);
        self.report_lost_blocks(state.view.pgs().keys().copied());
        self.report_problems(|problem| problem.kind == ProblemKind::ScrubOverdue);
    }

    pub(super) fn explain_pg(&mut self, id: PgId) -> Result<(), Error> {
        let state = self.state;
        let pg = PgContext::find(state, id).ok_or_else(|| Error::not_found("placement group", id))?;

        self.report(format!(
            "PG {id} of pool {} is {}. It wants {}, and serves with {}:",
            pg.pool.name,
            state.pg_state(id, pg.record),
            pg.pool.kept(),
            pg.pool.min_copies
        ));
        for slice in pg.record.slices() {
            self.report(format!("  {}: {}", state.slice_name(slice), pg.describe_member(slice)));
        }

        let images = state.keys.images_in(&state.view, &[id])?;
        self.report(format!("images with parts there: {}", some_of(&images)));

        self.report_pg_health(&[id].into());
        self.report_lost_blocks([id]);
        Ok(())
    }

    /// Reports how many of these placement groups are clean, and groups the others by cause.
    pub(super) fn report_pg_health(&mut self, pgs: &BTreeSet<PgId>) {
        let state = self.state;
        let view = &state.view;
        let usable = view.room();

        let mut clean = 0;
        let mut pgs_by_cause: BTreeMap<String, Vec<PgId>> = BTreeMap::new();
        let mut down_nodes = BTreeSet::new();
        for pg in pgs.iter().filter_map(|id| PgContext::find(state, *id)) {
            if pg.is_healthy() {
                clean += 1;
                continue;
            }

            for cause in self.diagnose_pg(&pg, &usable) {
                pgs_by_cause.entry(cause).or_default().push(pg.id);
            }
            let homes = pg.record.slices().into_iter().filter_map(|slice| view.home(slice));
            down_nodes.extend(homes.map(|home| home.node).filter(|node| !state.is_up(*node)));
        }

        let unplaced: Vec<PgId> = pgs.iter().copied().filter(|pg| !view.pgs().contains_key(pg)).collect();
        if !unplaced.is_empty() {
            pgs_by_cause.insert("NOT SERVING: they have not been placed yet".to_owned(), unplaced);
            self.advise("`drystone status` says what the cluster waits for");
        }

        for pool in view.pools().values().filter(|pool| pgs.iter().any(|pg| pg.pool == pool.id)) {
            if let Some((progress, _)) = meta::split::describe(view, pool) {
                self.report(format!("pool {} {progress}", pool.name));
            }
        }
        self.report(describe_clean_count(clean, pgs.len()));
        for (cause, affected) in &pgs_by_cause {
            self.report(format!("{cause}: PG {}", some_of(affected)));
        }
        for node in down_nodes {
            self.report(format!("{}: {}", state.node_name(node), state.recovery_outlook(node)));
        }
    }

    /// Reports the images that have lost blocks in these placement groups.
    fn report_lost_blocks(&mut self, pgs: impl IntoIterator<Item = PgId>) {
        let losses = pgs.into_iter().filter_map(|pg| self.state.view.troubles().lost(pg));
        let images: BTreeSet<Scope> =
            losses.flat_map(|lost| &lost.objects).map(|object| Scope::Image(object.image)).collect();

        self.report_problems(|problem| {
            problem.kind == ProblemKind::LostBlocks && images.contains(&problem.subject.scope)
        });
    }

    /// Returns the reasons why a placement group is not clean, and adds the advice for them.
    fn diagnose_pg(&mut self, pg: &PgContext, usable: &Topology) -> BTreeSet<String> {
        let view = &self.state.view;
        if pg.is(PgWord::Unfound) && view.troubles().lost(pg.id).is_none_or(|lost| lost.more) {
            self.advise(format!(
                "`drystone pg scrub --deep {}` finds its lost blocks; its primary's log names them all",
                pg.id
            ));
        }

        let mut causes = BTreeSet::new();
        for slice in pg.record.slices() {
            // An excluded node that counts as down may be running, so nobody is told to start or remove it.
            let is_only_cause = |node: &NodeId| view.serves(slice) || !self.state.is_up(*node);

            if let Some(node) = self.excluded_home(slice).filter(is_only_cause) {
                causes.insert(format!("{} is excluded", self.state.node_name(node)));
                self.advise(format!("repair its network: `drystone explain node {node}` has the evidence"));
            } else if !view.serves(slice) {
                causes.insert(self.diagnose_down_slice(slice));
            } else if pg.is_suspect(slice) {
                causes.insert(format!("the disk of {} is suspect", self.state.slice_name(slice)));
                self.advise("wait until the suspect disk is tried again, or replace it: `drystone status` has the reason");
            }
        }
        causes.extend(self.diagnose_unfound(pg));

        // These causes speak of copies, and the scheme rewords them for a pool that has shards.
        let mut generic_causes = Vec::new();
        generic_causes.extend(self.diagnose_availability(pg));
        generic_causes.extend(self.diagnose_placement(pg, usable));
        generic_causes.extend(self.diagnose_recovery(pg));
        generic_causes.extend(self.diagnose_flags(pg));
        for cause in generic_causes {
            causes.insert(pg.pool.scheme().worded(cause));
        }

        if causes.is_empty() {
            let cause = if pg.is_coded() {
                "shards are being compared"
            } else {
                "copies are being compared and made equal"
            };
            causes.insert(cause.to_owned());
        }
        causes
    }

    fn excluded_home(&self, slice: SliceId) -> Option<NodeId> {
        let view = &self.state.view;
        Some(view.home(slice)?.node).filter(|node| view.connectivity.is_excluded(*node))
    }

    fn diagnose_unfound(&mut self, pg: &PgContext) -> Vec<String> {
        let mut causes = Vec::new();

        if self.state.has_unfound(pg.id, pg.record) {
            let sources = self.state.unreachable_sources(pg.record);
            if !sources.is_empty() {
                causes.push(format!("{} may still have what is missing", some_of(&sources)));
                self.advise(format!("bring back {} before anything is given up", some_of(&sources)));
            }
        }

        if self.state.awaits_consent(pg.id) {
            let cause = "too few disks have the same version of some objects: disks were lost, or have gone \
                         back in time (they were restored from a backup, or have lost writes)";
            causes.push(cause.to_owned());
            self.advise(format!(
                "if no disk can supply them, give up the blocks that cannot be decoded: \
                 `drystone pg accept {} --accept-data-loss`",
                pg.id
            ));
        }
        causes
    }

    fn diagnose_availability(&mut self, pg: &PgContext) -> Option<&'static str> {
        if !self.state.has_enough_sources(pg.id, pg.record) {
            if pg.is_coded() {
                return Some("NOT SERVING: too few complete shards are up to decode it");
            }
            return Some("NOT SERVING: no complete copy is up");
        }

        let scheme = pg.pool.scheme();
        if scheme.count(pg.record, pg.serving_slices()) < usize::from(pg.pool.min_copies) {
            self.advise(format!(
                "to serve with fewer, at the risk of new writes: `drystone pool set {} --min-copies {}`",
                quoted(&pg.pool.name),
                scheme.needed()
            ));
            return Some("NOT SERVING: fewer copies are up than the pool's minimum");
        }

        if !pg.is(PgWord::Active) && self.state.view.connectivity.verdict().partitioned_pgs > 0 {
            self.advise("repair the network: `drystone status` names the links that are cut");
            return Some("NOT SERVING: no member reaches enough of the others");
        }
        if !pg.is(PgWord::Active) {
            return Some(
                "a primary is taking over, which takes a moment unless it cannot reach the other members",
            );
        }
        None
    }

    /// Finds what keeps the copies from their proper places.
    fn diagnose_placement(&mut self, pg: &PgContext, usable: &Topology) -> Vec<&'static str> {
        let PgRecord { target, acting, .. } = pg.record;
        let mut causes = Vec::new();

        let has_unreached_target = pg
            .serving_slices()
            .filter(|slice| self.excluded_home(*slice).is_none())
            .any(|slice| target.contains(&slice) && !acting.contains(&slice) && !pg.is_suspect(slice));
        let is_steady = acting.iter().all(|slice| self.state.view.serves(*slice));
        if pg.is(PgWord::Active) && is_steady && has_unreached_target {
            causes.push("the primary has not reached a copy that is up");
            self.advise("look at the network: `drystone status --links`");
        }

        let keeps_suspect = target.iter().any(|slice| pg.is_suspect(*slice));
        if !keeps_suspect && fits(usable, pg.pool).is_err() {
            causes.push("the pool has too few failure domains for its copies");
            self.advise(too_few_domains_advice(usable, pg.pool));
        }

        let waits_for_space = |problem: &&Problem| {
            problem.kind == ProblemKind::RecoveryTooFull && problem.subject.scope == Scope::Pool(pg.pool.id)
        };
        if vacancies(&self.state.view, usable, pg.pool, pg.record) > 0
            && let Some(problem) = self.problems.iter().find(waits_for_space)
        {
            causes.push("a missing copy is not made, because it would take the room that clients need");
            self.advise(&problem.remedy);
        }

        let has_misplaced_copy = acting.iter().any(|slice| !target.contains(slice));
        if has_misplaced_copy && self.state.view.holdings().unconfirmed().is_some() {
            causes.push("no copy leaves its disk until the restored metadata is confirmed");
            self.advise("check the images, and then `drystone meta confirm`");
        }
        causes
    }

    fn diagnose_recovery(&mut self, pg: &PgContext) -> Option<&'static str> {
        if self.state.view.troubles().late_copies(pg.id).any(|copy| !copy.kept.is_empty()) {
            self.advise("decide the conflict: `drystone pg resolve --dry-run` shows the choices");
            return Some("a late copy keeps forgotten writes, and stays incomplete until you decide");
        }

        let has_incomplete_member = pg.record.acting.iter().any(|slice| !pg.record.in_sync.contains(slice));
        if !pg.is(PgWord::Active) || !has_incomplete_member {
            return None;
        }

        let settings = self.state.view.settings();
        let is_degraded = self.state.missing_copies(pg.id, pg.record) > 0;
        if is_degraded && settings.norecover {
            self.advise("`drystone unset norecover`");
            Some("recovery is paused")
        } else if is_degraded {
            Some("a missing copy is being made")
        } else if settings.norebalance {
            self.advise("`drystone unset norebalance`");
            Some("rebalancing is paused")
        } else {
            Some("all copies are there, and one is being moved")
        }
    }

    /// Explains the flags in the state that the primary reports.
    fn diagnose_flags(&mut self, pg: &PgContext) -> Vec<&'static str> {
        let mut causes = Vec::new();
        if pg.is(PgWord::TooFull) {
            causes.push(
                "the slice for a new copy has reached backfillfull, or that of a returning one is full",
            );
            self.advise("make room: `drystone explain full`");
        }
        if pg.is(PgWord::Inconsistent) {
            causes.push("some copies are bad or differ, and are repaired where the right one can be told");
            if !pg.is_coded() {
                self.advise("if the primary logs that no copy has a majority, write those blocks again");
            }
        }
        if pg.is(PgWord::Unfound) {
            if meta::problems::awaits_shards(&self.state.view, pg.id) {
                causes.push("some objects cannot be decoded, and requests for them wait for a missing disk");
            } else if pg.is_coded() {
                causes.push("some blocks have too few good shards, and reading them fails");
            } else {
                causes.push("some blocks have no good copy, and reading them fails");
            }
        }
        causes
    }

    /// Returns the reason why a slice does not serve, and adds the advice for it.
    fn diagnose_down_slice(&mut self, slice: SliceId) -> String {
        let state = self.state;
        let view = &state.view;
        let recorded_node = state.view.disk_record_of(slice).map(|disk| disk.node);
        let Some(node) = view.home(slice).map(|home| home.node).or(recorded_node) else {
            return format!("slice {slice} is unknown");
        };
        let node_name = state.node_name(node);
        let has_slice = |disk| slices_of(view, disk).any(|candidate| candidate == slice);

        let statuses = state.disks();
        if let Some(damaged) = statuses.iter().find(|status| status.is_damaged() && has_slice(status.disk)) {
            self.advise_rescue(slices_of(view, damaged.disk));
            self.advise(damaged.damage_advice());
            return format!("the log or the index of {} is damaged", damaged.name());
        }

        if view.is_opening(slice) {
            self.advise(format!(
                "wait until node {node} has opened its disks: `drystone status` shows the progress"
            ));
            return format!("a disk of {node_name} is being opened");
        }

        // A disk is given up as a whole, so any of its slices can make the flag necessary.
        let disk = view.disks_of(node).find(|disk| has_slice(*disk));
        let disk_slices = disk.into_iter().flat_map(|disk| slices_of(view, disk));
        let given_up: Vec<SliceId> = disk_slices.chain([slice]).collect();
        self.advise_rescue(given_up.iter().copied());

        let flag = self.data_loss_flag(given_up.into_iter());
        let uuid = disk.map(|disk| disk.to_string()).unwrap_or_default();
        let is_irreplaceable = self.irreplaceable.contains(&slice);

        if view.gone().has(slice) {
            if is_irreplaceable {
                self.advise(format!("if no other copy comes back: `drystone disk retire {uuid}{flag}`"));
            }
            return format!("a disk of {node_name} was retired");
        }

        if !state.is_up(node) {
            if is_irreplaceable || view.nodes().contains_key(&node) {
                let flag = if is_irreplaceable { flag } else { self.data_loss_flag_for_node(node) };
                self.advise(format!(
                    "start node {node}; if it is lost for good: `drystone node rm {node}{flag}`"
                ));
            }
            return format!("{node_name} is down");
        }

        let behind_ssd = statuses.iter().find(|status| Some(status.disk) == disk && status.behind.is_some());
        if let Some(status) = behind_ssd {
            self.advise(status.remedy(flag));
            if let Some(ssd) = status.blamed_ssd {
                return format!("SSD {ssd} of {node_name} does not serve");
            }
        } else {
            self.advise(format!(
                "put disk {uuid} of node {node} back, or there: `drystone disk replace {uuid} NEW{flag}`"
            ));
        }
        format!("a disk of {node_name} does not serve")
    }
}

fn describe_clean_count(clean: usize, total: usize) -> String {
    match (clean, total) {
        (_, 0) => "there are no PGs".to_owned(),
        (0, 1) => "the PG is not clean".to_owned(),
        (_, 1) => "the PG is clean".to_owned(),
        (0, _) => format!("none of the {total} PGs is clean"),
        _ if clean == total => format!("all {total} PGs are clean"),
        _ => format!("{clean} of the {total} PGs {} clean", plural(clean, "is", "are")),
    }
}

/// A placement group with its record and its pool.
struct PgContext<'a> {
    state: &'a ClusterState,
    id: PgId,
    record: &'a PgRecord,
    pool: &'a Pool,
}

impl<'a> PgContext<'a> {
    fn find(state: &'a ClusterState, id: PgId) -> Option<Self> {
        let record = &state.view.pgs().get(&id)?.record;
        let pool = state.view.pools().get(&id.pool)?;
        Some(Self { state, id, record, pool })
    }

    fn is(&self, flag: PgWord) -> bool {
        self.state.pg_is(self.id, self.record, flag)
    }

    fn is_suspect(&self, slice: SliceId) -> bool {
        self.state.view.suspicion(slice).is_some()
    }

    fn is_coded(&self) -> bool {
        self.pool.code.is_some()
    }

    /// Whether the placement group is clean, and there is nothing else to say of it.
    fn is_healthy(&self) -> bool {
        let Self { state, id, record, pool } = *self;
        state.is_clean(id, record)
            && PgWord::parse(state.pg_state(id, record)).eq(PgWord::HEALTHY)
            && record.is_whole(pool.copies)
            && !(self.is_coded() && state.has_unfound(id, record))
    }

    fn serving_slices(&self) -> impl Iterator<Item = SliceId> {
        self.record.slices().into_iter().filter(|slice| self.state.view.serves(*slice))
    }

    fn describe_member(&self, slice: SliceId) -> String {
        let mut parts = Vec::new();
        if let Some(shard) = self.pool.scheme().shard(self.record, slice) {
            let role = if shard.is_parity() { "parity" } else { "data" };
            parts.push(format!("shard {} ({role})", shard.position().0));
        }
        if self.record.primary == Some(slice) {
            parts.push("primary".to_owned());
        }

        let completeness = if self.record.in_sync.contains(&slice) { "complete" } else { "incomplete" };
        parts.push(completeness.to_owned());

        if !self.state.view.serves(slice) {
            parts.push("not up".to_owned());
        }
        if !self.record.target.contains(&slice) {
            parts.push("to be replaced".to_owned());
        }
        parts.join(", ")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use meta::txn::Keys;
    use placement::connectivity::{Exclusion, NETWORK_VERDICT};
    use placement::{Live, key};
    use serde_json::{Value, json};
    use wire::control::{MetaRequest, Write};
    use wire::{NodeId, PoolId, SessionId};

    /// Three copies on three hosts, of which the third has left because its disk is slow.
    fn with_slow_disk() -> Vec<(String, Value)> {
        let pool = json!({"id": 1, "name": "p", "copies": 3, "min_copies": 2, "pg_count": 1});
        let record =
            json!({"epoch": 2, "target": [1, 2, 3], "acting": [1, 2], "in_sync": [1, 2], "lapsed": [3]});
        let mut items =
            vec![(key::pool(PoolId(1)), pool), (key::pg(PgId { pool: PoolId(1), index: 0 }), record)];

        for id in 1..=3 {
            let disk = json!({"uuid": format!("{id:032x}"), "slices": [{"id": id, "core": 0, "size_bytes": 1 << 30}]});
            let node = json!({"id": id, "host": format!("h{id}"), "control": "127.0.0.1:9", "cores": ["127.0.0.1:9"], "disks": [disk]});
            let slow = Vec::from_iter((id == 3).then_some(SliceId(id)));
            let live = Live { session: SessionId(id), failing: slow.clone(), slow, ..Live::default() };
            items.extend([(key::node(NodeId(id)), node), (key::live(NodeId(id)), json!(live))]);
        }
        items
    }

    fn state_of(items: Vec<(String, Value)>) -> ClusterState {
        let writes =
            items.into_iter().map(|(key, value)| Write::Put { key, value: value.to_string(), lease: None });
        let keys =
            Keys::default().after(&MetaRequest::Txn { compares: Vec::new(), writes: writes.collect() });
        ClusterState::from_keys(keys, Default::default()).unwrap()
    }

    fn explained(state: &ClusterState) -> Explainer<'_> {
        let mut explainer = Explainer {
            state,
            problems: &[],
            irreplaceable: Default::default(),
            findings: Default::default(),
            advice: Default::default(),
            stop: None,
        };
        explainer.explain_all_pgs();
        explainer
    }

    #[test]
    fn an_excluded_node_without_a_lease_is_not_taken_for_a_dead_one() {
        let mut items = with_slow_disk();
        items.retain(|(name, _)| *name != key::live(NodeId(3)));
        let verdict = json!({"excluded": {"3": Exclusion::default()}});
        items.push((NETWORK_VERDICT.to_owned(), verdict));

        let state = state_of(items);
        let explainer = explained(&state);
        assert!(explainer.findings.concat().contains("is excluded"), "{:?}", explainer.findings);
        assert!(!format!("{:?}", explainer.advice).contains("node rm"), "{:?}", explainer.advice);
    }

    #[test]
    fn a_suspect_disk_is_named_as_the_cause_and_counts_as_a_reserve() {
        let state = &state_of(with_slow_disk());

        let findings = explained(state).findings.concat();
        assert!(findings.contains("is suspect") && !findings.contains("failure domains"), "{findings}");
        assert_eq!(
            state.stop_warnings(NodeId(1)),
            ["WARNING: while node 1 is stopped, 1 PG depends on a suspect disk"]
        );
    }
}
