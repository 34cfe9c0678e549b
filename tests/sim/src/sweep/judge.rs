//! The sweep's judge: if a good copy exists anywhere, all acknowledged data comes back by itself. Otherwise the loss is reported,
//! and never read as data.

use super::allowance::Allowance;
use super::blocks::{self, Block, Role};
use super::script::{LIMIT_NS, OBJECT, REST_NS, Script};
use crate::world::Over;
use engine_control::txn::{disks::accept_disk, want_scrub};
use placement::trouble::{LOST, LostBlocks};
use placement::{Live, ScrubDepth, key};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How a case has ended rightly.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum CaseOutcome {
    /// All data is back, and the bad block is repaired or free.
    Whole,
    /// Like `Whole`, but writes that a drive had rolled back were missing until the only host that had them booted.
    Restored,
    /// Blocks without a good copy fail and are listed. All others are right.
    Listed,
    /// The only complete copy could not tell what it lacks. It was reported, and served again once a person had accepted that.
    Accepted,
}

impl Script {
    /// All hosts run again.
    pub(super) fn judge(&mut self, allowance: &Allowance, touched: &[Block]) -> Result<CaseOutcome, Over> {
        let unclean = self.wait_until_clean(allowance)?;
        if unclean.is_none() {
            self.scrub()?;
        }
        let in_use = blocks::of_slice(&self.world.cluster, self.victim);
        let is_in_use = |block: &&Block| in_use.contains(block) && block.role != Role::LogEnd;
        let still_bad = Vec::from_iter(
            touched.iter().filter(is_in_use).filter(|block| block.is_damaged(&self.world.cluster)),
        );

        self.read_all()?;
        let wrong = self.model.borrow().wrong.clone();
        self.require(wrong.is_empty(), || format!("the blocks {wrong:?} were read with other contents"))?;
        self.judge_nodes()?;
        if allowance.may_close && self.is_reported_as_failed() {
            return self.accept(allowance);
        }

        let failed = self.model.borrow().failed.clone();
        self.require(allowance.excuses(&failed), || {
            format!("the blocks {failed:?} fail despite a good copy: {unclean:?}")
        })?;
        if !failed.is_empty() {
            self.world.pass(REST_NS)?;
            return self.judge_list(&failed, allowance);
        }

        self.require(unclean.is_none(), || format!("the data is back, but {unclean:?}"))?;
        self.require(!self.is_reported_as_failed(), || {
            "the data is back, but the slice stays closed".to_owned()
        })?;
        self.require(still_bad.is_empty(), || {
            format!("bad blocks are still in use after a deep scrub: {still_bad:?}")
        })?;
        Ok(if self.model.borrow().was_stale { CaseOutcome::Restored } else { CaseOutcome::Whole })
    }

    /// Returns why the placement group has not become clean. It looks seldom, since decoding the map costs more than the cluster.
    fn wait_until_clean(&mut self, allowance: &Allowance) -> Result<Option<String>, Over> {
        // Where a loss is allowed, most runs would use up the whole limit.
        let limit = if allowance.is_nothing() { LIMIT_NS } else { LIMIT_NS / 5 };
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

    fn judge_list(&mut self, failed: &BTreeSet<u64>, allowance: &Allowance) -> Result<CaseOutcome, Over> {
        let records: Vec<(String, LostBlocks)> = self.world.cluster.board.borrow().decode(LOST);
        // An object without enough shards fails as a whole, and the list has those of its blocks that nobody has.
        let is_listed = |block: &u64| {
            let by_object = allowance.covers_object_of(*block);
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
    fn accept(&mut self, allowance: &Allowance) -> Result<CaseOutcome, Over> {
        let disk = self.world.cluster.nodes[self.victim].layouts[0].disk;
        self.world.change("acceptance", |keys| Ok(accept_disk(keys, disk)?.1))?;
        if allowance.needs_restart {
            self.restart_victim()?;
        }
        let unclean = self.wait_until_clean(allowance)?;

        self.read_all()?;
        let model = self.model.take();
        self.require(allowance.excuses(&model.failed) && allowance.may_give_up(&model.wrong), || {
            format!(
                "after the acceptance the blocks {:?} fail, and {:?} are others",
                model.failed, model.wrong
            )
        })?;

        // The fault may have taken data too, which is then judged as without an acceptance.
        if model.failed.is_empty() {
            self.require(unclean.is_none(), || format!("the loss is accepted, but {unclean:?}"))?;
        } else {
            self.world.pass(REST_NS)?;
            self.judge_list(&model.failed, allowance)?;
        }
        Ok(CaseOutcome::Accepted)
    }
}
