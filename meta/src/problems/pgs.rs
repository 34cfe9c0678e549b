//! Placement groups that do not serve or are not clean, summed up by pool.

use super::disks::MAKE_ROOM;
use super::{Problem, ProblemKind, Scope, Subject};
use crate::pg_tally::PgTally;
use crate::txn::{counted, quoted};
use crate::view::View;
use placement::Pool;
use std::collections::BTreeSet;
use wire::{NodeId, SliceId};

pub(super) fn check(view: &View, pool: &Pool, tally: &PgTally) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !pool.removing {
        problems.extend(worst_condition(view, pool, tally));
    }

    if tally.too_full > 0 {
        let pgs = counted(tally.too_full, "PG", "PGs");
        let what = format!("recovery of {pgs} waits for space on slices that are too full for it");
        let waiting = problem(ProblemKind::RecoveryTooFull, pool, &what, MAKE_ROOM)
            .caused_by(ProblemKind::SlicesFull, Scope::Cluster)
            .caused_by(ProblemKind::SlicesBackfillFull, Scope::Cluster);
        problems.push(waiting);
    }

    if tally.with_unlisted_loss > 0 {
        let pgs = counted(tally.with_unlisted_loss, "PG has", "PGs have");
        let loss = if pool.code.is_some() { "too few shards are good" } else { "no copy is good" };
        let what = format!("{pgs} blocks of which {loss}, and not all are listed by image");
        let remedy = format!("`drystone pg scrub --deep --pool {}` looks for them again", quoted(&pool.name));
        problems.push(problem(ProblemKind::PgsUnfound, pool, &what, &remedy));
    }

    if tally.inconsistent > 0 {
        let pgs = counted(tally.inconsistent, "PG has", "PGs have");
        let what = format!("{pgs} bad or differing {}", copies_or_shards(pool));
        problems.push(problem(
            ProblemKind::PgsInconsistent,
            pool,
            &what,
            "they are repaired where the right one can be told; if that lasts, see `drystone explain pg`",
        ));
    }
    problems
}

fn problem(kind: ProblemKind, pool: &Pool, what: &str, remedy: &str) -> Problem {
    Problem::new(kind, Subject::pool(pool), format!("pool {}: {what}", pool.name), remedy)
}

fn copies_or_shards(pool: &Pool) -> &'static str {
    if pool.code.is_some() { "shards" } else { "copies" }
}

/// Reports that placement groups are stopped, or else degraded, or else not clean.
fn worst_condition(view: &View, pool: &Pool, tally: &PgTally) -> Option<Problem> {
    if tally.stopped() > 0 {
        let what = format!("{} not serve", counted(tally.stopped(), "PG does", "PGs do"));
        let stopped =
            problem(ProblemKind::PgsNotServing, pool, &what, "`drystone explain pg` says what they wait for")
                .caused_by(ProblemKind::NetworkPartitioned, Scope::Cluster);
        return Some(
            blame(view, stopped, &tally.awaited_slices)
                .caused_by(ProblemKind::RestoreUnconfirmed, Scope::Metadata),
        );
    }

    let copies = copies_or_shards(pool);
    let remedy = "`drystone tasks` shows the progress, and `drystone explain pg` what is in the way";
    let backlog = match tally.missing {
        0 => String::new(),
        1 => "; 1 object remains to be recovered".to_owned(),
        missing => format!("; {missing} {copies} of objects remain to be recovered"),
    };
    if tally.degraded > 0 {
        let what = format!("{} {copies}{backlog}", counted(tally.degraded, "PG lacks", "PGs lack"));
        return Some(blame(
            view,
            problem(ProblemKind::PgsDegraded, pool, &what, remedy),
            &tally.missed_slices,
        ));
    }

    let unclean = tally.active + tally.changing - tally.clean;
    (unclean > 0).then(|| {
        let what = format!("{} being moved or compared{backlog}", counted(unclean, "PG is", "PGs are"));
        problem(ProblemKind::PgsMoving, pool, &what, remedy)
            .caused_by(ProblemKind::PoolSplitting, Scope::Pool(pool.id))
    })
}

/// Names the nodes and disks of slices that do not serve as the possible causes of a problem.
pub(super) fn blame(view: &View, mut problem: Problem, slices: &BTreeSet<SliceId>) -> Problem {
    let nodes: BTreeSet<NodeId> = slices.iter().filter_map(|slice| Some(view.home(*slice)?.node)).collect();
    for node in nodes.iter().filter_map(|node| view.nodes().get(node)) {
        problem = problem
            .caused_by(ProblemKind::NodeDown, Scope::Node(node.id))
            .caused_by(ProblemKind::NodeExcluded, Scope::Node(node.id));

        for disk in
            node.disks.iter().filter(|disk| disk.slices.iter().any(|slice| slices.contains(&slice.id)))
        {
            problem = problem
                .caused_by(ProblemKind::DiskFailed, Scope::Disk(disk.uuid))
                .caused_by(ProblemKind::HostFull, Scope::Disk(disk.uuid))
                .caused_by(ProblemKind::DiskOpening, Scope::Disk(disk.uuid));
        }
    }
    problem
}
