//! The rule: which slices hold each PG of a pool.
//!
//! The result depends on the topology, the pool's rule and the previous assignment, on nothing else.
//! 1. Every place of the previous assignment that is still valid stays.
//! 2. Empty places go to slices that lack PGs, drawn in proportion to what they lack, so that any two
//!    slices share PGs and a lost slice is rebuilt by all others.
//! 3. Slices outside their bounds (`fair`) hand PGs on: those placed in step 2 until all are next to their share,
//!    or, where that is not to be had, within the tolerance; then, when someone is still outside it, any. A chain of
//!    hand-overs is tried when no direct one helps.
//!    Disks are levelled in the same way, where the cluster has a layout. Each pool keeps each disk next to its share, so
//!    the disks fill alike whatever the pools hold, and nothing moves as their contents change.
//! 4. `primary` chooses who comes first in each list.
//!
//! In a pool with `rails`, a place is valid only on its PG's rail. In a coded pool each place also has a position (`positions`).

use crate::balance::{Round, State};
use crate::positions::{PositionAssigner, Positions};
use crate::primary::Chooser;
use crate::records::map::PgRecord;
use crate::rule::{PlacementError, Rule};
use crate::topology::Topology;
use std::sync::Arc;
use wire::SliceId;
use wire::shard::Code;

/// Up to this many slices, all are looked at for each place. Beyond that a sample is, and searches stay near their start.
pub(crate) const SEARCHED_MAX: usize = 512;

/// An ordered list of slices for every PG of a pool: the first is the preferred primary.
///
/// `previous` is the last result for this pool (shorter, longer or empty is fine); what can stay stays.
pub fn assign(
    topology: &Topology,
    rule: &Rule,
    previous: &[Vec<SliceId>],
) -> Result<Vec<Vec<SliceId>>, PlacementError> {
    Ok(Assigner::new(Arc::new(topology.clone()), rule.clone(), previous.to_vec())?.finish())
}

/// Looks at places in one step of an assignment that shares a loop with others: well below a millisecond, so that even a
/// slow machine stays below the five that a step may take.
pub const LOOKS_PER_STEP: u64 = 20_000;

/// What an assignment does next.
enum Stage {
    /// Step 1, from this PG on.
    Keep(u32),
    /// Step 2, from this PG on.
    Fill(u32),
    /// A round of step 3.
    Rebalance(Round),
    /// Positions for the places that were filled, from this PG on.
    Deal(u32),
    /// Step 4.
    Primaries(Box<Chooser>),
}

/// `assign` in bounded steps, for pools with many PGs.
pub struct Assigner {
    state: State,
    stage: Stage,
    previous: Vec<Vec<SliceId>>,
}

impl Assigner {
    /// Takes what `assign` takes.
    pub fn new(
        topology: Arc<Topology>,
        rule: Rule,
        previous: Vec<Vec<SliceId>>,
    ) -> Result<Self, PlacementError> {
        let room = Arc::new(rule.room(&topology)?);
        Ok(Self { state: State::new(room, rule), stage: Stage::Keep(0), previous })
    }

