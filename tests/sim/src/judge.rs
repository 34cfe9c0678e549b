//! The checkers that look at a whole cluster at the end of a run.

use crate::check::history::show;
use crate::check::linear::{Linearizability, judge};
use crate::check::replicas;
use crate::cluster::{Cluster, NodeState};
use crate::world::{ENOUGH, META_LIMIT_NS, Over, RANGE_LIMIT, World};
use engine_control::sums::{SUMS_POLL_MS, SumsAnswer, SumsReader};
use placement::PgRecord;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{MetaReply, MetaRequest};
use wire::{BLOCK_BYTES, PgId, Revision, SliceId};

/// How old the sums may be, as for `status`.
const SUMS_AGE_MS: u64 = 500;

impl World {
    /// The watch's view and a linearizable read of everything must agree.
    pub(crate) fn judge_metadata(&mut self) -> Result<(), Over> {
        let mut why = String::new();
        for _ in 0..20 {
            let answer = self.ask(MetaRequest::Range { prefix: "/".to_owned(), limit: RANGE_LIMIT })?;
            let (revision, items) = match answer {
                Ok(MetaReply::Range { revision, items, more: false }) => (revision, items),
                other => {
                    why = format!("{other:?}").chars().take(200).collect();
                    continue;
                }
            };
            self.until(META_LIMIT_NS, "the watch's arrival at the read's revision", |cluster| {
                let seen = cluster.board.borrow().revision;
                // Ephemeral keys move on all the time; the persistent ones have come to rest.
                (seen < revision && !agrees(cluster, &items, Revision(u64::MAX)))
                    .then(|| format!("at {seen} of {revision}"))
            })?;
            if agrees(&self.cluster, &items, revision) {
                return Ok(());
            }
            why = "keys differ".to_owned();
            // A round of scrubs over many PGs rewrites records for longer than all these reads take.
            self.pass(100 * sim_env::clock::MS)?;
        }
        self.violations.push(format!("metadata: the watch and a read of all keys never agreed: {why}"));
        Err(Over)
    }

    /// The sums of a voter must come to have what the watch has: the reports on all PGs, and a list whose causes are in it.
    pub(crate) fn judge_sums(&mut self) -> Result<(), Over> {
        let mut reader = SumsReader::default();
        let mut revision = self.cluster.board.borrow().revision;
        let end = self.cluster.universe.now + META_LIMIT_NS;
        let mut why = String::from("no sums came");

        while self.cluster.universe.now < end {
            let request = MetaRequest::Range { prefix: reader.prefix(revision, SUMS_AGE_MS), limit: 1 };
            let answer = match self.ask(request)? {
                Ok(MetaReply::Range { items, .. }) => reader.take(&items),
                _ => SumsAnswer::Pending,
            };

            match answer {
                SumsAnswer::Ready(sums) => {
                    let Some(difference) = self.cluster.board.borrow().difference_from(&sums) else {
                        return Ok(());
                    };
                    why = difference;
                    revision = self.cluster.board.borrow().revision;
                }
                SumsAnswer::Partial => continue,
                SumsAnswer::Pending | SumsAnswer::Declined => {}
            }
            self.pass(SUMS_POLL_MS * sim_env::clock::MS)?;
        }

        self.violations.push(format!("sums: {why}"));
        Err(Over)
    }

    /// What no disk has damaged, no scrub may call bad. A disk that fails under a scrub may.
    pub(crate) fn judge_scrubs(&mut self) {
        let (_, bad) = self.cluster.scrubbed();
        let faults = self.cluster.options.faults;
        if bad > 0 && faults.damage + faults.write_fault + faults.bad_disk == 0 {
            self.violations.push(format!("scrub: {bad} copies were called bad and no disk is"));
        }
    }

    /// `judge_replicas` of all PGs, where everything must be readable.
    pub(crate) fn judge_readable_replicas(&mut self) {
        let unreadable = self.judge_replicas(|_| true).into_iter();
        self.violations.extend(unreadable.map(|(_, text)| format!("replicas: {text}")).take(ENOUGH));
    }

