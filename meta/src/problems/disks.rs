//! Disks that have failed, are slow, full or drained, or that placement groups wait for.

use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::disk_status::{self, ClassFullness, DiskStatus, fullness_by_class, growth_advice};
use crate::drains::copies_on_disk;
use crate::names::slice_name;
use crate::txn::disks::{PENDING_REPLACEMENT, slices_of};
use crate::txn::{counted, format_bytes, format_millis};
use crate::view::View;
use placement::{DiskFailure, PgRecord, Settings, SliceStat};
use std::collections::{BTreeMap, BTreeSet};
use wire::{DiskUuid, SliceId};

/// A disk gets a note if it is this many percentage points fuller than its class.
const IMBALANCE_POINTS: u64 = 20;
/// A disk below this fullness gets no such note.
const IMBALANCE_FROM_PERCENT: u64 = 50;
/// How long `status` reminds of a pending replacement. The reminder ends because none may ever come.
const REMINDER_MS: u64 = 30 * crate::date::DAY_S * 1000;
pub(super) const MAKE_ROOM: &str =
    "add disks or remove data: `drystone explain full` says what takes the space";

pub(super) fn check(&Facts { view, reports, date_ms, .. }: &Facts) -> Vec<Problem> {
    let disks = disk_status::of_cluster(view, reports);

    let mut problems = blocked_merges(view, &disks);
    for disk in &disks {
        problems.extend(worst_fault(disk));
        problems.extend(drive_warning(disk));
        problems.extend(drained(view, disk));
        problems.extend(rolled_back(view, disk));
        problems.extend(full_ssd_share(view, disk));
        problems.extend(grown(disk));
    }
    problems.extend(fullness_by_class(&disks).iter().filter_map(imbalance));
    problems.extend(view.layout.disks.keys().filter_map(|disk| pending_replacement(view, *disk, date_ms)));
    problems
}

/// `what` follows the disk's name.
fn problem(kind: ProblemKind, disk: &DiskStatus, what: &str, remedy: impl Into<String>) -> Problem {
    Problem::new(kind, Subject::disk(disk), format!("{} {what}", disk.name()), remedy)
}

/// That a disk's node is down is a problem of the node.
fn worst_fault(disk: &DiskStatus) -> Option<Problem> {
    if disk.lacks_space() {
        let effect = if disk.reason.is_some() { "is out of service" } else { "takes no new data" };
        let what = format!("is sound, but {effect}: the file system or thin device that holds it is full");
        return Some(problem(ProblemKind::HostFull, disk, &what, disk.remedy("")));
    }
    if let Some(reason) = &disk.reason {
        let sentence = format!(
            "{}: {} of {} slices have failed: {reason}",
            disk.name(),
            disk.slices_failed,
            disk.slices
        );
        let remedy = if disk.is_damaged() { disk.damage_advice() } else { disk.remedy("") };
        return Some(Problem::new(ProblemKind::DiskFailed, Subject::disk(disk), sentence, remedy));
    }
    if let Some(percent) = disk.opening_percent {
        let what = format!("is being opened, {percent}% done");
        return Some(problem(ProblemKind::DiskOpening, disk, &what, "it serves as soon as it is open"));
    }
    if let Some(reason) = &disk.failing {
        if let Some(suspicion) = disk.suspicion {
            return Some(suspect(disk, suspicion, reason));
        }
        let what = format!("is failing: {reason}. Copies are being made elsewhere");
        return Some(problem(ProblemKind::DiskFailing, disk, &what, "leave its node running until then"));
    }
    if let Some(median_us) = disk.slow_beside_us {
        let what = format!(
            "is slow: {} per operation, others {}",
            format_millis(disk.service_us),
            format_millis(median_us)
        );
        return Some(problem(ProblemKind::DiskSlow, disk, &what, disk.remedy("")));
    }

    (disk.read_errors > 0).then(|| {
        let what = format!("has had {} lately", counted(disk.read_errors, "read error", "read errors"));
        problem(ProblemKind::DiskReadErrors, disk, &what, disk.remedy(""))
    })
}

fn suspect(disk: &DiskStatus, suspicion: DiskFailure, reason: &str) -> Problem {
    let kind =
        if suspicion == DiskFailure::Slow { ProblemKind::DiskSlow } else { ProblemKind::DiskReadErrors };
    let what = format!("is suspect: {reason}. It stays readable, and is emptied where there is room");
    problem(kind, disk, &what, disk.remedy(""))
}

