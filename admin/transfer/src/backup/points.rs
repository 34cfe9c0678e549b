//! Chooses among the points of a group's standbys the one to go back to.

use super::site::{Entry, Snapshots, grouped};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_operations::present_access;
use meta::date::date;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{counted, format_seconds, some_of};
use placement::files::Kind;
use placement::layers::Snapshot;
use std::collections::BTreeSet;

/// Times are shown and typed in whole seconds.
pub(crate) fn is_at_or_before(event_ms: u64, at_ms: u64) -> bool {
    event_ms / 1000 <= at_ms / 1000
}

/// The point of each member, whose points come the oldest first. Without `at_ms` that is its last one.
///
/// A member may have a point that the others have lost to pruning. So with `at_ms`, the last one up to then that all have comes first.
fn choose<'a>(members: &[Vec<&'a Snapshot>], at_ms: Option<u64>) -> Vec<Option<&'a Snapshot>> {
    let Some(at_ms) = at_ms else { return members.iter().map(|points| points.last().copied()).collect() };

    let is_early = |point: &&Snapshot| is_at_or_before(point.created_ms, at_ms);
    let early: Vec<Vec<&Snapshot>> =
        members.iter().map(|points| points.iter().copied().filter(is_early).collect()).collect();
    let is_shared = |ms: &u64| {
        early.iter().all(|points| points.is_empty() || points.iter().any(|point| point.created_ms == *ms))
    };
    let shared_ms = early.iter().flatten().map(|point| point.created_ms).filter(is_shared).max();

    let of_member = |points: &Vec<&'a Snapshot>| {
        points.iter().rfind(|point| shared_ms.is_none_or(|ms| point.created_ms == ms)).copied()
    };
    early.iter().map(of_member).collect()
}

/// Names the access keys that a store has with this point, for a plan that cannot learn what its source has revoked since.
pub(crate) fn describe_returning_keys(cluster: &Cluster, entry: &Entry, point: &Snapshot) -> Option<String> {
    if Kind::of(entry.name()) != Some(Kind::Store) {
        return None;
    }

    let keys = present_access::describe_keys(cluster, &format!("{}@{}", entry.image.name, point.name));
    let when = date(point.created_ms);
    Some(format!(
        "{} has the grants and access keys of {when}, also any that were revoked since: {keys}",
        entry.name()
    ))
}

/// A standby, and the point that it goes back to.
pub(crate) struct Chosen<'a> {
    pub entry: &'a Entry,
    pub point: Snapshot,
}

/// The points of some standbys.
#[derive(Default)]
pub(crate) struct Choice<'a> {
    pub groups: Vec<Vec<Chosen<'a>>>,
    /// The names of those that have no such point.
    pub without_point: Vec<String>,
    /// The names of those whose group has no point in common.
    mixed: Vec<String>,
    /// The chosen points that are known to have lost blocks.
    damaged: Vec<String>,
}

impl<'a> Choice<'a> {
    pub fn read(cluster: &mut Cluster, standbys: &[&'a Entry], at_ms: Option<u64>) -> Result<Self, Error> {
        let mut choice = Self::default();

        // One that its job leaves out lacks its group's later points, and must not hold the others back.
        let group_of = |entry: &&Entry| entry.replica.group.clone().filter(|_| !entry.replica.excluded);
        let groups = grouped(standbys.iter().copied(), group_of);

        for some in groups.chunks(GROUP_MAX) {
            let images = Vec::from_iter(some.iter().flatten().map(|entry| entry.id()));
            let snapshots = Snapshots::read(cluster, &images)?;
            for group in some {
                let members = Vec::from_iter(group.iter().map(|entry| points_in(snapshots.of(entry.id()))));
                let may_be_mixed = at_ms.is_some() || group.iter().any(|entry| entry.is_retired());
                choice.add(group, choose(&members, at_ms), may_be_mixed);
            }
        }

        let lost = cluster.lost_objects()?;
        let damaged = choice.all().filter(|chosen| lost.iter().any(|object| object.spoils(&chosen.point)));
        choice.damaged = damaged.map(|it| format!("{}@{}", it.entry.name(), it.point.name)).collect();
        Ok(choice)
    }

    fn add(&mut self, group: &[&'a Entry], points: Vec<Option<&Snapshot>>, may_be_mixed: bool) {
        let mut chosen = Vec::new();
        for (entry, point) in group.iter().copied().zip(points) {
            match point {
                Some(point) => chosen.push(Chosen { entry, point: point.clone() }),
                None => self.without_point.push(entry.name().to_owned()),
            }
        }

        let times = BTreeSet::from_iter(chosen.iter().map(|member| member.point.created_ms));
        if may_be_mixed && times.len() > 1 {
            self.mixed.extend(chosen.iter().map(|member| member.entry.name().to_owned()));
        }
        if !chosen.is_empty() {
            self.groups.push(chosen);
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Chosen<'a>> {
        self.groups.iter().flatten()
    }

    /// Says how many images there are, and how old the oldest of their points is.
    pub fn describe(&self, now_ms: u64) -> String {
        let oldest_ms = self.all().map(|chosen| chosen.point.created_ms).min().unwrap_or(now_ms);
        format!(
            "{}, whose oldest point is of {}, {} ago",
            counted(self.all().count(), "image", "images"),
            date(oldest_ms),
            format_seconds(now_ms.saturating_sub(oldest_ms) / 1000)
        )
    }

    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.without_point.is_empty() {
            warnings.push(format!(
                "these have no such point, and are left out: {}",
                some_of(&self.without_point)
            ));
        }
        let excluded = self.all().map(|chosen| chosen.entry).filter(|entry| entry.replica.excluded);
        let excluded = Vec::from_iter(excluded.map(Entry::name));
        if !excluded.is_empty() {
            warnings.push(format!(
                "the job no longer backs these up, so their points may be old: {}",
                some_of(&excluded)
            ));
        }
        if !self.damaged.is_empty() {
            warnings.push(format!(
                "these points have lost blocks, and `--at` may find a sound one: {}",
                some_of(&self.damaged)
            ));
        }
        if !self.mixed.is_empty() {
            warnings.push(format!(
                "these are of different instants than others of their group: {}",
                some_of(&self.mixed)
            ));
        }
        warnings
    }
}

pub(crate) fn points_in(snapshots: &[Snapshot]) -> Vec<&Snapshot> {
    snapshots.iter().filter(|snapshot| snapshot.is_point()).collect()
}