    /// The same for a coded pool with these records, in order of their PGs. `all` has also the slices that may take nothing.
    /// The rule may ask for fewer members than the code has shards.
    pub fn coded<'a>(
        mut self,
        code: Code,
        all: &Topology,
        records: impl Iterator<Item = &'a PgRecord>,
    ) -> Self {
        self.state.dealer = Some(PositionAssigner::new(
            code,
            self.state.rule.clone(),
            self.state.spots().len(),
            all,
            records,
        ));
        self
    }

    /// The positions that go with the result, by PG; none in a replicated pool.
    pub fn positions(&self) -> Vec<Positions> {
        self.state.dealer.as_ref().map(|dealer| dealer.positions(self.state.spots())).unwrap_or_default()
    }

    /// All steps at once.
    pub fn finish(&mut self) -> Vec<Vec<SliceId>> {
        loop {
            if let Some(lists) = self.step(u64::MAX) {
                return lists;
            }
        }
    }

    /// The assignment that this one starts from.
    pub fn previous(&self) -> &[Vec<SliceId>] {
        &self.previous
    }

    /// Places looked at so far: what the work is counted in.
    pub fn looks(&self) -> u64 {
        self.state.looks()
    }

    /// Continues for about this many looks; the result when it is there.
    pub fn step(&mut self, looks: u64) -> Option<Vec<Vec<SliceId>>> {
        let until = self.state.looks().saturating_add(looks);
        while self.state.looks() < until {
            self.state.look(1);
            let count = self.state.rule.pg_count;
            match &mut self.stage {
                Stage::Keep(pg) if *pg < count => {
                    let list = self.previous.get(*pg as usize).map_or(&[][..], Vec::as_slice);
                    self.state.keep(*pg, list);
                    self.state.deal(*pg);
                    *pg += 1;
                }
                Stage::Keep(_) => self.stage = Stage::Fill(0),
                Stage::Fill(pg) if *pg < count => {
                    self.state.fill(*pg);
                    *pg += 1;
                }
                Stage::Fill(_) => self.begin(Round::FreshClose),
                Stage::Rebalance(_) if self.state.rebalance() => {}
                Stage::Rebalance(Round::FreshClose) => self.begin(Round::Fresh),
                Stage::Rebalance(Round::Fresh) => self.stage = Stage::Deal(0),
                Stage::Deal(pg) if *pg < count && self.state.dealer.is_some() => {
                    self.state.deal(*pg);
                    *pg += 1;
                }
                Stage::Deal(_) => {
                    self.state.is_dealt = true;
                    self.begin(Round::All);
                }
                Stage::Rebalance(Round::All) => {
                    let State { topology, members, dealer, .. } = &self.state;
                    let chooser = Chooser::new(topology.clone(), members, dealer.as_ref());
                    self.stage = Stage::Primaries(Box::new(chooser));
                }
                Stage::Primaries(chooser) => {
                    let looked = chooser.step(&self.state.rule, &mut self.state.members, &self.previous);
                    match looked {
                        Some(looked) => self.state.look(looked),
                        None => return Some(self.state.lists()),
                    }
                }
            }
        }
        None
    }

    fn begin(&mut self, round: Round) {
        self.state.begin(round);
        self.stage = Stage::Rebalance(round);
    }
}

/// A hand-over: from, to, which PG.
pub(crate) type PgTransfer = (usize, usize, u32);

/// The shortest chain of hand-overs from one of `sources` to a node for which `end` gives a rank, the
/// lowest rank among the equally short ones. `next` lists the nodes not yet `seen` that a node can hand
/// a PG to.
pub(crate) fn chain(
    nodes: usize,
    sources: &[usize],
    next: impl Fn(usize, &[bool]) -> Vec<(usize, u32)>,
    end: impl Fn(usize) -> Option<i64>,
) -> Option<Vec<PgTransfer>> {
    let mut seen = vec![false; nodes];
    let mut parent: Vec<Option<(usize, u32)>> = vec![None; nodes];
    let mut frontier = sources.to_vec();
    for &source in sources {
        *seen.get_mut(source)? = true;
    }
    while !frontier.is_empty() {
        let mut found: Vec<usize> = Vec::new();
        for node in std::mem::take(&mut frontier) {
            for (to, pg) in next(node, &seen) {
                *seen.get_mut(to)? = true;
                *parent.get_mut(to)? = Some((node, pg));
                found.push(to);
            }
        }
        if let Some(best) = found.iter().copied().filter_map(|n| Some((end(n)?, n))).min() {
            let mut path = Vec::new();
            let mut at = best.1;
            while let Some(&Some((from, pg))) = parent.get(at) {
                path.push((from, at, pg));
                at = from;
            }
            path.reverse();
            return Some(path);
        }
        frontier = found;
    }
    None
}
