//! What a node registers: its record, its liveness, and its disks, as far as they may serve.

use crate::claims::{self, Refusal};
use crate::config::{ControlConfig, ControlError};
use crate::lease::{Ask, RETRY_MS, Registrar, RegistrarAction, RegistrationStage};
use crate::planted::Bug;
use placement::{Disk, Node, key};
use reactor::Mono;
use std::collections::BTreeSet;
use wire::control::{Compare, MetaRequest, Write};
use wire::{DiskUuid, SliceId};

/// How long another process may be alive under this node's number, at another address or with other disks, before
/// it counts as a second node and not as a predecessor that has just ended: three times a lease.
const TWIN_TIMES: u64 = 3;

impl Registrar {
    /// The disks in the node's record as it was.
    fn disks_before(&self) -> Vec<Disk> {
        let before = self.node.as_ref().and_then(|(item, _)| item.as_ref());
        let before: Option<Node> = before.and_then(|item| serde_json::from_str(&item.value).ok());
        before.map(|node| node.disks).unwrap_or_default()
    }

    /// A slice that has not opened keeps the size that it had, so that no copy moves for that when it is back.
    fn keep_sizes(&self, record: &mut Node) {
        let before = self.disks_before();
        let slices = record.disks.iter_mut().flat_map(|disk| &mut disk.slices);
        for slice in slices.filter(|slice| self.news.failed.contains(&slice.id)) {
            if let Some(known) =
                before.iter().flat_map(|disk| &disk.slices).find(|known| known.id == slice.id)
            {
                slice.size_bytes = known.size_bytes;
            }
        }
    }

    /// The disks that the node had, and this process does not have.
    fn missing(&self) -> Vec<Disk> {
        let own = self.record.iter().flat_map(|record| &record.disks);
        let own: Vec<DiskUuid> = own.map(|disk| disk.uuid).collect();
        self.disks_before().into_iter().filter(|disk| !own.contains(&disk.uuid)).collect()
    }

    pub(crate) fn all_disks(&self) -> impl Iterator<Item = Disk> {
        let own = self.record.iter().flat_map(|record| record.disks.clone());
        own.chain(self.missing()).collect::<Vec<_>>().into_iter()
    }

    /// Disks that must not serve. One that is missing and retired is of no interest any more.
    pub(crate) fn refused(&self, config: &ControlConfig) -> Vec<(Disk, Refusal)> {
        let known = |disk: &Disk| self.disks.get(&disk.uuid).and_then(|(record, _)| record.as_ref());
        let own = self.record.iter().flat_map(|record| &record.disks).filter_map(|disk| {
            if let Some(refusal) = self.is_strange(config, disk) {
                return Some((disk.clone(), refusal));
            }
            let verdict = claims::judge(config.node, self.process, disk, &self.generations, known(disk));
            let accepted = known(disk).is_some_and(|record| record.may_be_old);
            let serves = |refusal: &Refusal| {
                refusal.is_old() && (self.is_opening(disk) || accepted || self.old.may_leave(disk))
            };
            let refusal = verdict.err().filter(|refusal| !serves(refusal));
            refusal.map(|refusal| (disk.clone(), refusal))
        });
        let missing = self.missing().into_iter().filter(|disk| {
            known(disk).is_some_and(|record| record.retired.is_none() && record.node == config.node)
        });
        let missing = missing.map(|disk| {
            let refusal = Refusal::Missing { disk: disk.uuid, path: disk.path.clone() };
            (disk, refusal)
        });
        own.chain(missing).collect()
    }

    /// A disk that was part of a group founded apart from this one holds what other metadata speaks of.
    fn is_strange(&self, config: &ControlConfig, disk: &Disk) -> Option<Refusal> {
        let group = self.group.as_ref()?.as_ref()?;
        let theirs = config.disk_labels.iter().find(|label| label.disk == disk.uuid)?.group;
        (!group.owns(theirs)).then_some(Refusal::OtherGroup { disk: disk.uuid, theirs })
    }

    /// Slices on disks that have gone back in time.
    pub(crate) fn old_slices(&self, config: &ControlConfig) -> BTreeSet<SliceId> {
        let is_old = |disk: &&Disk| {
            let known = self.disks.get(&disk.uuid).and_then(|(record, _)| record.as_ref());
            let verdict = claims::judge(config.node, self.process, disk, &self.generations, known);
            !self.is_opening(disk) && verdict.is_err_and(|refusal| refusal.is_old())
        };
        let own = self.record.iter().flat_map(|record| &record.disks);
        own.filter(is_old).flat_map(|disk| &disk.slices).map(|slice| slice.id).collect()
    }

