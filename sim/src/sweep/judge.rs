//! The sweep's judge: if a good copy exists anywhere, all acknowledged data comes back by itself. Otherwise the loss is reported,
//! and never read as data.
//!
//! What may be lost follows from the case alone, not from anything that the cluster says.

use super::blocks::{self, Role};
use super::script::{LATE_WRITES, LIMIT_NS, OBJECT, REST_NS, ROWS, Script};
use super::{Absence, Case, Layout};
use crate::world::Over;
use engine_control::txn::{disks::accept_disk, want_scrub};
use placement::trouble::{LOST, LostBlocks};
use placement::{Live, ScrubDepth, key};
use sim_env::disk::Damage;
use std::collections::BTreeSet;

/// How a case has ended rightly.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CaseOutcome {
    /// All data is back, and the bad block is repaired or free.
    Whole,
    /// Blocks without a good copy fail and are listed. All others are right.
    Listed,
    /// The only complete copy could not tell what it lacks. It was reported, and served again once a person had accepted that.
    Accepted,
}

/// What a case may cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Allowance {
    Nothing,
    /// One block, or one row of a code.
    Row,
    /// The objects that changed while a shard was away.
    LateObjects,
    /// The slice stays closed until a person decides.
    Slice,
}

impl Case {
    fn allowance(self) -> Allowance {
        let absent = u8::from(self.scene.absence != Absence::None);
        if self.scene.layout.redundancy() > absent {
            return Allowance::Nothing;
        }

        let is_reopened = self.scene.boot_order.is_some();
        let is_coded = self.scene.layout == Layout::Coded;
        match self.block.role {
            Role::Data => Allowance::Row,
            Role::BareIndex if is_reopened && is_coded => Allowance::LateObjects,
            Role::BareIndex if is_reopened => Allowance::Slice,
            // Nobody knows whether it held a commit.
            Role::LogEnd if is_reopened && !is_coded && self.damage == Damage::Unreadable => Allowance::Slice,
            _ => Allowance::Nothing,
        }
    }

    /// Whether just these blocks may be without a good copy.
    fn excuses(self, failed: &BTreeSet<u64>) -> bool {
        let allowance = self.allowance();
        let unit_of = |block: &u64| match allowance {
            Allowance::LateObjects => block / OBJECT,
            _ if self.scene.layout == Layout::Coded => block / OBJECT * OBJECT + block % ROWS,
            _ => *block,
        };
        let units: BTreeSet<u64> = failed.iter().map(unit_of).collect();
        let are_late = units.is_subset(&LATE_WRITES.iter().map(unit_of).collect());

        match allowance {
            Allowance::Nothing | Allowance::Slice => units.is_empty(),
            Allowance::Row => units.len() <= 1 && (are_late || self.scene.layout.redundancy() == 0),
            Allowance::LateObjects => are_late,
        }
    }
}

impl Script {
    /// All hosts run again.
    pub(super) fn judge(&mut self, case: Case) -> Result<CaseOutcome, Over> {
        let unclean = self.wait_until_clean(case)?;
        if unclean.is_none() {
            self.scrub()?;
        }
        let in_use = blocks::of_slice(&self.world.cluster, self.victim);
        let is_in_use = in_use.contains(&case.block) && case.block.role != Role::LogEnd;
        let is_bad =
            self.world.cluster.universe.disks[case.block.disk].damaged_blocks().contains(&case.block.number);

        self.read_all()?;
        let wrong = self.model.borrow().wrong.clone();
        self.require(wrong.is_empty(), || format!("the blocks {wrong:?} were read with other contents"))?;
        self.judge_nodes()?;
        if case.allowance() == Allowance::Slice && self.is_reported_as_failed() {
            return self.accept(case);
        }

        let failed = self.model.borrow().failed.clone();
        self.require(case.excuses(&failed), || {
            format!("the blocks {failed:?} fail despite a good copy: {unclean:?}")
        })?;
        if !failed.is_empty() {
            self.world.pass(REST_NS)?;
            return self.judge_list(&failed, case);
        }

        self.require(unclean.is_none(), || format!("the data is back, but {unclean:?}"))?;
        self.require(!self.is_reported_as_failed(), || {
            "the data is back, but the slice stays closed".to_owned()
        })?;
        self.require(!(is_in_use && is_bad), || {
            "the bad block is still in use after a deep scrub".to_owned()
        })?;
        Ok(CaseOutcome::Whole)
    }