fn drive_warning(disk: &DiskStatus) -> Option<Problem> {
    let health = disk.nvme.as_ref()?;
    let what = format!("has a critical warning from {}: {}", health.device, health.warnings()?);
    let remedy = format!(
        "`nvme smart-log {}` on {} says more. Unless cooling ends the warning, empty the disk with \
         `drystone disk drain {}`, and replace the drive",
        health.device, disk.host, disk.disk
    );
    Some(problem(ProblemKind::DriveWarning, disk, &what, remedy))
}

fn drained(view: &View, disk: &DiskStatus) -> Option<Problem> {
    if !disk.is_drained() {
        return None;
    }

    let left = copies_on_disk(view, disk.disk);
    if left > 0 {
        let what = format!("is being drained, with {} to go", counted(left, "copy", "copies"));
        return Some(problem(ProblemKind::DiskDrained, disk, &what, "see `drystone explain pg`"));
    }

    let remedy = format!("`drystone disk retire {0}` or `drystone disk undrain {0}` ends that", disk.disk);
    Some(problem(ProblemKind::DiskDrained, disk, "is drained", remedy))
}

/// A disk that has gone back in time, until recovery has brought it up to date.
fn rolled_back(view: &View, disk: &DiskStatus) -> Option<Problem> {
    view.disk(disk.disk).filter(|(record, _)| record.gone_back && record.retired.is_none())?;

    let mut recovering = 0;
    for slice in slices_of(view, disk.disk) {
        let records = view.pgs_of_slice(slice).filter_map(|pg| Some(&view.pgs().get(&pg)?.record));
        recovering += records
            .filter(|record| record.target.contains(&slice) && !record.in_sync.contains(&slice))
            .count();
    }
    if recovering == 0 {
        return None;
    }

    let what = format!(
        "has gone back in time (it was restored from a backup, has lost writes, or is damaged): \
         {} being recovered to it",
        counted(recovering, "PG is", "PGs are")
    );
    Some(problem(
        ProblemKind::DiskRolledBack,
        disk,
        &what,
        "unless it was restored, check the drive and its write cache",
    ))
}

fn full_ssd_share(view: &View, disk: &DiskStatus) -> Option<Problem> {
    let full = &view.live().get(&disk.node)?.ssd_share_full;
    slices_of(view, disk.disk).find(|slice| full.contains(slice))?;

    let sentence = format!(
        "the index of disk {} of node {} ({}) has outgrown its share of the SSD, so writes slow down to the \
         hard disk's speed",
        disk.path, disk.node, disk.host
    );
    let remedy = format!(
        "empty it with `drystone disk drain {}`, then give it a larger share as docs/operate/ssd-and-hdd.md says",
        disk.disk
    );
    Some(Problem::new(ProblemKind::SsdShareFull, Subject::disk(disk), sentence, remedy))
}

fn grown(disk: &DiskStatus) -> Option<Problem> {
    (disk.unused_bytes > 0).then(|| {
        let what = format!("has grown, and {} of it are unused", format_bytes(disk.unused_bytes));
        problem(ProblemKind::DiskGrown, disk, &what, growth_advice(&disk.path, Some(disk.node)))
    })
}

fn imbalance(&ClassFullness { mean_percent, fullest, fullest_percent }: &ClassFullness) -> Option<Problem> {
    if fullest_percent < IMBALANCE_FROM_PERCENT.max(mean_percent + IMBALANCE_POINTS) {
        return None;
    }

    let what = format!("is {fullest_percent}% full, and its class {mean_percent}%");
    Some(problem(ProblemKind::DiskImbalanced, fullest, &what, "see `drystone explain full`"))
}

fn pending_replacement(view: &View, disk: DiskUuid, date_ms: u64) -> Option<Problem> {
    let (record, _) = view.disk(disk)?;
    let retired = record.retired.as_ref()?;
    if retired.replaced_by != Some(PENDING_REPLACEMENT) || date_ms.saturating_sub(retired.at_ms) > REMINDER_MS
    {
        return None;
    }

    let host = &view.nodes().get(&record.node)?.host;
    let fast = if view.layout.disks.get(&disk)?.behind.is_some() { " --fast SSD" } else { "" };
    let sentence = format!("a retired disk of {host} waits for its replacement");
    let remedy = format!("run `drystone disk replace {disk} NEW{fast}` there");
    Some(Problem::new(ProblemKind::ReplacementPending, Subject::node(view, record.node), sentence, remedy))
}

