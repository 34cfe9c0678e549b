//! After the faults a minority of the nodes is away for good, and everybody else is well: that must be enough to serve.
//!
//! Healing everything would hide what only works because somebody comes back. How many may be away follows from the pool
//! (so many copies are left that it serves) and from the voters (a majority is left). One thing excuses a placement
//! group: too few of the members that were in sync are left.

use crate::cluster::{Cluster, NodeState};
use crate::workload::Mode;
use crate::world::{Over, World};
use placement::PgRecord;
use sim_env::clock::SEC;
use sim_env::rng::Stream;
use std::collections::BTreeSet;
use std::fmt;
use wire::{PgId, SliceId};

/// From the end of the faults to a primary for every placement group and an answer to everybody.
const GO_ON_LIMIT_NS: u64 = 60 * SEC;
/// How long clients work then, and how long their last operations may take.
const WORK_NS: u64 = 2 * SEC;
const WORK_LIMIT_NS: u64 = 20 * SEC;

/// What the summary says.
#[derive(Default)]
pub(crate) struct Survivors {
    away: usize,
    excused: usize,
    served: u64,
}

impl fmt::Display for Survivors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { away, excused, served } = self;
        write!(f, "{served} operations without {away} nodes, {excused} PGs excused")
    }
}

impl World {
    pub(crate) fn go_on_without_some(&mut self) -> Result<(), Over> {
        let away = self.pick_away();
        // The one copy that is left may be the one that went back, and nobody could tell it so.
        let is_beyond =
            self.cluster.options.min_copies == 1 && self.cluster.universe.now < self.nemesis.uncompared_until;
        if away.is_empty() || is_beyond {
            return Ok(());
        }
        self.survivors.away = away.len();
        self.nemesis.leave(&away);
        self.take_away(&away);
        self.nemesis.heal_all_but_disks(&mut self.cluster);
        for index in (0..self.cluster.nodes.len()).filter(|index| !away.contains(index)) {
            self.cluster.bring_back(index);
        }
        self.allow_everything()?;
        self.cluster.desk.mode.set(Mode::Drain);
        let gone = slices_of(&self.cluster, &away);
        if !self.serves_without(&away, &gone, GO_ON_LIMIT_NS)? {
            return Ok(());
        }
        let before = self.answers();
        self.cluster.desk.mode.set(Mode::Work);
        let end = self.cluster.universe.now + WORK_NS;
        self.wait(2 * WORK_NS, |cluster| (cluster.universe.now < end).then(String::new))?;
        self.cluster.desk.mode.set(Mode::Drain);
        if !self.serves_without(&away, &gone, WORK_LIMIT_NS)? {
            return Ok(());
        }
        self.survivors.served = self.answers() - before;
        Ok(())
    }

    /// Waits until the others serve everybody. False when they need not.
    fn serves_without(
        &mut self,
        away: &[usize],
        gone: &BTreeSet<SliceId>,
        limit_ns: u64,
    ) -> Result<bool, Over> {
        let Some(why) = self.wait(limit_ns, |cluster| unserved(cluster, gone))? else { return Ok(true) };
        let pgs = self.cluster.board.borrow().pgs();
        let pools = self.cluster.board.borrow().pools();
        let lost = |(pg, record): &&(PgId, PgRecord)| {
            let left = record.in_sync.iter().copied().filter(|slice| !gone.contains(slice));
            let scheme = pools.iter().find(|pool| pool.id == pg.pool).map(placement::Pool::scheme);
            scheme.is_some_and(|scheme| scheme.count(record, left) < scheme.needed())
        };
        self.survivors.excused = match self.spare() < away.len() {
            // A change of the pool was in progress when they were chosen.
            true => pgs.len(),
            false => pgs.iter().filter(lost).count(),
        };
        if self.survivors.excused > 0 {
            return Ok(false);
        }
        let (limit, away) = (limit_ns / SEC, away.iter().map(|at| at + 1).collect::<Vec<_>>());
        self.violations.push(format!("liveness: {limit} s without nodes {away:?}, and {why}"));
        Err(Over)
    }

    /// How many copies the pool can do without.
    fn spare(&self) -> usize {
        // An administrator may have changed it.
        let pools = self.cluster.board.borrow().pools();
        pools.iter().map(|pool| usize::from(pool.copies.saturating_sub(pool.min_copies))).min().unwrap_or(0)
    }

    fn answers(&self) -> u64 {
        let history = self.cluster.desk.history.borrow();
        let ledger = self.cluster.desk.ledger.borrow();
        history.acked_writes + history.answered_reads + ledger.acked + ledger.reads
    }

    /// As many nodes as the others can do without.
    fn pick_away(&self) -> Vec<usize> {
        let options = &self.cluster.options;
        let mut voters = (options.voters - 1) / 2;
        let mut all: Vec<usize> = (0..options.nodes).collect();
        Stream::new(options.seed, "who stays away").shuffle(&mut all);
        all.retain(|at| {
            // Drains move votes, also just now.
            let may_vote = *at < options.voters || options.move_every_ns > 0;
            let may = !may_vote || voters > 0;
            voters -= usize::from(may && may_vote);
            may
        });
        all.truncate(self.spare());
        all
    }

    fn take_away(&mut self, away: &[usize]) {
        let mut rng = Stream::new(self.cluster.options.seed, "how they go");
        for &index in away {
            if self.cluster.nodes[index].state != NodeState::Running {
                continue;
            }
            match rng.below(3) {
                0 => self.cluster.kill_node(index),
                1 => self.cluster.power_off(index),
                _ => self.cluster.pause_node(index),
            }
        }
    }
}

fn slices_of(cluster: &Cluster, nodes: &[usize]) -> BTreeSet<SliceId> {
    let layouts = nodes.iter().filter_map(|at| cluster.nodes.get(*at)).flat_map(|node| &node.layouts);
    layouts.flat_map(|layout| &layout.slices).map(|entry| entry.slice).collect()
}

/// Who has no answer yet, or has no primary that could give one.
fn unserved(cluster: &Cluster, gone: &BTreeSet<SliceId>) -> Option<String> {
    let busy: usize = cluster.desk.busy.borrow().iter().sum();
    if busy > 0 {
        return Some(format!("{busy} client operations have no answer"));
    }
    let pgs = cluster.board.borrow().pgs();
    let (pg, record) =
        pgs.iter().find(|(_, record)| record.primary.is_none_or(|slice| gone.contains(&slice)))?;
    Some(format!("PG {pg} has no primary: {record:?}"))
}
