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

use crate::claims::{self, Generations, Refusal};
use crate::core::ControlCore;
use crate::drive::Requester;
use crate::lease::RETRY_MS;
use crate::stop::Stop;
use engine::ToData;
use engine::msg::{Fault, Opened, OpenedDisk};
use placement::{Disk, NewDisk, Node, key};
use reactor::{Env, Mono};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use wire::control::{Compare, MetaReply, MetaRequest, Write};
use wire::{CoreId, DiskUuid, NodeId, SliceId};

/// Requests looked at, of one node: an administrator has a hand full of new disks at a time.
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
    Refused(#[from] Refusal),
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

/// How far one is.
enum Stage {
    /// It is being opened.
    Wanted,
    /// Its slices are being opened; what they have said, and whose they are.
    Opening { disk: Disk, opened: BTreeMap<SliceId, Result<Opened, String>> },
    /// The request is to be told.
    Refused(String),
}

struct DiskRequest {
    ticket: u64,
    stage: Stage,
    in_flight: bool,
    not_before: Mono,
}

#[derive(Default)]
pub(crate) struct NewDisks {
    requests: BTreeMap<DiskUuid, DiskRequest>,
    /// Slices of the data cores that are not the node's: opened for nothing, or of a disk that was retired since.
    turned_away: BTreeSet<SliceId>,
    tickets: u64,
}

impl NewDisks {
    /// A slice has opened or failed; whether it is one of a disk that is not the node's yet.
    pub(crate) fn heard(&mut self, slice: SliceId, result: Result<Opened, String>) -> bool {
        for pending in self.requests.values_mut() {
            if let Stage::Opening { disk, opened } = &mut pending.stage
                && disk.slices.iter().any(|own| own.id == slice)
            {
                opened.insert(slice, result);
                return true;
            }
        }
        self.turned_away.contains(&slice)
    }

    /// The disk of a slice is no longer the node's: what its core still says of it means nothing.
    pub(crate) fn turned_away(&mut self, slice: SliceId) {
        self.turned_away.insert(slice);
    }

    /// Whether a slice of this process is nobody's.
    pub(crate) fn is_strange(&self, slice: SliceId) -> bool {
        let of = |pending: &DiskRequest| match &pending.stage {
            Stage::Opening { disk, .. } => disk.slices.iter().any(|own| own.id == slice),
            _ => false,
        };
        self.turned_away.contains(&slice) || self.requests.values().any(of)
    }

    /// A transaction about it has been answered.
    pub(crate) fn on_reply(&mut self, disk: DiskUuid, reply: &MetaReply, now: Mono) {
        if let Some(pending) = self.requests.get_mut(&disk) {
            pending.in_flight = false;
            if !matches!(reply, MetaReply::Applied { .. }) {
                pending.not_before = now.plus_ms(RETRY_MS);
            }
        }
    }
}

impl ControlCore {
    /// What became of a disk that was wanted.
    pub(crate) fn disk_opened(&mut self, ticket: u64, result: Result<OpenedDisk, String>) {
        let Some((uuid, pending)) =
            self.new_disks.requests.iter_mut().find(|(_, pending)| pending.ticket == ticket)
        else {
            return;
        };
        let opened = match result {
            Ok(opened) if opened.disk.uuid == *uuid => opened,
            Ok(opened) => {
                pending.stage = Stage::Refused(format!("there is disk {} now", opened.disk.uuid));
                return;
            }
            Err(why) => {
                pending.stage = Stage::Refused(NewDiskError::Unopened(why).to_string());
                return;
            }
        };
        tracing::info!(disk = %uuid, path = opened.disk.path, "opening the slices of a new disk");
        pending.stage = Stage::Opening { disk: opened.disk, opened: BTreeMap::new() };
        for (core, slices) in opened.slices {
            self.feed.order(core, ToData::OpenSlices { slices });
        }
    }

    /// Does what is due.
    pub(crate) fn plan_new_disks(&mut self, env: &mut dyn Env) {
        if self.stop != Stop::No || !self.mirror.is_ready() {
            return;
        }
        let prefix = key::new_disks_of(self.config.node);
        let pending = |uuid: &str, value: &str| Some((uuid.parse().ok()?, serde_json::from_str(value).ok()?));
        let asked: BTreeMap<DiskUuid, NewDisk> = self
            .mirror
            .range(&prefix)
            .filter_map(|item| pending(item.key.strip_prefix(&prefix)?, &item.value))
            .take(NEW_DISKS_MAX)
            .collect();
        if asked.is_empty() && self.new_disks.requests.is_empty() {
            return;
        }
        let over = |(uuid, pending): (&DiskUuid, &DiskRequest)| {
            (!pending.in_flight && asked.get(uuid).is_none_or(|new| new.refused.is_some())).then_some(*uuid)
        };
        let over: Vec<DiskUuid> = self.new_disks.requests.iter().filter_map(over).collect();
        over.into_iter().for_each(|uuid| self.end_request(uuid));
        for (uuid, new) in asked.into_iter().filter(|(_, new)| new.refused.is_none()) {
            if !self.new_disks.requests.contains_key(&uuid) {
                self.begin_request(uuid, &new);
            }
            self.further_request(env, uuid, new);
        }
        self.tell_wanted();
    }

    fn begin_request(&mut self, disk: DiskUuid, new: &NewDisk) {
        self.new_disks.tickets += 1;
        let stage = match self.may_come(disk) {
            Ok(()) => Stage::Wanted,
            Err(error) => Stage::Refused(error.to_string()),
        };
        tracing::info!(%disk, path = new.path, "a new disk");
        let ticket = self.new_disks.tickets;
        self.new_disks
            .requests
            .insert(disk, DiskRequest { ticket, stage, in_flight: false, not_before: Mono(0) });
    }

    /// What is known of a disk before it is opened.
    fn may_come(&self, disk: DiskUuid) -> Result<(), NewDiskError> {
        let node = self.config.node;
        let known = self.view.disk(disk).map(|(record, _)| record);
        let empty = Disk { uuid: disk, path: String::new(), slices: Vec::new() };
        claims::judge(node, self.registrar.process(), &empty, &Generations::new(), known)?;
        match self.config.disks.iter().find(|own| own.uuid == disk) {
            Some(own) => Err(NewDiskError::Twice { node, disk, path: own.path.clone() }),
            None => Ok(()),
        }
    }

    /// The next step of a request that stands.
    fn further_request(&mut self, env: &mut dyn Env, uuid: DiskUuid, new: NewDisk) {
        let registered = self.registrar.is_registered();
        let Some(pending) = self.new_disks.requests.get_mut(&uuid) else { return };
        if pending.in_flight || env.now() < pending.not_before || !registered {
            return;
        }
        if let Stage::Opening { disk, opened } = &pending.stage {
            if disk.slices.iter().any(|slice| !opened.contains_key(&slice.id)) {
                return;
            }
            match self.registration_of(uuid) {
                Ok(Some(request)) => return self.ask_for(env, uuid, request),
                Ok(None) => return, // the map is not complete yet
                Err(error) => self.turn_away(uuid, &error),
            }
        }
        let Some(DiskRequest { stage: Stage::Refused(why), .. }) = self.new_disks.requests.get(&uuid) else {
            return;
        };
        tracing::error!(disk = %uuid, path = new.path, why, "a new disk is refused");
        let (key, refused) = (key::new_disk(self.config.node, uuid), Some(why.clone()));
        let Ok(value) = serde_json::to_string(&NewDisk { refused, ..new }) else { return };
        let compares = vec![Compare::Exists { key: key.clone() }];
        let writes = vec![Write::Put { key, value, lease: None }];
        self.ask_for(env, uuid, MetaRequest::Txn { compares, writes });
    }

    fn ask_for(&mut self, env: &mut dyn Env, uuid: DiskUuid, request: MetaRequest) {
        if let Some(pending) = self.new_disks.requests.get_mut(&uuid) {
            pending.in_flight = true;
            self.ask(env, Requester::NewDisk(uuid), request);
        }
    }

    /// The transaction that makes a disk the node's. It compares what the judgement was made from, and that this very
    /// process still has its lease.
    fn registration_of(&self, uuid: DiskUuid) -> Result<Option<MetaRequest>, NewDiskError> {
        let Some(DiskRequest { stage: Stage::Opening { disk, opened }, .. }) =
            self.new_disks.requests.get(&uuid)
        else {
            return Ok(None);
        };
        let (node, process) = (self.config.node, self.registrar.process());
        let mut disk = disk.clone();
        let mut generations = Generations::new();
        for slice in &mut disk.slices {
            match opened.get(&slice.id) {
                Some(Ok(opened)) => {
                    slice.size_bytes = opened.size_bytes;
                    generations.insert(slice.id, opened.generation);
                }
                Some(Err(why)) => {
                    return Err(NewDiskError::Slice { disk: uuid, slice: slice.id, why: why.clone() });
                }
                None => return Ok(None),
            }
        }
        let (disk_key, node_key, request_key) = (key::disk(uuid), key::node(node), key::new_disk(node, uuid));
        let revision = |key: &str| self.mirror.get(key).map_or(wire::Revision(0), |item| item.mod_revision);
        let known = self.view.disk(uuid).map(|(record, _)| record);
        claims::judge(node, process, &disk, &generations, known)?;
        let Some(item) = self.mirror.get(&node_key) else { return Ok(None) };
        let Ok(mut record) = serde_json::from_str::<Node>(&item.value) else { return Ok(None) };
        let claim = claims::record(node, process, &disk, &generations, known);
        record.problems = self.problems_without(Some(self.configured_path(uuid, &disk.path)));
        record.disks.retain(|other| other.uuid != uuid);
        record.disks.push(disk);
        let (Ok(value), Some(claim)) = (serde_json::to_string(&record), claims::put(uuid, &claim)) else {
            return Ok(None);
        };
        let mut compares = vec![
            Compare::Exists { key: request_key.clone() },
            Compare::Bound { key: key::live(node), lease: self.registrar.session().0 },
            Compare::ModRevision { revision: revision(&node_key), key: node_key.clone() },
            Compare::ModRevision { revision: revision(&disk_key), key: disk_key },
        ];
        let mut writes =
            vec![Write::Put { key: node_key, value, lease: None }, claim, Write::Delete { key: request_key }];
        let found = self.config.status.traits(uuid);
        let (compare, write) =
            found.and_then(|found| crate::layout::traits_of(&self.view, &self.mirror, uuid, &found)).unzip();
        compares.extend(compare);
        writes.extend(write);
        Ok(Some(MetaRequest::Txn { compares, writes }))
    }

    /// Under which path the node has missed a disk that it takes now. One that it has had before may come under another name.
    fn configured_path<'a>(&'a self, disk: DiskUuid, path: &'a str) -> &'a str {
        let missed = || self.config.problems.iter().filter_map(|problem| problem.disk.as_deref());
        let record = self.view.nodes().get(&self.config.node);
        match record.and_then(|record| record.disks.iter().find(|known| known.uuid == disk)) {
            Some(known) => {
                missed().min_by_key(|missed| (*missed != path, *missed != known.path)).unwrap_or(path)
            }
            None => path,
        }
    }

    /// A request that is not there any more: fulfilled, or given up.
    fn end_request(&mut self, uuid: DiskUuid) {
        let (node, process) = (self.config.node, self.registrar.process());
        let claimed = self.view.disk(uuid).is_some_and(|(record, _)| {
            record.node == node && record.process == process && record.retired.is_none()
        });
        let has = |record: &Node| record.disks.iter().any(|disk| disk.uuid == uuid);
        let registered = claimed && self.view.nodes().get(&node).is_some_and(has);
        if !registered {
            self.turn_away(uuid, &NewDiskError::Unopened("the request was withdrawn".into()));
        }
        let Some(pending) = self.new_disks.requests.remove(&uuid) else { return };
        let Stage::Opening { disk, opened } = pending.stage else { return };
        tracing::info!(disk = %uuid, path = disk.path, "a new disk serves");
        let registered =
            self.view.nodes().get(&node).map(|record| record.problems.as_slice()).unwrap_or_default();
        self.config.problems.retain(|problem| {
            problem.disk.as_ref() != Some(&disk.path) && registered.contains(&problem.what)
        });
        self.config.disks.push(disk);
        for (slice, result) in opened {
            if let Ok(opened) = &result {
                self.marks.heard(slice, opened.generation);
            }
            self.opened.insert(slice, result);
        }
        self.tell_failed();
        self.check_ready();
    }

    /// Gives back what has been opened for nothing.
    fn turn_away(&mut self, uuid: DiskUuid, error: &NewDiskError) {
        let Some(pending) = self.new_disks.requests.get_mut(&uuid) else { return };
        let why = error.to_string();
        if let Stage::Opening { disk, .. } =
            std::mem::replace(&mut pending.stage, Stage::Refused(why.clone()))
        {
            for slice in disk.slices {
                self.new_disks.turned_away.insert(slice.id);
                let msg = ToData::GiveUp { slice: slice.id, why: why.as_str().into(), fault: Fault::Refused };
                self.feed.order(CoreId(slice.core), msg);
            }
        }
    }

    /// Whoever assembled the node learns what is to be opened.
    fn tell_wanted(&mut self) {
        let prefix = key::new_disks_of(self.config.node);
        let mut wanted = Vec::new();
        for (uuid, pending) in
            self.new_disks.requests.iter().filter(|(_, pending)| matches!(pending.stage, Stage::Wanted))
        {
            let item = self.mirror.get(&format!("{prefix}{uuid}"));
            if let Some(new) = item.and_then(|item| serde_json::from_str::<NewDisk>(&item.value).ok()) {
                wanted.push((pending.ticket, new.path));
            }
        }
        // It remembers only the last ticket that it has seen.
        wanted.sort_unstable();
        self.config.status.set(|status| status.wanted_disks = wanted);
    }
}