/// One problem for each threshold of fullness. A slice counts for the highest that it has reached.
pub(super) fn full_slices(&Facts { view, reports, .. }: &Facts) -> Vec<Problem> {
    let Settings { nearfull_percent, backfillfull_percent, full_percent, .. } = *view.settings();
    let thresholds = [
        (ProblemKind::SlicesFull, full_percent, "full: writes that need more space fail"),
        (ProblemKind::SlicesBackfillFull, backfillfull_percent, "too full for recovery in the background"),
        (ProblemKind::SlicesNearlyFull, nearfull_percent, "nearly full"),
    ];

    // A full slice continues refusing data until it is a percent below the threshold.
    let refusing = view.full();
    let mut remaining: Vec<(SliceId, &SliceStat)> =
        reports.slices().filter(|(_, stat)| stat.is_open()).collect();
    let mut problems = Vec::new();
    for (kind, threshold, meaning) in thresholds {
        let reached = Vec::from_iter(remaining.extract_if(.., |(slice, stat)| {
            refusing.contains(slice) || Settings::reaches(stat.used_bytes, stat.size_bytes, threshold)
        }));
        // A slice that is full of data comes first, as room on its host would not help it.
        let Some(&(first, stat)) = reached.iter().min_by_key(|(_, stat)| stat.lacks_space) else { continue };
        let more = match reached.len() - 1 {
            0 => String::new(),
            others => format!(" and {others} more"),
        };

        let name = slice_name(view, first);
        if stat.lacks_space
            && let Some(disk) = disk_of(view, first)
        {
            let sentence = format!("slice {name}{more} became {meaning}");
            let problem = Problem::new(kind, Subject::cluster(), sentence, "make room beneath the disks");
            problems.push(problem.caused_by(ProblemKind::HostFull, Scope::Disk(disk)));
            continue;
        }

        let percent = u128::from(stat.used_bytes) * 100 / u128::from(stat.size_bytes.max(1));
        let sentence = format!("slice {name} ({percent}%){more} reached {threshold}%, {meaning}");
        problems.push(Problem::new(kind, Subject::cluster(), sentence, MAKE_ROOM));
    }
    problems
}

fn disk_of(view: &View, slice: SliceId) -> Option<DiskUuid> {
    let node = view.nodes().get(&view.home(slice)?.node)?;
    node.disks.iter().find(|disk| disk.slices.iter().any(|own| own.id == slice)).map(|disk| disk.uuid)
}

/// A disk with copies that take part in a merge: see `crate::salvage`.
pub struct MergeSource<'a> {
    pub disk: &'a DiskStatus,
    pub pg_count: usize,
    /// Whether all of these copies are up.
    pub is_up: bool,
}

impl MergeSource<'_> {
    /// The problem that it is while it is not up.
    pub fn as_problem(&self) -> Problem {
        let uuid = self.disk.disk;
        let state = if self.disk.is_damaged() { "damaged" } else { "out of reach" };
        let remedy = if self.disk.is_damaged() {
            format!("see `drystone disk accept {uuid} --dry-run`")
        } else {
            format!("start it. If it is gone for good, see `drystone disk retire {uuid} --dry-run`")
        };

        let waiting = counted(self.pg_count, "PG waits", "PGs wait");
        let sentence =
            format!("{waiting} for {}, which is {state} and may have newer data", self.disk.name());
        Problem::new(ProblemKind::MergeBlocked, Subject::disk(self.disk), sentence, remedy)
    }
}

/// The disks with copies that these records merge, apart from the `excluded` slices.
pub fn merge_sources<'a>(
    view: &View,
    disks: &'a [DiskStatus],
    records: impl IntoIterator<Item = &'a PgRecord>,
    excluded: &BTreeSet<SliceId>,
) -> Vec<MergeSource<'a>> {
    let merged = records.into_iter().flat_map(|record| record.in_sync.iter().chain(&record.merging));
    let mut copies: BTreeMap<SliceId, usize> = BTreeMap::new();
    for slice in merged.filter(|slice| !excluded.contains(slice)) {
        *copies.entry(*slice).or_default() += 1;
    }

    let mut sources = Vec::new();
    for disk in disks {
        let own = || slices_of(view, disk.disk).filter_map(|slice| copies.get_key_value(&slice));
        let pg_count = own().map(|(_, count)| count).sum();
        if pg_count > 0 {
            sources.push(MergeSource { disk, pg_count, is_up: own().all(|(slice, _)| view.serves(*slice)) });
        }
    }
    sources
}

fn blocked_merges(view: &View, disks: &[DiskStatus]) -> Vec<Problem> {
    let records = view.pgs().values().map(|entry| &entry.record);
    let waiting = records.filter(|record| record.primary.is_none() && !record.merging.is_empty());

    let sources = merge_sources(view, disks, waiting, &BTreeSet::new());
    sources.iter().filter(|source| !source.is_up).map(MergeSource::as_problem).collect()
}
