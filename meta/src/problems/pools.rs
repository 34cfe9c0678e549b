//! What endangers or limits a pool, while every placement group may well be clean.

use super::pgs::blame;
use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::date::date;
use crate::disk_status;
use crate::outlook::shared_host_warning;
use crate::pg_count::PgShortage;
use crate::placing::fits;
use crate::space::PoolSpace;
use crate::txn::forecast::NodeReports;
use crate::txn::spread::Domain;
use crate::txn::{counted, format_bytes, last_word, quoted};
use crate::view::View;
use placement::{PgRecord, Pool, Topology};
use std::collections::BTreeSet;
use wire::{DiskUuid, SliceId};

/// A deep scrub is overdue after two intervals and this long, in milliseconds: one that has begun needs time to end.
const SCRUB_SLACK_MS: u64 = 3_600_000;
/// The number of copies that is advised where there is room for them.
const COPIES_ADVISED: usize = 3;
/// The capacity that too few placement groups cost is named from this share on.
const NOTABLE_LOSS_PERCENT: u64 = 5;

/// `room` is `View::room`.
pub(super) fn check(
    &Facts { view, reports, date_ms, .. }: &Facts,
    room: &Topology,
    pool: &Pool,
) -> Vec<Problem> {
    let mut problems = Vec::from_iter(unscrubbed(view, pool, date_ms));
    problems.extend(unprotected(view, room, pool));
    problems.extend(unplaceable(view, reports, room, pool));

    if let Some((progress, _)) = crate::split::describe(view, pool) {
        problems.push(Problem::of_pool(
            ProblemKind::PoolSplitting,
            pool,
            &progress,
            "`drystone tasks` shows how far it is",
        ));
    }
    problems
}

fn unplaceable(view: &View, reports: &NodeReports, room: &Topology, pool: &Pool) -> Option<Problem> {
    let reason = fits(room, pool).err()?;

    // A suspicion may be over in a minute, and is no reason to give up a copy.
    let all = view.topology();
    let is_suspect = |slice| view.suspicion(slice).is_some() && !view.is_emptied(slice);
    if fits(&all.only(|spot| room.spot(spot.slice).is_some() || is_suspect(spot.slice)), pool).is_ok() {
        let what = format!("cannot be placed without the disks that are suspect: {reason}");
        let remedy = "wait until they are tried again, or add or replace a disk";
        return Some(Problem::of_pool(ProblemKind::PoolUnplaceable, pool, &what, remedy));
    }

    // Nor is a full file system, beneath disks that are sound.
    let disks = disk_status::of_cluster(view, reports);
    let cramped: BTreeSet<DiskUuid> =
        disks.iter().filter(|disk| disk.lacks_space()).map(|disk| disk.disk).collect();
    let with_room = all.only(|spot| room.spot(spot.slice).is_some() || cramped.contains(&spot.disk));
    if let Some(&disk) = cramped.first().filter(|_| fits(&with_room, pool).is_ok()) {
        let what = "cannot be placed without the disks whose file systems are full";
        let problem = Problem::of_pool(ProblemKind::PoolUnplaceable, pool, what, "make room beneath them");
        return Some(problem.caused_by(ProblemKind::HostFull, Scope::Disk(disk)));
    }

    let what =
        format!("cannot be placed without the nodes and disks that are drained, out or failed: {reason}");
    let remedy = shared_host_warning(view).unwrap_or_else(|| too_few_domains_advice(room, pool));

    // Failures are the cause only if the pool would fit without them.
    let repaired = all.only(|spot| room.spot(spot.slice).is_some() || !view.serves(spot.slice));
    if fits(&repaired, pool).is_err() {
        return Some(Problem::of_pool(ProblemKind::PoolUnplaceable, pool, &what, remedy));
    }

    let remedy = format!("bring back or replace what has failed, or {remedy}");
    let problem = Problem::of_pool(ProblemKind::PoolUnplaceable, pool, &what, remedy);
    let usable = repaired.for_pool(&repaired.spread(pool.id));
    let lost = usable.spots().iter().map(|spot| spot.slice).filter(|slice| room.spot(*slice).is_none());
    Some(blame(view, problem, &lost.collect()))
}

pub fn too_few_domains_advice(room: &Topology, pool: &Pool) -> String {
    let (domain, _) = Domain::of(pool, &room.spread(pool.id));
    let advice = format!("add a {}, or undrain a node or a disk", domain.word());
    if pool.code.is_some() {
        return advice;
    }
    format!("{advice}, or lower `drystone pool set {} --copies`", quoted(&pool.name))
}

pub(super) fn overcommitted(pool: &Pool, space: &PoolSpace) -> Problem {
    let what = format!(
        "is overcommitted: its images may grow to {}, but it has room for {}, which is {} less",
        format_bytes(space.provisioned_bytes),
        format_bytes(space.capacity_bytes),
        format_bytes(space.overcommitted_bytes)
    );
    Problem::of_pool(
        ProblemKind::Overcommitted,
        pool,
        &what,
        "add disks before the pool's images have grown that far",
    )
}

pub(super) fn short_of_pgs(pool: &Pool, shortage: &PgShortage) -> Problem {
    let kind = if shortage.is_severe { ProblemKind::TooFewPgs } else { ProblemKind::FewPgs };
    Problem::new(
        kind,
        Subject::pool(pool),
        describe_pg_shortage(pool, shortage),
        pg_shortage_advice(pool, shortage),
    )
}