    /// A live process with our node number is our predecessor if it had our address and one of our disks. Otherwise we wait: a
    /// predecessor's lease ends, a second node's does not.
    pub(crate) fn wait_for_twin(
        &mut self,
        config: &ControlConfig,
        now: Mono,
    ) -> Option<Vec<RegistrarAction>> {
        let (record, (live, _), (item, _)) =
            (self.record.as_ref()?, self.live.as_ref()?, self.node.as_ref()?);
        let theirs: Option<Node> = item.as_ref().and_then(|item| serde_json::from_str(&item.value).ok());
        let ours = |disk: &Disk| record.disks.iter().any(|own| own.uuid == disk.uuid);
        let is_unlike = |node: &Node| {
            let exchanged = !node.disks.is_empty() && !node.disks.iter().any(ours);
            node.host != record.host || node.control != record.control || exchanged
        };
        let other = live.as_ref().is_some_and(|live| live.session != self.session);
        let Some(twin) = theirs.filter(is_unlike).filter(|_| other) else {
            self.twin_since = None;
            return None;
        };
        if self.twin_since.is_none() {
            tracing::info!(node = %config.node, host = twin.host, control = %twin.control,
                "a process of this node is still registered, at another address or with other disks; waiting for its \
                 lease to end");
        }
        let since = *self.twin_since.get_or_insert(now);
        if now >= since.plus_ms(config.lease_ttl_ms * TWIN_TIMES) {
            let (node, host, control) = (config.node, twin.host, twin.control);
            return Some(vec![RegistrarAction::Fail(ControlError::NodeInUse { node, host, control })]);
        }
        (self.node, self.live) = (None, None);
        self.step = RegistrationStage::Waiting(now.plus_ms(RETRY_MS));
        Some(Vec::new())
    }

    pub(crate) fn register(&mut self, config: &ControlConfig, sent: Mono) -> Option<RegistrarAction> {
        let refused = self.refused(config);
        if !refused.iter().map(|(disk, _)| disk.uuid).eq(self.refused.iter().copied()) {
            return None; // judged again: the map has changed
        }
        let mut record = self.record.clone()?;
        self.keep_sizes(&mut record);
        record.disks.retain(|disk| {
            let refusal = refused.iter().find(|(other, _)| other.uuid == disk.uuid);
            refusal.is_none_or(|(_, refusal)| refusal.keeps_its_place())
        });
        let is_missing = |refusal: &Refusal| matches!(refusal, Refusal::Missing { .. });
        record.disks.extend(refused.iter().filter(|(_, r)| is_missing(r)).map(|(disk, _)| disk.clone()));
        let record = serde_json::to_string(&record).ok()?;
        let live = self.live_value()?;
        let (node_revision, live_revision) = (self.node.as_ref()?.1, self.live.as_ref()?.1);
        let (node_key, live_key) = (key::node(config.node), key::live(config.node));
        self.step = RegistrationStage::Writing;
        let mut compares = vec![
            Compare::Exists { key: key::CLUSTER.to_owned() },
            Compare::ModRevision { key: node_key.clone(), revision: node_revision },
            Compare::ModRevision { key: live_key.clone(), revision: live_revision },
        ];
        let lease = Some(self.session.0);
        let mut writes = vec![
            Write::Put { key: node_key, value: record, lease: None },
            Write::Put { key: live_key, value: live, lease },
        ];
        for (disk, (known, revision)) in &self.disks {
            compares.push(Compare::ModRevision { key: key::disk(*disk), revision: *revision });
            let own = self.record.iter().flat_map(|record| &record.disks).find(|own| own.uuid == *disk);
            let serves = !refused.iter().any(|(other, _)| other.uuid == *disk);
            if let Some(own) = own.filter(|_| serves) {
                if !self.is_opening(own) {
                    let new =
                        claims::record(config.node, self.process, own, &self.generations, known.as_ref());
                    writes.push(claims::put(*disk, &new)?);
                }
                let (compare, write) = self.traits.get(disk).and_then(|(_, txn)| txn.clone()).unzip();
                compares.extend(compare);
                writes.extend(write);
            }
        }
        let (old, own) = (self.old_slices(config), self.record.iter().flat_map(|record| &record.disks));
        let is_taken_back = |disk: &&Disk| {
            disk.slices.iter().any(|slice| old.contains(&slice.id))
                && !refused.iter().any(|(other, _)| other.uuid == disk.uuid)
        };
        let taken_back: Vec<&Disk> = own.filter(is_taken_back).collect();
        if !taken_back.is_empty() && !config.planted.has(Bug::OldCopyStaysInSync) {
            let disks: Vec<DiskUuid> = taken_back.iter().map(|disk| disk.uuid).collect();
            tracing::warn!(?disks, "disks have gone back in time: they are recovered from the others");
            let (unchanged, without, all) = self.old.leave(&taken_back, config.planted);
            if !all {
                return Some(RegistrarAction::Submit(
                    Ask::Leave,
                    MetaRequest::Txn { compares: unchanged, writes: without },
                ));
            }
            let (is_first, guard) = self.old.guard().unzip();
            compares.extend(unchanged.into_iter().chain(is_first));
            writes.extend(without.into_iter().chain(guard));
        }
        Some(RegistrarAction::Submit(Ask::Register(sent), MetaRequest::Txn { compares, writes }))
    }
}
