//! The node's own slices: open, failed, or not allowed to serve.
//!
//! The failed slice stands in `/live/N`, so the director chooses other primaries without waiting for a lease, but not without
//! the word of the slice's core that it serves no longer. Placement leaves the slice out: copies are re-replicated on what is
//! left, of the same host where it has room. A node starts without the disks that it cannot use; at its first start it needs
//! one.
//!
//! A PG whose complete copies were all on retired disks waits until their loss is accepted; then the copy that was complete
//! last takes their place. An object page that cannot be read stops checkpoints: the slice takes changes until its log is
//! full, and has to be salvaged (`damaged`). While a PG cannot spare it, `/live/N` calls it failing, until the page has been readable
//! for minutes: placement leaves it out, and it leaves each PG as soon as enough others have everything. It is given up when all
//! can spare it, or when its log is full, as writes would wait for it.
//!
//! # Invariants
//!
//! - While the node is registered, `/live/N` calls one of its slices failed only after that slice's core has said so.

use super::NodeState;
use crate::config::StartupProblem;
use crate::decide::claims::DiskRefusal;
use engine::ToData;
use engine::msg::Fault;
use placement::{Disk, DiskFailure, FailureReason, Node, SliceCondition, SliceStat};
use std::net::SocketAddr;
use wire::{CoreId, DiskUuid, SliceId};

impl NodeState {
    pub(crate) fn on_disk_failing(&mut self, disk: DiskUuid, why: &FailureReason) {
        for slice in self.config.disk(disk).into_iter().flat_map(|disk| &disk.slices) {
            self.stats.mark_failing(slice.id, why.clone());
        }
        self.update_failing_slices();
    }

    /// Gives up a disk's slices where other copies are there. Their cores may never notice the cut themselves: a write past the end
    /// of a file extends it, and what was lost then reads as bad blocks.
    pub(crate) fn on_disk_truncated(&mut self, disk: DiskUuid, why: &FailureReason) {
        for slice in self.config.disk(disk).into_iter().flat_map(|disk| &disk.slices) {
            let why = why.clone();
            self.feed.send(CoreId(slice.core), ToData::GiveUp { slice: slice.id, why, fault: Fault::Disk });
        }
    }

    /// Announces which of this node's slices are to be emptied, and why.
    pub(crate) fn update_failing_slices(&mut self) {
        let live = &mut self.registrar.live;
        live.failing = self.stats.failing();
        live.worn = self.stats.slices_with(DiskFailure::Worn);
        live.slow = self.stats.slices_with(DiskFailure::Slow);
    }

    /// Announces on which of this node's slices clients may put nothing more.
    pub(crate) fn update_full_slices(&mut self) {
        let before = self.view.live().get(&self.config.node).map(|live| live.full.as_slice());
        let percent = self.view.settings().full_percent;
        self.registrar.live.full = self.stats.full(percent, before.unwrap_or(&[]));
    }

    pub(crate) fn mark_failed(&mut self, slice: SliceId, why: &str) {
        if self.slices.failure_of(slice) != Some(why) {
            tracing::error!(%slice, why, "a slice has failed");
            self.slices.on_opened(slice, Err(why.to_owned()));
            self.publish_failed_slices();
        }
    }

    /// The disk of this slice has failed. The cores of its other slices give those up too, where other copies are there.
    pub(crate) fn give_up_siblings(&mut self, slice: SliceId, why: &FailureReason, fault: Fault) {
        for sibling in self.config.disk_of(slice).into_iter().flat_map(|disk| &disk.slices) {
            if sibling.id != slice && self.slices.failure_of(sibling.id).is_none() {
                let msg = ToData::GiveUp { slice: sibling.id, why: why.clone(), fault };
                self.feed.send(CoreId(sibling.core), msg);
            }
        }
    }

    /// A slice of this node, or one that was its own at the last start, must not serve.
    ///
    /// Once `/live/N` calls it failed, others become primaries in its place at once. So while this process may lead PGs
    /// with it, only its core says so, when it has let it go: until then it may answer what came before. A node that is
    /// not registered leads none, and has to say it with its registration.
    pub(crate) fn refuse_slice(&mut self, slice: SliceId, why: FailureReason) {
        if self.slices.failure_of(slice) == Some(&why.text) {
            return;
        }

        let core = self.config.slices().find(|own| own.id == slice).map(|own| own.core);
        match core {
            Some(core) => {
                // A slice that has failed already is given up too, or it would come back by itself.
                let msg = ToData::GiveUp { slice, why: why.clone(), fault: Fault::Refused };
                self.feed.send(CoreId(core), msg);
                if self.registrar.is_registered() {
                    return;
                }
            }
            None => {
                let state = SliceCondition::Failed(&why.text).to_string();
                self.stats
                    .update_slice(slice, SliceStat { state, code: Some(why.code), ..SliceStat::default() });
            }
        }
        self.mark_failed(slice, &why.text);
    }

    /// Refuses the slices of a disk of this node once its record says that it is retired.
    pub(crate) fn on_disk_change(&mut self, disk: DiskUuid) {
        let is_retired = self.view.disk(disk).is_some_and(|(record, _)| record.retired.is_some());
        if is_retired {
            self.stop_missing(disk);
        }

        if is_retired && let Some(own) = self.config.disk(disk) {
            let why = DiskRefusal::Retired { disk }.reason(&self.config.problems);
            for slice in own.slices.clone() {
                self.refuse_slice(slice.id, why.clone());
            }
            self.forget_retired();
        }
    }

