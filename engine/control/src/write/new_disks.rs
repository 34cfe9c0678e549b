//! Disks that a node takes while it runs.
//!
//! An administrator writes `/new-disks/NODE/UUID`. The node sees it and tells whoever assembled it
//! (`StatusInner::wanted_disks`), who opens the disk outside all loops, since that may wait for the drive, and answers
//! `DiskOpened`. The data cores open the slices, in steps, beside everything else. Only then is the disk judged as those
//! of a start are (`claims`), since a slice shows by opening how far it has come; and one transaction makes it the node's:
//! its place in `/nodes/N`, its record in `/disks/UUID`, and the end of the request. Until then nothing counts on it. What is
//! refused is said in the request, for whoever waits.
//!
//! A slice that the process had before is refused: what it was given up for is known for as long as the process. Once a
//! retired disk is off the map its node reports nothing more of it: no failure, no used space, no metrics. *Limits:* 64 disks
//! per process; 128 operations in flight on each; a late drive is not polled; a disk that was refused after it had been
//! opened stays locked until its node starts again.
//!
//! # Invariants
//!
//! - A disk enters the node's configuration only when the view shows it as claimed by this process.
//! - A request has at most one transaction in flight, and is not forgotten before the reply.
//! - Every slice that was opened for a request either becomes the node's or is given up.

use super::feed::Feed;
use super::{Answer, NodeState, Part, StopStage, Tag, Turn};
use crate::decide::claims::{self, DiskRefusal, Generations};
use crate::decide::layout::traits_of;
use crate::periods::RETRY_MS;
use crate::records::{put, while_live};
use engine::ToData;
use engine::msg::{Fault, Opened, OpenedDisk};
use placement::{Disk, NewDisk, Node, key};
use reactor::Retry;
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use thiserror::Error;
use wire::control::{Compare, MetaReply, MetaRequest, Write};
use wire::{CoreId, DiskUuid, NodeId, SliceId};

/// The requests that a node works on at once: an administrator has a handful of new disks at a time.
pub const NEW_DISKS_MAX: usize = 16;

/// Why a running node does not take a disk.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum NewDiskError {
    /// It is one of its disks.
    #[error("node {node} has disk {disk} already ({path}): this is the same disk again, or a copy of it")]
    Twice {
        /// The node.
        node: NodeId,
        /// The disk.
        disk: DiskUuid,
        /// Where it has it.
        path: String,
    },
    /// It is not what the cluster remembers.
    #[error(transparent)]
    Refused(#[from] DiskRefusal),
    /// It cannot be opened.
    #[error("{0}")]
    Unopened(String),
    /// One of its slices cannot be opened.
    #[error("slice {slice} of disk {disk} does not open: {why}")]
    Slice {
        /// The disk.
        disk: DiskUuid,
        /// The slice.
        slice: SliceId,
        /// Why not.
        why: String,
    },
}

/// What each slice of a new disk has reported so far.
type SliceResults = BTreeMap<SliceId, Result<Opened, String>>;

enum NewDiskStage {
    /// The device is being opened.
    Wanted,
    /// The data cores are opening the slices.
    Opening { disk: Disk, opened: SliceResults },
    /// The reason has to be written into the request.
    Refused(String),
}

struct DiskRequest {
    ticket: u64,
    stage: NewDiskStage,
    retry: Retry,
}

impl DiskRequest {
    fn opens(&self, slice: SliceId) -> bool {
        matches!(&self.stage, NewDiskStage::Opening { disk, .. } if disk.slices.iter().any(|own| own.id == slice))
    }
}

#[derive(Default)]
pub(crate) struct NewDisks {
    requests: BTreeMap<DiskUuid, DiskRequest>,
    last_ticket: u64,
}

impl NewDisks {
    /// Whether a data core's slice is not the node's yet.
    pub(crate) fn opens(&self, slice: SliceId) -> bool {
        self.requests.values().any(|request| request.opens(slice))
    }

    /// Has the data cores open the slices of a disk whose device is open.
    pub(crate) fn on_disk_opened(
        &mut self,
        feed: &mut Feed,
        ticket: u64,
        result: Result<OpenedDisk, String>,
    ) {
        // The request may have been withdrawn meanwhile.
        let Some((uuid, request)) = self.requests.iter_mut().find(|(_, request)| request.ticket == ticket)
        else {
            return;
        };

        request.stage = match result {
            Ok(opened) if opened.disk.uuid == *uuid => {
                tracing::info!(disk = %uuid, path = opened.disk.path, "opening the slices of a new disk");
                for (core, slices) in opened.slices {
                    feed.send(core, ToData::OpenSlices { slices });
                }
                NewDiskStage::Opening { disk: opened.disk, opened: SliceResults::new() }
            }
            Ok(opened) => NewDiskStage::Refused(format!("there is disk {} now", opened.disk.uuid)),
            Err(why) => NewDiskStage::Refused(NewDiskError::Unopened(why).to_string()),
        };
    }

