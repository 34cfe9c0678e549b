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

use crate::claims::Refusal;
use crate::config::Problem;
use crate::core::ControlCore;
use engine::ToData;
use engine::msg::Fault;
use placement::{Disk, FailureReason, Node, SliceCondition, SliceStat};
use std::net::SocketAddr;
use wire::{CoreId, DiskUuid, SliceId};

impl ControlCore {
    pub(crate) fn slice_failed(&mut self, slice: SliceId, why: &str) {
        if !matches!(self.opened.get(&slice), Some(Err(known)) if known == why) {
            tracing::error!(%slice, why, "a slice has failed");
            self.opened.insert(slice, Err(why.to_owned()));
            self.tell_failed();
        }
    }

    /// The other slices of the disk go, too, whichever cores they belong to, where other copies are there.
    pub(crate) fn disk_failed(&mut self, slice: SliceId, why: &FailureReason, fault: Fault) {
        let disk = self.config.disks.iter().find(|disk| disk.slices.iter().any(|own| own.id == slice));
        let others = disk
            .into_iter()
            .flat_map(|disk| &disk.slices)
            .filter(|own| own.id != slice && !matches!(self.opened.get(&own.id), Some(Err(_))));
        for other in others {
            let msg = ToData::GiveUp { slice: other.id, why: why.clone(), fault };
            self.feed.order(CoreId(other.core), msg);
        }
    }

    /// A slice of this node, or one that was its own at the last start, must not serve.
    ///
    /// Once `/live/N` calls it failed, others become primaries in its place at once. So while this process may lead PGs
    /// with it, only its core says so, when it has let it go: until then it may answer what came before. A node that is
    /// not registered leads none, and has to say it with its registration.
    pub(crate) fn refuse_slice(&mut self, slice: SliceId, why: FailureReason) {
        let known = self.opened.get(&slice).and_then(|result| result.as_ref().err());
        if known == Some(&why.text) {
            return;
        }
        let mut own = self.config.disks.iter().flat_map(|disk| &disk.slices);
        match own.find(|own| own.id == slice).map(|own| own.core) {
            Some(core) => {
                // Also one that has failed already: it would come back by itself.
                let msg = ToData::GiveUp { slice, why: why.clone(), fault: Fault::Refused };
                self.feed.order(CoreId(core), msg);
                if self.registrar.is_registered() {
                    return;
                }
            }
            None => {
                let state = SliceCondition::Failed(&why.text).to_string();
                self.stats.slice(slice, SliceStat { state, code: Some(why.code), ..SliceStat::default() });
            }
        }
        self.slice_failed(slice, &why.text);
    }

    /// What the cluster knows of a disk has changed: one of this node's may have been retired.
    pub(crate) fn disk_touched(&mut self, disk: DiskUuid) {
        let retired = self.view.disk(disk).is_some_and(|(record, _)| record.retired.is_some());
        let own = self.config.disks.iter().find(|own| own.uuid == disk);
        if let Some(own) = own.filter(|_| retired) {
            let slices: Vec<SliceId> = own.slices.iter().map(|slice| slice.id).collect();
            let why = Refusal::Retired { disk }.reason(&self.config.problems);
            slices.into_iter().for_each(|slice| self.refuse_slice(slice, why.clone()));
            self.forget_retired();
        }
    }

    /// Says nothing more of disks that were retired under this process. Not before they are off the map: until then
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
        let (gone, kept) = std::mem::take(&mut self.config.disks).into_iter().partition(is_gone);
        self.config.disks = kept;
        let gone: Vec<Disk> = gone;
        if gone.is_empty() {
            return;
        }
        for disk in gone {
            tracing::info!(disk = %disk.uuid, path = disk.path, "a retired disk is forgotten");
            self.registrar.end_opening(&disk);
            for slice in disk.slices {
                self.new_disks.turned_away(slice.id);
                self.opened.remove(&slice.id);
                self.stats.forget_slice(slice.id);
                self.feed.order(CoreId(slice.core), ToData::Forget { slice: slice.id });
            }
        }
        self.tell_failed();
        self.look_for_full();
        self.check_ready();
    }

    /// Failed slices with disk, path and reason, for `/metrics`.
    pub(crate) fn failed_slices(&self) -> Vec<[String; 4]> {
        let published = self.view.nodes().get(&self.config.node).map(|node| node.disks.as_slice());
        let disks = || self.config.disks.iter().chain(published.unwrap_or(&[]));
        let failed = self.opened.iter().filter_map(|(slice, result)| Some((*slice, result.as_ref().err()?)));
        failed
            .map(|(slice, why)| {
                let disk = disks().find(|disk| disk.slices.iter().any(|one| one.id == slice));
                let (uuid, path) = disk.map(|d| (d.uuid.to_string(), d.path.clone())).unwrap_or_default();
                [slice.to_string(), uuid, path, why.clone()]
            })
            .collect()
    }

    pub(crate) fn tell_failed(&mut self) {
        let failed: Vec<(SliceId, String)> = self
            .opened
            .iter()
            .filter_map(|(slice, result)| Some((*slice, result.as_ref().err()?.clone())))
            .collect();
        self.registrar.news.failed = failed.iter().map(|(slice, _)| *slice).collect();
        self.config.status.set(|status| status.failed_slices = failed);
    }

    /// What is wrong with this node, but for a disk that it takes now.
    pub(crate) fn problems_without(&self, disk: Option<&str>) -> Vec<String> {
        let stands = |problem: &&Problem| problem.disk.is_none() || problem.disk.as_deref() != disk;
        self.config.problems.iter().filter(stands).map(|problem| problem.what.clone()).collect()
    }

    /// Everything that the registration says is known.
    pub(crate) fn check_ready(&mut self) {
        let Some(control) = self.control_addr else { return };
        let cores: Vec<SocketAddr> = (0..self.config.data_cores)
            .filter_map(|core| self.listening.get(&CoreId(core)).copied())
            .collect();
        let mut disks = self.config.disks.clone();
        let mut slices = disks.iter_mut().flat_map(|disk| &mut disk.slices);
        let all_known = slices.all(|slice| match self.opened.get(&slice.id) {
            Some(Ok(opened)) => {
                slice.size_bytes = opened.size_bytes;
                true
            }
            Some(Err(_)) => true,
            None => match self.size_while_opening(slice.id) {
                Some(size_bytes) => {
                    slice.size_bytes = size_bytes;
                    true
                }
                None => false,
            },
        });
        if cores.len() == usize::from(self.config.data_cores) && all_known {
            let (id, host, version) =
                (self.config.node, self.config.host.clone(), self.config.version.clone());
            let (problems, http) = (self.problems_without(None), self.http_addr);
            let cluster_network = self.config.cluster_network.map(|network| placement::ClusterNetwork {
                network,
                cores: self.cluster_listening.values().copied().collect(),
            });
            let node = Node { id, host, control, cores, cluster_network, http, disks, version, problems };
            let unopened = self.config.disks.iter().filter(|disk| !self.has_opened(disk));
            let unopened = unopened.flat_map(|disk| &disk.slices).map(|slice| slice.id).collect();
            self.registrar.ready(node, self.marks.generations().clone(), unopened);
        }
    }
}