    /// Returns why the placement group has not become clean. It looks seldom, since decoding the map costs more than the cluster.
    fn wait_until_clean(&mut self, case: Case) -> Result<Option<String>, Over> {
        // Where a loss is allowed, most runs would use up the whole limit.
        let limit = if case.allowance() == Allowance::Nothing { LIMIT_NS } else { LIMIT_NS / 5 };
        let end = self.world.cluster.universe.now + limit;
        while (self.world.unclean().is_some() || self.is_reported_as_failed())
            && self.world.cluster.universe.now < end
        {
            self.world.pass(REST_NS)?;
        }
        Ok(self.world.unclean())
    }

    fn scrub(&mut self) -> Result<(), Over> {
        let pg = self.world.cluster.board.borrow().pgs()[0].0;
        self.world.change("request for a scrub", |keys| want_scrub(keys, pg, ScrubDepth::Deep))?;
        self.world.until(LIMIT_NS, "the scrub", |cluster| cluster.board.borrow().unscrubbed())?;
        self.world.pass(REST_NS)
    }

    fn live(&self) -> Vec<(String, Live)> {
        self.world.cluster.board.borrow().decode(key::LIVE)
    }

    fn is_reported_as_failed(&self) -> bool {
        self.live().iter().any(|(_, live)| live.failed.contains(&self.slice_of(self.victim)))
    }

    fn judge_nodes(&mut self) -> Result<(), Over> {
        let live = self.live();
        let all_are_back = live.len() == self.world.cluster.nodes.len()
            && live.iter().all(|(_, live)| live.cannot_vote.is_none());
        self.require(all_are_back, || format!("a node is down, or does not vote: {live:?}"))
    }

    fn judge_list(&mut self, failed: &BTreeSet<u64>, case: Case) -> Result<CaseOutcome, Over> {
        let records: Vec<(String, LostBlocks)> = self.world.cluster.board.borrow().decode(LOST);
        // An object without enough shards fails as a whole, and the list has those of its blocks that nobody has.
        let by_object = case.allowance() == Allowance::LateObjects;
        let is_listed = |block: &u64| {
            let mut objects = records.iter().flat_map(|(_, lost)| &lost.objects);
            objects.any(|lost| {
                lost.index == block / OBJECT && (by_object || lost.blocks >> (block % OBJECT) & 1 == 1)
            })
        };

        self.require(failed.iter().all(is_listed), || {
            format!("the blocks {failed:?} fail, and listed is {records:?}")
        })?;
        Ok(CaseOutcome::Listed)
    }

    /// A person gives up what the slice lacks. That must be no more than what nobody else has.
    fn accept(&mut self, case: Case) -> Result<CaseOutcome, Over> {
        let disk = self.world.cluster.nodes[self.victim].layouts[0].disk;
        self.world.change("acceptance", |keys| Ok(accept_disk(keys, disk)?.1))?;
        let unclean = self.wait_until_clean(case)?;
        self.require(unclean.is_none(), || format!("the loss is accepted, but {unclean:?}"))?;

        self.read_all()?;
        let model = self.model.take();
        let is_given_up = |block: &u64| {
            case.block.role == Role::BareIndex
                && (case.scene.layout.redundancy() == 0 || LATE_WRITES.contains(block))
        };
        self.require(model.failed.is_empty() && model.wrong.iter().all(is_given_up), || {
            format!(
                "after the acceptance the blocks {:?} fail, and {:?} are others",
                model.failed, model.wrong
            )
        })?;
        Ok(CaseOutcome::Accepted)
    }
}