    /// An unregistered slice has opened or failed.
    pub(crate) fn on_slice_opened(&mut self, slice: SliceId, result: Result<Opened, String>) {
        if let Some(request) = self.requests.values_mut().find(|request| request.opens(slice))
            && let NewDiskStage::Opening { opened, .. } = &mut request.stage
        {
            opened.insert(slice, result);
        }
    }

    fn begin(&mut self, disk: DiskUuid, stage: NewDiskStage) {
        self.last_ticket += 1;
        let request = DiskRequest { ticket: self.last_ticket, stage, retry: Retry::default() };
        self.requests.insert(disk, request);
    }

    /// Refuses a disk, and gives up the slices that were opened for it.
    fn refuse(&mut self, node: &mut NodeState, uuid: DiskUuid, why: &str) {
        let Some(request) = self.requests.get_mut(&uuid).or_bug() else { return };
        let before = std::mem::replace(&mut request.stage, NewDiskStage::Refused(why.to_owned()));

        if let NewDiskStage::Opening { disk, .. } = before {
            for slice in disk.slices {
                node.slices.abandon(slice.id);
                let msg = ToData::GiveUp { slice: slice.id, why: why.into(), fault: Fault::Refused };
                node.feed.send(CoreId(slice.core), msg);
            }
        }
    }

    fn begin_request(&mut self, node: &NodeState, disk: DiskUuid, new: &NewDisk) {
        tracing::info!(%disk, path = new.path, "a new disk");
        let stage = match precheck_disk(node, disk) {
            Ok(()) => NewDiskStage::Wanted,
            Err(error) => NewDiskStage::Refused(error.to_string()),
        };
        self.begin(disk, stage);
    }

    /// Registers the disk once all its slices have reported, or writes into the request why it is refused.
    fn advance_request(&mut self, node: &mut NodeState, turn: &mut Turn<'_>, uuid: DiskUuid, new: NewDisk) {
        let Some(request) = self.requests.get(&uuid).or_bug() else { return };
        if !request.retry.is_due(turn.now) || !node.registrar.is_registered() {
            return;
        }

        let outcome = match &request.stage {
            NewDiskStage::Wanted => Ok(None),
            NewDiskStage::Opening { disk, opened } => {
                registration_of(node, disk, opened).map_err(|error| error.to_string())
            }
            NewDiskStage::Refused(why) => Err(why.clone()),
        };

        let txn = match outcome {
            Ok(None) => return,
            Ok(Some(registration)) => registration,
            Err(why) => {
                tracing::error!(disk = %uuid, path = new.path, why, "a new disk is refused");
                self.refuse(node, uuid, &why);

                let key = key::new_disk(node.config.node, uuid);
                let compares = vec![Compare::Exists { key: key.clone() }];
                MetaRequest::Txn { compares, writes: vec![put(key, &NewDisk { refused: Some(why), ..new })] }
            }
        };

        if let Some(request) = self.requests.get_mut(&uuid).or_bug() {
            request.retry.started();
            turn.submit_tagged(Tag(request.ticket), txn);
        }
    }

    /// Forgets a request that has been fulfilled, refused or withdrawn.
    fn end_request(&mut self, node: &mut NodeState, uuid: DiskUuid) {
        let id = node.config.node;
        let is_claimed = node.view.disk(uuid).is_some_and(|(record, _)| {
            record.node == id && record.process == node.registrar.process() && record.retired.is_none()
        });
        let lists_disk = |record: &Node| record.disks.iter().any(|disk| disk.uuid == uuid);
        if !is_claimed || !node.view.nodes().get(&id).is_some_and(lists_disk) {
            self.refuse(node, uuid, "the request was withdrawn");
        }

        if let Some(request) = self.requests.remove(&uuid).or_bug()
            && let NewDiskStage::Opening { disk, opened } = request.stage
        {
            adopt_disk(node, disk, opened);
        }
    }

    /// Publishes which devices are to be opened.
    fn publish_wanted_disks(&self, node: &NodeState) {
        let prefix = key::new_disks_of(node.config.node);
        let mut wanted = Vec::new();
        for (uuid, request) in &self.requests {
            if matches!(request.stage, NewDiskStage::Wanted)
                && let Some(item) = node.mirror.get(&format!("{prefix}{uuid}"))
                && let Ok(new) = serde_json::from_str::<NewDisk>(&item.value)
            {
                wanted.push((request.ticket, new.path));
            }
        }

        // The opener remembers only the last ticket that it has seen.
        wanted.sort_unstable();
        node.config.status.set(|status| status.wanted_disks = wanted);
    }
}

impl Part for NewDisks {
    /// Follows the administrators' requests for this node.
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        if node.stop != StopStage::Running {
            return;
        }

        let mut stored = stored_disk_requests(node);
        if stored.is_empty() && self.requests.is_empty() {
            return;
        }
        stored.retain(|_, new| new.refused.is_none());

        let idle = self.requests.iter().filter(|(_, request)| !request.retry.is_in_flight());
        let ended: Vec<DiskUuid> =
            idle.map(|(uuid, _)| *uuid).filter(|uuid| !stored.contains_key(uuid)).collect();
        for uuid in ended {
            self.end_request(node, uuid);
        }

