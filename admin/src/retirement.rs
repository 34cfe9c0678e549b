//! A disk leaves the cluster for good, and what is lost with it.

use crate::cluster::Cluster;
use crate::disk_status::DiskStatus;
use crate::plan::Effect;
use crate::state::ClusterState;
use crate::{Error, salvage};
use meta::txn::disks::{DiskFailure, is_retired};
use meta::txn::some_of;
use placement::layout::Weight;
use placement::{Disk, Slice};
use std::time::Duration;
use wire::{DiskUuid, NodeId, PgId};

/// Stands for a successor that is still to come. The cluster keeps a disk's class and weight until its successor is there.
pub(crate) const LATER_DISK: DiskUuid = DiskUuid(0);
/// How long `status` reminds of such a successor. None may ever come.
const REMINDER_MS: u64 = 30 * meta::date::DAY_S * 1000;

/// How long those that have lost everything may take to continue with something else, before the command ends without: a
/// new leader settles within seconds, and where no disk is left to continue with, nothing comes of waiting.
const GO_ON_LIMIT: Duration = Duration::from_secs(10);

/// A disk of the cluster.
pub struct Found {
    /// Its record.
    pub disk: Disk,
    /// Its node.
    pub node: NodeId,
    /// Nothing is wrong with it, and it has not been drained.
    pub good: bool,
    /// The log or the index of one of its slices is damaged.
    pub is_damaged: bool,
    /// Its node refuses it as an older copy of itself.
    pub(crate) is_put_back: bool,
}

impl Found {
    /// For a person.
    pub fn name(&self) -> String {
        let path = if self.disk.path.is_empty() { "off the map" } else { &self.disk.path };
        format!("disk {} ({path}) of node {}", self.disk.uuid, self.node)
    }
}

/// By identity or path. One that is off the map, retired or with a forgotten node, is found by its identity.
pub fn find(current: &ClusterState, name: &str, node: Option<NodeId>) -> Result<Found, Error> {
    let uuid: Option<DiskUuid> = name.to_lowercase().parse().ok();
    let wanted = |disk: &DiskStatus| {
        let has_path = disk.path == name || format!("{}:{}", disk.host, disk.path) == name;
        (Some(disk.disk) == uuid || has_path) && node.is_none_or(|node| node == disk.node)
    };
    let mut listed = current.disks().into_iter().filter(wanted);
    let (status, None) = (listed.next(), listed.next()) else {
        let line = |disk: DiskStatus| format!("\n  {} on node {}: {}", disk.disk, disk.node, disk.state());
        let all: String = current.disks().into_iter().filter(wanted).map(line).collect();
        return Err(Error::refused(
            "choose a disk",
            format!("several disks have the path {name}: name one by its identity, or with --node{all}"),
        ));
    };
    let uuid = status.as_ref().map(|status| status.disk).or(uuid);
    let known = uuid.and_then(|uuid| Some((uuid, current.view.disk(uuid)?.0)));
    let known = known.filter(|(_, record)| node.is_none_or(|node| node == record.node));
    let (uuid, record) = known.ok_or_else(|| Error::not_found("disk", name))?;
    let serves = status
        .as_ref()
        .is_some_and(|status| status.up && status.slices_failed == 0 && status.failing.is_none());
    let reason = status.as_ref().and_then(|status| status.reason.as_ref());
    let is_damaged = status.as_ref().is_some_and(|status| status.is_damaged());
    let is_put_back = reason.is_some_and(|why| DiskFailure::parse(why) == DiskFailure::OldCopy);
    let slices = record.slices.iter().map(|mark| Slice { id: mark.slice, core: 0, size_bytes: 0 }).collect();
    let disk = Disk { uuid, path: status.map(|status| status.path).unwrap_or_default(), slices };
    let is_drained = current.view.layout.disks.get(&uuid).is_some_and(|own| own.weight == Weight::NONE)
        && disk.slices.iter().all(|slice| current.view.pgs_of_slice(slice.id).next().is_none());
    let good = serves && !is_drained && !is_retired(&current.view, uuid);
    Ok(Found { disk, node: record.node, good, is_damaged, is_put_back })
}

/// Notes on the disks that were retired for a replacement, while that has not come.
pub(crate) fn awaiting_replacement(current: &ClusterState) -> impl Iterator<Item = String> {
    current.view.layout.disks.iter().filter_map(|(disk, traits)| {
        let (record, _) = current.view.disk(*disk)?;
        let retired = record.retired.as_ref().filter(|retired| retired.replaced_by == Some(LATER_DISK))?;
        if current.date_ms().saturating_sub(retired.at_ms) > REMINDER_MS {
            return None;
        }
        let host = &current.view.nodes().get(&record.node)?.host;
        let fast = if traits.behind.is_some() { " --fast SSD" } else { "" };
        Some(format!(
            "a retired disk of {host} waits for its replacement: run `drystone disk replace {disk} NEW{fast}` there"
        ))
    })
}

/// Lines of a plan that loses these placement groups. `after` is the cluster as the plan leaves it.
pub fn planned_loss(after: &ClusterState, lost: &[PgId]) -> Result<Vec<Effect>, Error> {
    Ok(loss(after, lost)?
        .into_iter()
        .map(Effect::Plain)
        .chain(salvage::plan(after, lost, &Default::default()))
        .collect())
}

/// What the loss of these placement groups means, if there are any.
fn loss(current: &ClusterState, lost: &[PgId]) -> Result<Option<String>, Error> {
    if lost.is_empty() {
        return Ok(None);
    }
    let images = current.keys.images_in(&current.view, lost)?;
    let images = if images.is_empty() { "no image".to_owned() } else { images.join(", ") };
    let pgs: Vec<String> = lost.iter().map(PgId::to_string).collect();
    let coded = match lost.iter().any(|pg| current.view.scheme(pg.pool).code().is_some()) {
        true => {
            " In an erasure-coded pool, blocks that no data shard has left fail to read until they are written again."
        }
        false => "",
    };
    Ok(Some(format!(
        "LOST with it: what it alone held of placement group(s) {}. Images with parts there: {images}. They read as the newest \
         of the other copies has them, or as zeroes.{coded}",
        pgs.join(", ")
    )))
}

/// Waits until placement groups that have lost everything continue, and says what that means; nothing when none has.
pub fn loss_of(cluster: &mut Cluster, lost: &[PgId]) -> Result<String, Error> {
    if lost.is_empty() {
        return Ok(String::new());
    }
    cluster.wait_until(GO_ON_LIMIT, |cluster, is_late| {
        let current = ClusterState::read(cluster)?;
        let waiting = current.records().filter(|(pg, record)| lost.contains(pg) && record.primary.is_none());
        let waiting: Vec<PgId> = waiting.map(|(pg, _)| pg).collect();
        let text = loss(&current, lost)?.unwrap_or_default();
        if waiting.is_empty() { return Ok(Some(format!("\n{text}"))); }
Ok(is_late.then(|| {
            format!(
                "\n{text}\nNot to be used yet: placement group(s) {}. A disk with another copy is not up (start it, or \
                 retire it, too), or too few disks are left: `drystone status` says which.",
                some_of(&waiting)
            )
}))
})
}