fn describe_pg_shortage(pool: &Pool, shortage: &PgShortage) -> String {
    let cost = if shortage.lost_percent < NOTABLE_LOSS_PERCENT {
        "they cannot be balanced".to_owned()
    } else {
        format!("that costs {}% of its capacity", shortage.lost_percent)
    };
    format!(
        "pool {} has only {} for {} slices, and {cost}",
        pool.name,
        counted(pool.pg_count, "PG", "PGs"),
        shortage.slices
    )
}

fn pg_shortage_advice(pool: &Pool, shortage: &PgShortage) -> String {
    let name = quoted(&pool.name);
    let wanted = shortage.wanted;

    let split = if pool.name.starts_with('-') {
        format!("`drystone pool set --pgs {wanted} -- {name}` splits them, which cannot be undone")
    } else {
        format!("`drystone pool set {name} --pgs {wanted}` splits them, which cannot be undone")
    };

    // Each further copy spreads the same PGs over more slices.
    if pool.copies == 1 {
        return format!(
            "if the pool is to have more than one copy, set that first, which may be enough; otherwise {split}"
        );
    }
    split
}

fn unscrubbed(view: &View, pool: &Pool, now_ms: u64) -> Option<Problem> {
    if pool.scrub.deep_secs == 0 {
        let what = "has no deep scrubs, so a decayed block is found only when it is needed";
        let advice =
            format!("`drystone pool set --deep-scrub 7d {}` has it read every week", last_word(&pool.name));
        return Some(Problem::of_pool(ProblemKind::ScrubDisabled, pool, what, advice));
    }

    // A placement group without a date has just been made.
    let allowed_ms = pool.scrub.deep_secs.saturating_mul(2_000).saturating_add(SCRUB_SLACK_MS);
    let dates = view.pgs_of_pool(pool.id).map(|(pg, _)| view.scrub(*pg).0.deep_ms);
    let overdue: Vec<u64> =
        dates.filter(|last_ms| *last_ms > 0 && now_ms.saturating_sub(*last_ms) > allowed_ms).collect();
    let oldest_ms = *overdue.iter().min()?;

    let what = format!(
        "has {} overdue for a deep scrub: the oldest is of {}",
        counted(overdue.len(), "PG that is", "PGs that are"),
        date(oldest_ms)
    );
    let advice = if view.settings().noscrub {
        "`drystone unset noscrub` lets scrubs continue"
    } else {
        "`drystone pg ls` shows them; if they do not catch up, raise node.scrub_rate or the pool's interval"
    };
    Some(Problem::of_pool(ProblemKind::ScrubOverdue, pool, &what, advice.to_owned()))
}

/// A pool whose rule dates from a smaller cluster, unless its owner wants it so.
fn unprotected(view: &View, room: &Topology, pool: &Pool) -> Option<Problem> {
    let with_disks = || view.nodes().values().filter(|node| !node.disks.is_empty());
    let hosts = with_disks().map(|node| &node.host).collect::<BTreeSet<_>>().len();
    let disks: usize = with_disks().map(|node| node.disks.len()).sum();
    let name = last_word(&pool.name);

    if pool.copies == 1 && disks > 1 {
        let domains = if hosts > 1 { hosts } else { disks };
        let flag = if hosts > 1 { "" } else { " --failure-domain disk" };
        let what = "has one copy: the loss of any of its disks may damage all of its images";
        let advice = format!(
            "unless that is intended: `drystone pool set --copies {}{flag} {name}`",
            domains.min(COPIES_ADVISED)
        );
        return Some(Problem::of_pool(ProblemKind::NoRedundancy, pool, what, advice));
    }

    let (domain, per_domain) = Domain::of(pool, &room.spread(pool.id));
    if hosts < 2 || (domain != Domain::Disk && per_domain == 1) {
        return None;
    }

    // A PG that lacks a member is degraded, which is not the fault of the rule.
    let records = view.pgs_of_pool(pool.id).map(|(_, entry)| &entry.record);
    let complete = records.filter(|record| record.target.len() >= pool.copies.into());
    let exposed = complete.filter(|record| depends_on_one_host(view, pool, record)).count();
    if exposed == 0 {
        return None;
    }

    let (rule, command) = if domain == Domain::Disk {
        (
            "has the failure domain disk".to_owned(),
            format!("`drystone pool set --failure-domain host {name}`"),
        )
    } else {
        let members = pool.scheme().worded("copies");
        let rule = format!("has up to {per_domain} {members} in one {}", domain.word());
        (rule, format!("`drystone pool set --per-domain 1 {name}`"))
    };
    let what = format!("{rule}: {} would lose data with one host", counted(exposed, "PG", "PGs"));
    let wanted_domain = domain.max(Domain::Host).word();
    let advice = format!("unless that is intended, with {} {wanted_domain}s or more: {command}", pool.copies);
    Some(Problem::of_pool(ProblemKind::NoRedundancy, pool, &what, advice))
}

/// Whether placement leaves too few members outside some host.
fn depends_on_one_host(view: &View, pool: &Pool, record: &PgRecord) -> bool {
    let host_of = |slice: &SliceId| Some(view.nodes().get(&view.home(*slice)?.node)?.host.as_str());
    let hosts: Vec<&str> = record.target.iter().filter_map(host_of).collect();
    hosts.iter().any(|lost| hosts.iter().filter(|host| *host != lost).count() < pool.scheme().needed())
}