        for (uuid, new) in stored {
            if !self.requests.contains_key(&uuid) {
                self.begin_request(node, uuid, &new);
            }
            self.advance_request(node, turn, uuid, new);
        }
        self.publish_wanted_disks(node);
    }

    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        let request = self.requests.values_mut().find(|request| Tag(request.ticket) == answer.tag);
        let Some(request) = request.or_bug() else { return };
        request.retry.ended();

        if !matches!(answer.reply, MetaReply::Applied { .. }) {
            request.retry.schedule(answer.now.plus_ms(RETRY_MS));
        }
    }
}

fn stored_disk_requests(node: &NodeState) -> BTreeMap<DiskUuid, NewDisk> {
    let prefix = key::new_disks_of(node.config.node);
    let requests = node.mirror.range(&prefix).filter_map(|item| {
        let uuid = item.key.strip_prefix(&prefix)?.parse().ok()?;
        Some((uuid, serde_json::from_str(&item.value).ok()?))
    });
    requests.take(NEW_DISKS_MAX).collect()
}

/// Makes the checks for which a disk need not be open.
fn precheck_disk(node: &NodeState, disk: DiskUuid) -> Result<(), NewDiskError> {
    let id = node.config.node;
    let known = node.view.disk(disk).map(|(record, _)| record);
    let empty = Disk { uuid: disk, path: String::new(), slices: Vec::new() };
    claims::judge(id, node.registrar.process(), &empty, &Generations::new(), known)?;
    match node.config.disk(disk) {
        Some(own) => Err(NewDiskError::Twice { node: id, disk, path: own.path.clone() }),
        None => Ok(()),
    }
}

/// The transaction that makes a disk the node's. It compares what the judgement was made from, and that this very
/// process still has its lease. `None` while a slice has not reported, or the node's record cannot be read.
fn registration_of(
    node: &NodeState,
    disk: &Disk,
    opened: &SliceResults,
) -> Result<Option<MetaRequest>, NewDiskError> {
    let results: Option<Vec<_>> = disk.slices.iter().map(|slice| opened.get(&slice.id)).collect();
    let Some(results) = results else { return Ok(None) };

    let uuid = disk.uuid;
    let mut disk = disk.clone();
    let mut generations = Generations::new();
    for (slice, result) in disk.slices.iter_mut().zip(results) {
        let opened =
            result.clone().map_err(|why| NewDiskError::Slice { disk: uuid, slice: slice.id, why })?;
        slice.size_bytes = opened.size_bytes;
        generations.insert(slice.id, (&opened).into());
    }

    let id = node.config.node;
    let process = node.registrar.process();
    let known = node.view.disk(uuid).map(|(record, _)| record);
    claims::judge(id, process, &disk, &generations, known)?;
    let claim = claims::record(id, process, &disk, &generations, known);

    let Some(item) = node.mirror.get(&key::node(id)) else { return Ok(None) };
    let Ok(mut record) = serde_json::from_str::<Node>(&item.value) else { return Ok(None) };
    record.problems = node.problems_without(Some(configured_path(node, uuid, &disk.path)));
    record.disks.retain(|other| other.uuid != uuid);
    record.disks.push(disk);

    let mut compares = vec![
        Compare::Exists { key: key::new_disk(id, uuid) },
        while_live(id, node.registrar.session()),
        node.mirror.unchanged(&key::node(id)),
        node.mirror.unchanged(&key::disk(uuid)),
    ];
    let mut writes = vec![
        put(key::node(id), &record),
        put(key::disk(uuid), &claim),
        Write::Delete { key: key::new_disk(id, uuid) },
    ];
    if let Some(found) = node.config.status.traits(uuid)
        && let Some(traits) = traits_of(&node.view, &node.mirror, uuid, &found)
    {
        compares.push(traits.compare);
        writes.push(traits.write);
    }
    Ok(Some(MetaRequest::Txn { compares, writes }))
}

/// Under which path the node has missed a disk that it takes now. One that it has had before may come under another name.
fn configured_path<'a>(node: &'a NodeState, disk: DiskUuid, path: &'a str) -> &'a str {
    let missed = || node.config.problems.iter().filter_map(|problem| problem.disk.as_deref());
    let record = node.view.nodes().get(&node.config.node);
    match record.and_then(|record| record.disks.iter().find(|known| known.uuid == disk)) {
        Some(known) => missed().min_by_key(|missed| (*missed != path, *missed != known.path)).unwrap_or(path),
        None => path,
    }
}

fn adopt_disk(node: &mut NodeState, disk: Disk, opened: SliceResults) {
    tracing::info!(disk = %disk.uuid, path = disk.path, "a new disk serves");

    let record = node.view.nodes().get(&node.config.node);
    node.config.problems.retain(|problem| {
        let is_published = record.is_some_and(|record| record.problems.contains(&problem.what));
        is_published && problem.disk.as_ref() != Some(&disk.path)
    });

    node.config.disks.push(disk);
    for (slice, result) in opened {
        node.slices.on_opened(slice, result);
    }
    node.publish_failed_slices();
    node.update_node_record();
}