    /// The members of each of these PGs must be equal, and nothing of them may lie anywhere else once what was left
    /// behind has been erased. Returns what cannot be read there, which is for the caller to judge.
    pub(crate) fn judge_replicas(&mut self, of: impl Fn(PgId) -> bool) -> Vec<(PgId, String)> {
        let pgs: Vec<(PgId, PgRecord)> =
            self.cluster.board.borrow().pgs().into_iter().filter(|(pg, _)| of(*pg)).collect();
        let swept = self.cluster.options.move_every_ns > 0;
        let members: BTreeSet<SliceId> =
            pgs.iter().flat_map(|(_, record)| record.acting.iter().copied()).collect();
        let slices: BTreeMap<_, _> = self
            .cluster
            .slices()
            .into_iter()
            .filter(|(_, entry)| swept || members.contains(&entry.slice))
            .map(|(disk, entry)| (entry.slice, self.cluster.contents(disk, &entry, self.scrubbed)))
            .collect();
        sim_env::trace::set_log_time(self.cluster.universe.now);
        let pools = self.cluster.board.borrow().pools();
        let pg_count = |id| pools.iter().find(|pool| pool.id == id).map_or(1, |pool| pool.pg_count);
        let mut wrong = replicas::compare(&slices, &pgs, &pools);
        if swept {
            wrong.extend(replicas::orphans(&slices, &pgs, pg_count));
        }
        self.violations.extend(wrong.into_iter().map(|text| format!("replicas: {text}")).take(ENOUGH));
        replicas::unreadable(&slices, &pgs, |pg| pg_count(pg.pool))
    }

    /// On every data disk each block in use must have one user, and the processes must count as many as there are: a
    /// block that a store never gives back is missing only as long as its process lives. Nothing may be tentative.
    pub(crate) fn judge_space(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for (at, node) in
            self.cluster.nodes.iter().enumerate().filter(|(_, node)| node.state != NodeState::Absent)
        {
            for disk in &node.disks {
                let slices = match self.cluster.look_at_space(*disk) {
                    Ok(slices) => slices,
                    Err(why) => {
                        wrong.push(format!("node {}: {why}", node.id));
                        continue;
                    }
                };
                for found in slices {
                    // On the disk a state stays tentative until the next commit.
                    if let count @ 1.. = self.cluster.gauge(at, found.slice, |slice| slice.tentative.get()) {
                        wrong
                            .push(format!("shards: {count} objects stay tentative on slice {}", found.slice));
                    }
                    let said = self.cluster.gauge(at, found.slice, |slice| slice.used_bytes.get())
                        / BLOCK_BYTES as u64;
                    // Here, too, the place of the next commit makes the difference of one.
                    if said + 1 != found.used_blocks {
                        wrong.push(format!(
                            "space: slice {}: its process counts {said} blocks in use, {} are",
                            found.slice,
                            found.used_blocks - 1
                        ));
                    }
                }
            }
        }
        wrong.truncate(ENOUGH);
        wrong
    }

    /// Every block must have had a history that one register could have had.
    pub(crate) fn judge_history(&mut self) {
        let history = self.cluster.desk.history.borrow();
        let mut undecided = 0;
        for (place, ops) in history.blocks() {
            match judge(place, &ops, &history.taken(place.image)) {
                Linearizability::Legal => {}
                Linearizability::Illegal(why) => {
                    self.violations.push(format!("linearizability: {why}"));
                    if self.violations.len() >= ENOUGH {
                        return;
                    }
                }
                Linearizability::Undecided => {
                    undecided += 1;
                    if undecided == 1 && self.nemesis.is_verbose() {
                        eprintln!("undecided: {place}\n{}", show(&ops));
                    }
                }
            }
        }
        self.undecided = undecided;
    }
}

/// Whether the watch has the same persistent keys as a read gave, none of them newer than `revision`.
fn agrees(cluster: &Cluster, items: &[wire::control::KeyValue], revision: Revision) -> bool {
    let board = cluster.board.borrow();
    let read = items.iter().filter(|item| item.lease.is_none());
    let seen = board.keys.values().filter(|item| item.lease.is_none());
    board.keys.values().filter(|item| item.lease.is_none()).all(|item| item.mod_revision <= revision)
        && read.eq(seen)
}
