//! The owner of a repaired bucket tries every way to delete a version just before its original retention would have ended.

use super::Store;
use super::client::{Version, View, delete, put};
use super::history::lifecycle;
use crate::Checked;
use crate::sweep::Fixture;
use crate::sweep::driver::{Driver, LATER};
use crate::sweep::medium::Medium;
use s3_protocol::*;
use std::collections::{BTreeMap, BTreeSet};
use volume::repair::Options;

/// The outage before `LATER` delays each retention beyond its date by more than this.
const OVERDUE_MS: u64 = DAY_MS / 8;
/// No retention for compliance in the history is as long as this.
const RETAIN_DAYS: u32 = 1000;
/// Lifecycle finishes its scans within this time.
const LIFECYCLE_S: u64 = 3;

fn deletions(version: &Version, extent: Extent, now_ms: u64) -> [Op; 7] {
    let id = Some(version.object.entry.version);
    let change = |change| Op::Change { name: version.name(), version: id, change };
    let shorten =
        |mode| change(VersionChange::Retention(Some(Retention { mode, until_ms: now_ms - DAY_MS }), true));
    [
        change(VersionChange::LegalHold(false)),
        shorten(LockMode::Compliance),
        shorten(LockMode::Governance),
        change(VersionChange::Retention(None, true)),
        put(version.name(), extent, Details::default()),
        delete(version.name(), None),
        Op::Delete {
            name: version.name(),
            version: id,
            condition: Condition::default(),
            bypasses_governance: true,
        },
    ]
}

/// All null versions have the same id, so only their keys tell them apart.
fn is_same_version(one: &Entry, other: &Entry) -> bool {
    (&one.key, one.version, one.etag) == (&other.key, other.version, other.etag)
}

/// Tries to delete versions at a date, in a copy of the store. Returns how many are left.
fn survivors(medium: &Medium, versions: &[&Version], date_ms: u64) -> Checked<usize> {
    let mut driver = Driver::<Store>::open(medium.copy().device(), LATER)?;
    driver.pass(1)?;
    driver.advance_ms(date_ms - LATER.wall_ms());

    let buckets = BTreeSet::from_iter(versions.iter().map(|version| version.bucket));
    for &bucket in &buckets {
        let settings = [BucketSetting::Owner("owner".into()), BucketSetting::Versioning(false)];
        driver.answers(settings.map(|setting| Op::SetBucket { bucket, setting }))?;
    }

    let extents = driver.reserve(versions.len() as u64, 1)?.ok_or(Error::Io)?;
    driver.answers(
        versions.iter().zip(extents).flat_map(|(version, extent)| deletions(version, extent, date_ms)),
    )?;
    driver.change(buckets.iter().map(|bucket| lifecycle(*bucket, 1)))?;
    driver.pass(LIFECYCLE_S)?;

    let mut left = 0;
    for bucket in buckets {
        if driver.answers([Op::DeleteBucket { bucket, with_objects: true }])?[0].is_ok() {
            continue;
        }

        let listing = driver.list(bucket, ListScope::Versions(None))?.ok_or(Error::Io)?;
        let is_listed = |old: &Entry| listing.iter().any(|entry| is_same_version(entry, old));
        let in_bucket = versions.iter().filter(|version| version.bucket == bucket);
        left += in_bucket.filter(|version| is_listed(&version.object.entry)).count();
    }
    Ok(left)
}

/// An administrator's bound ends the retentions that a repair has left without an end, and no sooner than it says.
fn judge_bound(medium: &Medium, found: &View, governed: &BTreeSet<u64>) -> Checked {
    let length_ms = u64::from(RETAIN_DAYS) * DAY_MS;
    let end_ms = LATER.wall_ms() + length_ms;
    let is_indefinite = |version: &&Version| {
        version.object.details.retention.is_some_and(|retention| retention.until_ms > end_ms)
    };
    let others = found.versions.iter().filter(|(number, _)| !governed.contains(number));
    let versions = Vec::from_iter(others.map(|(_, version)| version).filter(is_indefinite).step_by(8));
    if versions.is_empty() {
        return Ok(());
    }

    let bounded = medium.copy();
    let options = Options { retain_days: Some(RETAIN_DAYS), ..Options::new(LATER.wall) };
    Store::RULES.repair(medium.device(), bounded.device(), options)?;
    ensure!(
        survivors(&bounded, &versions, end_ms - DAY_MS)? == versions.len(),
        "a bounded retention ends early"
    );
    ensure!(survivors(&bounded, &versions, end_ms + DAY_MS)? == 0, "a bounded retention does not end");

    let governed = Vec::from_iter(governed.iter().filter_map(|number| found.versions.get(number)));
    if governed.is_empty() {
        return Ok(());
    }

    let ended = bounded.copy();
    let options = Options { retain_days: Some(0), ..Options::new(LATER.wall) };
    Store::RULES.repair(bounded.device(), ended.device(), options)?;
    ensure!(survivors(&ended, &governed, end_ms + DAY_MS)? == 0, "governance has become compliance");
    Ok(())
}

impl Store {
    pub(super) fn judge_retentions(&self, medium: &Medium, found: &View) -> Checked {
        let mut by_end: BTreeMap<u64, Vec<&Version>> = BTreeMap::new();
        let mut governed = BTreeSet::new();
        for (number, original) in &self.view.versions {
            if let Some((retention, seen)) = original.object.details.retention.zip(found.versions.get(number))
            {
                if retention.mode == LockMode::Governance {
                    governed.insert(*number);
                } else {
                    by_end.entry(retention.until_ms).or_default().push(seen);
                }
            }
        }

        for (until_ms, versions) in by_end {
            let deleted = versions.len() - survivors(medium, &versions, until_ms + OVERDUE_MS)?;
            ensure!(deleted == 0, "{deleted} retained versions can be deleted");
        }
        judge_bound(medium, found, &governed)
    }
}