    /// Ends the problem of a retired disk that this process has had to start without.
    fn stop_missing(&mut self, retired: DiskUuid) {
        let published = self.view.nodes().get(&self.config.node);
        let Some(disk) = published.and_then(|node| node.disks.iter().find(|disk| disk.uuid == retired))
        else {
            return;
        };

        let before = self.config.problems.len();
        self.config.problems.retain(|problem| problem.disk.as_ref() != Some(&disk.path));
        if self.config.problems.len() < before {
            self.update_node_record();
        }
    }

    /// Forgets the disks that were retired under this process, once they are off the map: until then
    /// placement must hear that they have failed. One that was retired before this process began is still in its
    /// configuration, and that is worth saying.
    pub(crate) fn forget_retired(&mut self) {
        let process = self.registrar.process();
        let Some(published) = self.view.nodes().get(&self.config.node) else { return };
        let is_gone = |own: &Disk| {
            let known = self.view.disk(own.uuid).map(|(record, _)| record);
            known.is_some_and(|record| record.retired.is_some() && record.process == process)
                && !published.disks.iter().any(|disk| disk.uuid == own.uuid)
        };

        let gone: Vec<Disk> = self.config.disks.extract_if(.., |disk| is_gone(disk)).collect();
        if gone.is_empty() {
            return;
        }

        for disk in gone {
            tracing::info!(disk = %disk.uuid, path = disk.path, "a retired disk is forgotten");
            self.registrar.registration.end_opening(&disk);
            for slice in disk.slices {
                self.slices.remove(slice.id);
                self.stats.forget_slice(slice.id);
                self.feed.send(CoreId(slice.core), ToData::Forget { slice: slice.id });
            }
        }

        self.publish_failed_slices();
        self.update_full_slices();
        self.update_node_record();
    }

    /// Failed slices with disk, path and reason, for `/metrics`.
    pub(crate) fn failed_slices(&self) -> Vec<[String; 4]> {
        let published = self.view.nodes().get(&self.config.node).map(|node| node.disks.as_slice());
        let disks = || self.config.disks.iter().chain(published.unwrap_or(&[]));
        self.slices
            .failed()
            .map(|(slice, why)| {
                let disk = disks().find(|disk| disk.slices.iter().any(|one| one.id == slice));
                let (uuid, path) = disk.map(|d| (d.uuid.to_string(), d.path.clone())).unwrap_or_default();
                [slice.to_string(), uuid, path, why.clone()]
            })
            .collect()
    }

    pub(crate) fn publish_failed_slices(&mut self) {
        let failed = Vec::from_iter(self.slices.failed().map(|(slice, why)| (slice, why.clone())));
        self.registrar.live.failed = failed.iter().map(|(slice, _)| *slice).collect();
        self.config.status.set(|status| status.failed_slices = failed);
    }

    /// What is wrong with this node, but for a disk that it takes now.
    pub(crate) fn problems_without(&self, disk: Option<&str>) -> Vec<String> {
        let remains = |problem: &&StartupProblem| problem.disk.is_none() || problem.disk.as_deref() != disk;
        self.config.problems.iter().filter(remains).map(|problem| problem.what.clone()).collect()
    }

    /// Hands the node's record to the registration, once all of it is known.
    pub(crate) fn update_node_record(&mut self) {
        if let Some(record) = self.node_record() {
            let unopened = self.config.disks.iter().filter(|disk| !self.slices.has_opened(disk));
            let unopened = unopened.flat_map(|disk| &disk.slices).map(|slice| slice.id).collect();
            self.registrar.registration.set_record(record, self.slices.generations().clone(), unopened);
        }
    }

    /// The size with which a slice is registered before it is open, if it may be: the one that it had, so that no copy moves. A
    /// slice that the map does not know is new, and opens at once.
    fn size_while_opening(&self, slice: SliceId) -> Option<u64> {
        if !self.defers_slow_disks {
            return None;
        }

        let published = self.view.nodes().get(&self.config.node)?;
        let mut slices = published.disks.iter().flat_map(|disk| &disk.slices);
        slices.find(|known| known.id == slice).map(|known| known.size_bytes)
    }

    /// `None` while an address or the size of a slice is unknown.
    fn node_record(&self) -> Option<Node> {
        let cores = (0..self.config.data_cores).map(|core| self.addresses.cores.get(&CoreId(core)).copied());
        let cores: Vec<SocketAddr> = cores.collect::<Option<_>>()?;

        let mut disks = self.config.disks.clone();
        for slice in disks.iter_mut().flat_map(|disk| &mut disk.slices) {
            slice.size_bytes = match self.slices.outcome(slice.id) {
                Some(Ok(opened)) => opened.size_bytes,
                Some(Err(_)) => slice.size_bytes,
                None => self.size_while_opening(slice.id)?,
            };
        }

        let cluster_network = self.config.cluster_network.map(|network| placement::ClusterNetwork {
            network,
            cores: self.addresses.cluster_cores.values().copied().collect(),
        });
        Some(Node {
            id: self.config.node,
            host: self.config.host.clone(),
            control: self.addresses.control?,
            cores,
            cluster_network,
            http: self.addresses.http,
            disks,
            version: self.config.version.clone(),
            problems: self.problems_without(None),
            meta_bytes: self.config.meta.map(|region| region.len),
        })
    }
}
