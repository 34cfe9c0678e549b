//! Compares what `status` says with the cluster as the script has built and damaged it.
//!
//! A problem of a kind that has no rule here counts as untrue, so that no sentence escapes.

use super::fault::Part;
use super::script::Script;
use crate::stalls::problems_of;
use engine_control::problems::{Problem, ProblemKind, Scope};
use placement::PgRecord;
use std::collections::BTreeSet;
use wire::SliceId;

/// What is so, by the script's own knowledge.
struct Truth<'a> {
    script: &'a Script,
    dead_slices: BTreeSet<SliceId>,
    /// The PGs with fewer living members in sync than the pool has copies or shards.
    degraded_pgs: usize,
    /// The living disks can take all members of a PG by the pool's rule.
    has_enough_places: bool,
    /// The hosts that have a living disk.
    hosts: usize,
}

/// The first problem that says something untrue, and what that is.
pub(super) fn first_untrue(script: &Script) -> Option<String> {
    let truth = Truth::of(script);
    problems_of(&script.world.cluster).iter().find_map(|problem| {
        let (_, why) = truth.claims_of(problem).into_iter().find(|(holds, _)| !holds)?;
        Some(format!("{why}: {} ({})", problem.sentence, problem.remedy))
    })
}

/// The number that follows some words.
fn number_after(text: &str, words: &str) -> Option<usize> {
    let (_, rest) = text.split_once(words)?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

impl<'a> Truth<'a> {
    fn of(script: &'a Script) -> Self {
        let pool = script.pool();
        let dead_slices: BTreeSet<SliceId> =
            script.dead.iter().flat_map(|part| script.slices_of(*part)).collect();
        let is_degraded = |record: &&PgRecord| {
            let living = record.in_sync.iter().copied().filter(|slice| !dead_slices.contains(slice));
            pool.scheme().count(record, living) < pool.copies.into()
        };
        let degraded_pgs = script.records().iter().filter(is_degraded).count();

        let per_host = script.world.cluster.options.shards_per_host.map_or(1, usize::from);
        let mut places = Vec::new();
        for (host, disks) in script.scene.hardware.hosts.iter().enumerate() {
            let is_alive =
                |disk: &usize| script.slices_of(Part { host, disk: Some(*disk) }).is_disjoint(&dead_slices);
            places.push((0..disks.len()).filter(is_alive).count().min(per_host));
        }

        let has_enough_places = places.iter().sum::<usize>() >= pool.copies.into();
        let hosts = places.iter().filter(|places| **places > 0).count();
        Self { script, dead_slices, degraded_pgs, has_enough_places, hosts }
    }

    /// Whether each of a problem's claims holds, and the complaint if it does not.
    fn claims_of(&self, problem: &Problem) -> Vec<(bool, &'static str)> {
        let Problem { sentence, remedy, .. } = problem;
        let says = |words: &str| sentence.contains(words) || remedy.contains(words);
        let counted_pgs = number_after(sentence, ": ").or(number_after(sentence, "recovery of "));

        let mut claims = match problem.kind {
            ProblemKind::PgsDegraded => {
                vec![(counted_pgs == Some(self.degraded_pgs), "other PGs are degraded")]
            }
            ProblemKind::RecoveryTooFull => vec![
                (counted_pgs.is_some_and(|pgs| pgs <= self.degraded_pgs), "fewer PGs are degraded"),
                (!says("what has failed") || !self.dead_slices.is_empty(), "nothing has failed"),
                (says("remove data"), "removing data would help"),
            ],
            ProblemKind::PoolUnplaceable => vec![
                (!self.has_enough_places, "the pool has enough places"),
                (number_after(sentence, "the cluster has ").is_some(), "it does not say what there is"),
                (!says("different disks"), "the pool was made to spread over hosts"),
                (
                    !says("different hosts") || number_after(sentence, "has ") == Some(self.hosts),
                    "it miscounts hosts",
                ),
            ],
            ProblemKind::NodeDown => vec![
                (self.is_dead(problem.subject.scope), "it is not down"),
                (says("no other place") != self.has_enough_places, "its data has other prospects"),
            ],
            ProblemKind::DiskFailed => vec![(self.is_dead(problem.subject.scope), "it has not failed")],
            ProblemKind::SlicesFull | ProblemKind::SlicesBackfillFull | ProblemKind::SlicesNearlyFull => {
                let named = 1 + number_after(sentence, "%) and ").unwrap_or(0);
                let threshold = number_after(sentence, "reached ").unwrap_or(0);
                vec![(named <= self.living_slices_at(threshold), "fewer living slices have reached that")]
            }
            ProblemKind::VoterDown | ProblemKind::VotersMissing => {
                vec![(self.script.dead.iter().any(|part| part.disk.is_none()), "no host is dead")]
            }
            _ => vec![(false, "nothing of the kind has happened")],
        };

        let foreign_word = if self.script.pool().code.is_some() { "copies" } else { "shards" };
        claims.push((!says(foreign_word), "the pool was made in other words"));
        claims
    }

    /// A slice stays full until it is a percent below the threshold.
    fn living_slices_at(&self, percent: usize) -> usize {
        let (_, reports) = self.script.map();
        let living = reports.slices().filter(|(slice, _)| !self.dead_slices.contains(slice));
        living.filter(|(_, stat)| stat.used_bytes * 100 / stat.size_bytes + 1 >= percent as u64).count()
    }

    fn is_dead(&self, scope: Scope) -> bool {
        self.script.dead.iter().any(|part| {
            let node = &self.script.world.cluster.nodes[part.host];
            scope == part.disk.map_or(Scope::Node(node.id), |disk| Scope::Disk(node.layouts[disk].disk))
        })
    }
}
