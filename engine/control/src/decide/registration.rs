//! What a node registers: its record, its liveness, and its disks, as far as they may serve.
//!
//! # Invariants
//!
//! - The transaction compares the records of the node and of each disk with those that were read. Of two processes that claim
//!   the same, one fails.
//! - It refuses exactly the disks that the data cores were told to give up.
//! - A disk that has gone back in time is claimed only together with its removal from the last in-sync set, or after it.

use crate::config::{ControlConfig, ControlError};
use crate::decide::claims::{self, DiskRefusal, Generations, OldCopies};
use crate::decide::floor::FloorCheck;
use crate::decide::layout::traits_of;
use crate::observe::mirror::Mirror;
use crate::planted::Bug;
use crate::records::{GuardedWrite, put, put_leased};
use crate::view::View;
use consensus::{GROUP_KEY, Group};
use placement::{Disk, DiskRecord, FailureReason, Live, Node, key};
use reactor::Mono;
use reactor::invariant::impossible;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{DiskUuid, NodeId, Revision, SessionId, SliceId};

/// For how many lease periods another process may be live under this node's number, at another address or with other disks.
/// After that it is a second node, and not a predecessor that has just ended.
const DUPLICATE_LEASES: u64 = 3;

/// A key that is read before the registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistrationKey {
    Cluster,
    Group,
    Node,
    Live,
    Removed,
    Disk(DiskUuid),
}

impl RegistrationKey {
    pub fn name(self, node: NodeId) -> String {
        match self {
            Self::Cluster => key::CLUSTER.to_owned(),
            Self::Group => GROUP_KEY.to_owned(),
            Self::Node => key::node(node),
            Self::Live => key::live(node),
            Self::Removed => key::removed(node),
            Self::Disk(disk) => key::disk(disk),
        }
    }
}

/// A key as it was read from the store.
pub struct Fetched<T> {
    /// `None` if the key does not exist, or cannot be parsed.
    pub record: Option<T>,
    /// 0 if the key does not exist.
    revision: Revision,
}

impl<T> Fetched<T> {
    /// Picks a key from those that begin like it.
    pub fn find(items: &[KeyValue], key: &str) -> Self
    where
        T: DeserializeOwned,
    {
        Self::find_with(items, key, |value| serde_json::from_str(value).ok())
    }

    fn find_with(items: &[KeyValue], key: &str, parse: fn(&str) -> Option<T>) -> Self {
        match items.iter().find(|item| item.key == key) {
            Some(item) => Self { record: parse(&item.value), revision: item.mod_revision },
            None => Self { record: None, revision: Revision(0) },
        }
    }

    fn unchanged(&self, key: String) -> Compare {
        Compare::ModRevision { key, revision: self.revision }
    }
}

/// What a registration needs next.
pub enum Readiness {
    Read(Vec<RegistrationKey>),
    /// The data cores do not all listen yet, or are opening their slices.
    AwaitsCores,
    /// The view is behind the store's last answer. The next step may change that.
    AwaitsView,
    /// A predecessor's lease has to end, or the view has to catch up with what was read.
    AwaitsMetadata,
    /// It needs only a lease.
    Ready {
        refused: Vec<RefusedSlice>,
    },
}

pub enum RegistrationTxn {
    /// The map has changed since the disks were judged.
    Outdated,
    /// One of the transactions that come first if too many PGs count on disks that have gone back in time.
    DropOldCopies(MetaRequest),
    Register(MetaRequest),
}

#[derive(Clone, PartialEq, Debug)]
pub struct RefusedSlice {
    pub slice: SliceId,
    pub why: FailureReason,
}

struct RefusedDisk<'a> {
    disk: &'a Disk,
    why: DiskRefusal,
}

#[derive(Default)]
pub struct Registration {
    process: SessionId,

    /// The record to publish, once the data cores are ready.
    record: Option<Node>,
    generations: Generations,
    /// The slices of the disks that were not open when `generations` were taken.
    unopened: Vec<SliceId>,

    is_cluster_verified: bool,
    /// A group that an older version has founded has no record.
    stored_group: Option<Fetched<Group>>,
    stored_node: Option<Fetched<Node>>,
    stored_live: Option<Fetched<Live>>,
    /// It is read only for a node without a record.
    is_removed: Option<bool>,
    stored_disks: BTreeMap<DiskUuid, Fetched<DiskRecord>>,
    /// The store's revision when it last answered about a disk. Plans from an older view are not used.
    disks_read_at: Revision,

    floor: FloorCheck,
    /// The store's revision when it last answered about this node's liveness.
    live_read_at: Revision,

    old_copies: OldCopies,
    /// For each disk whose traits the node has found out, the write of them if one is needed.
    traits: BTreeMap<DiskUuid, Option<GuardedWrite>>,
    /// The revision of the view that `traits` and `floor` follow from.
    view_revision: Revision,

    /// The slices of the disks that are left to the module `opening` to judge and claim.
    opening: Vec<SliceId>,
    /// Disks whose slices the data cores were told to give up.
    refused: Vec<DiskUuid>,
    /// Since when another process has been live in this one's place.
    duplicate_since: Option<Mono>,
}

impl Registration {
    pub fn new(process: SessionId) -> Self {
        Self { process, ..Self::default() }
    }

    pub fn process(&self) -> SessionId {
        self.process
    }

    /// To be called when all data cores listen, and all slices but the `unopened` ones are open or have failed.
    pub fn set_record(&mut self, record: Node, generations: Generations, unopened: Vec<SliceId>) {
        self.record = Some(record);
        self.generations = generations;
        self.unopened = unopened;
    }

    pub fn has_record(&self) -> bool {
        self.record.is_some()
    }

    pub fn generations(&self) -> &Generations {
        &self.generations
    }

    /// Whether `generations` say how far a disk has come.
    pub fn can_judge(&self, disk: &Disk) -> bool {
        !disk.slices.iter().any(|slice| self.unopened.contains(&slice.id))
    }

    pub fn is_refused(&self, disk: DiskUuid) -> bool {
        self.refused.contains(&disk)
    }

    /// The slices that are registered as being opened.
    pub fn opening(&self) -> &[SliceId] {
        &self.opening
    }

    pub fn is_opening(&self, disk: &Disk) -> bool {
        disk.slices.iter().any(|slice| self.opening.contains(&slice.id))
    }

    /// Lets a disk serve, as far as its slices have not failed.
    pub fn end_opening(&mut self, disk: &Disk) {
        self.opening.retain(|opening| disk.slices.iter().all(|slice| slice.id != *opening));
    }

    /// Updates the parts of the transaction that follow from the view.
    pub fn follow_view(&mut self, config: &ControlConfig, view: &View, mirror: &Mirror) {
        self.old_copies = OldCopies::find(view, mirror.revision(), self.old_slices(config));

        self.floor.follow_view(view, config.node);

        self.traits.clear();
        self.view_revision = mirror.revision();
        for disk in &config.disks {
            if let Some(found) = config.status.traits(disk.uuid) {
                self.traits.insert(disk.uuid, traits_of(view, mirror, disk.uuid, &found));
            }
        }
    }

    /// Takes the store's reply, given at `revision`. The caller has verified that `/cluster` names the node's cluster.
    pub fn on_read(&mut self, node: NodeId, key: RegistrationKey, items: &[KeyValue], revision: Revision) {
        let name = key.name(node);
        match key {
            RegistrationKey::Cluster => self.is_cluster_verified = true,
            RegistrationKey::Group => {
                self.stored_group = Some(Fetched::find_with(items, &name, Group::parse))
            }
            RegistrationKey::Node => self.stored_node = Some(Fetched::find(items, &name)),
            RegistrationKey::Live => {
                self.live_read_at = revision;
                self.stored_live = Some(Fetched::find(items, &name));
            }
            RegistrationKey::Removed => self.is_removed = Some(items.iter().any(|item| item.key == name)),
            RegistrationKey::Disk(disk) => {
                self.disks_read_at = self.disks_read_at.max(revision);
                self.stored_disks.insert(disk, Fetched::find(items, &name));
            }
        }
    }

    /// Whether keys are missing that are read together with this one. Those that depend on the node's record come second.
    pub fn awaits_reads_beside(&self, key: RegistrationKey) -> bool {
        match key {
            RegistrationKey::Disk(_) | RegistrationKey::Removed => !self.unread_dependent_keys().is_empty(),
            _ => !self.unread_node_keys().is_empty(),
        }
    }

    fn unread_node_keys(&self) -> Vec<RegistrationKey> {
        let keys = [
            (RegistrationKey::Cluster, self.is_cluster_verified),
            (RegistrationKey::Group, self.stored_group.is_some()),
            (RegistrationKey::Node, self.stored_node.is_some()),
            (RegistrationKey::Live, self.stored_live.is_some()),
        ];
        keys.into_iter().filter(|(_, is_read)| !is_read).map(|(key, _)| key).collect()
    }

    fn unread_dependent_keys(&self) -> Vec<RegistrationKey> {
        let disks = self.own_disks().chain(self.missing_disks()).map(|disk| disk.uuid);
        let disks = disks.filter(|disk| !self.stored_disks.contains_key(disk)).map(RegistrationKey::Disk);

        let may_be_removed = self.previous_record().is_none() && self.is_removed.is_none();
        disks.chain(may_be_removed.then_some(RegistrationKey::Removed)).collect()
    }

    /// Has the next attempt begin with reading.
    pub fn forget_node_records(&mut self) {
        self.stored_node = None;
        self.stored_live = None;
        self.is_removed = None;
    }

    /// Forgets all that was read and can change.
    pub fn forget_records(&mut self) {
        self.forget_node_records();
        self.stored_disks.clear();
    }

    /// Finds out what is still needed. When nothing is, it judges the disks.
    pub fn advance(
        &mut self,
        config: &ControlConfig,
        session: SessionId,
        now: Mono,
    ) -> Result<Readiness, ControlError> {
        if !self.unread_node_keys().is_empty() {
            self.forget_records();
            return Ok(Readiness::Read(self.unread_node_keys()));
        }

        // A process that has lost a lease was here before any older node.
        if session == self.process {
            if self.view_revision < self.live_read_at {
                return Ok(Readiness::AwaitsView);
            }
            if !self.floor.attempt(config)? {
                self.forget_node_records();
                return Ok(Readiness::AwaitsMetadata);
            }
        }

        if self.record.is_none() {
            return Ok(Readiness::AwaitsCores);
        }

        if let Some(duplicate) = self.duplicate(session).cloned() {
            self.wait_for_duplicate(config, duplicate, now)?;
            return Ok(Readiness::AwaitsMetadata);
        }
        self.duplicate_since = None;

        let unread = self.unread_dependent_keys();
        if !unread.is_empty() {
            return Ok(Readiness::Read(unread));
        }
        if self.is_removed == Some(true) {
            return Err(ControlError::Removed(config.node));
        }

        // A disk that opens from here on is not part of this registration: the checks below would have missed it.
        self.opening.clone_from(&self.unopened);

        let old = self.old_slices(config);
        let old_copies_are_stale = !old.is_empty() && !self.old_copies.covers(&old, self.disks_read_at);
        let traits_are_stale = !self.traits.is_empty() && self.view_revision < self.disks_read_at;
        if old_copies_are_stale || traits_are_stale {
            return Ok(Readiness::AwaitsMetadata);
        }

        Ok(Readiness::Ready { refused: self.refuse_disks(config)? })
    }

    /// The record of another live process with this node's number. One that had this host, this address and one of these disks
    /// does not count: it is certainly a predecessor.
    fn duplicate(&self, session: SessionId) -> Option<&Node> {
        let own = self.record.as_ref()?;
        let other = self.previous_record()?;
        let live = self.stored_live.as_ref()?.record.as_ref()?;

        let has_other_disks =
            !other.disks.is_empty() && !other.disks.iter().any(|disk| self.own_disk(disk.uuid).is_some());
        let differs = other.host != own.host || other.control != own.control || has_other_disks;
        (live.session != session && differs).then_some(other)
    }

    /// A predecessor's lease ends, and that of a second node does not.
    fn wait_for_duplicate(
        &mut self,
        config: &ControlConfig,
        other: Node,
        now: Mono,
    ) -> Result<(), ControlError> {
        if self.duplicate_since.is_none() {
            tracing::info!(node = %config.node, host = other.host, control = %other.control,
                "a process of this node is still registered, at another address or with other disks; waiting for its \
                 lease to end");
        }

        let since = *self.duplicate_since.get_or_insert(now);
        if now >= since.plus_ms(config.lease_ttl_ms * DUPLICATE_LEASES) {
            return Err(ControlError::NodeInUse {
                node: config.node,
                host: other.host,
                control: other.control,
            });
        }

        self.forget_node_records();
        Ok(())
    }

    /// Settles which disks must not serve, and returns their slices.
    fn refuse_disks(&mut self, config: &ControlConfig) -> Result<Vec<RefusedSlice>, ControlError> {
        let refusals = self.refusals(config);

        // A node without a usable disk continues, as it may be needed as a voter: otherwise older copies of most nodes' disks would
        // stop the whole cluster. But one that was given only other nodes' disks has the wrong configuration.
        let foreign = refusals.iter().filter(|refused| refused.why.is_foreign()).count();
        if foreign > 0 && foreign == self.own_disks().count() {
            let reasons: Vec<String> = refusals.iter().map(|refused| refused.why.to_string()).collect();
            return Err(ControlError::Disks(reasons.join("; ")));
        }

        let mut slices = Vec::new();
        for RefusedDisk { disk, why } in &refusals {
            let why = why.reason(&config.problems);
            slices.extend(disk.slices.iter().map(|slice| RefusedSlice { slice: slice.id, why: why.clone() }));
        }

        self.refused = refusals.iter().map(|refused| refused.disk.uuid).collect();
        Ok(slices)
    }

    fn own_disks(&self) -> impl Iterator<Item = &Disk> {
        self.record.iter().flat_map(|record| &record.disks)
    }

    fn own_disk(&self, uuid: DiskUuid) -> Option<&Disk> {
        self.own_disks().find(|disk| disk.uuid == uuid)
    }

    fn previous_record(&self) -> Option<&Node> {
        self.stored_node.as_ref()?.record.as_ref()
    }

    fn previous_disks(&self) -> impl Iterator<Item = &Disk> {
        self.previous_record().into_iter().flat_map(|record| &record.disks)
    }

    /// The disks that the node had, and this process does not have.
    fn missing_disks(&self) -> impl Iterator<Item = &Disk> {
        self.previous_disks().filter(|disk| self.own_disk(disk.uuid).is_none())
    }

    fn disk_record(&self, disk: &Disk) -> Option<&DiskRecord> {
        self.stored_disks.get(&disk.uuid)?.record.as_ref()
    }

    fn judge(&self, config: &ControlConfig, disk: &Disk) -> Result<(), DiskRefusal> {
        claims::judge(config.node, self.process, disk, &self.generations, self.disk_record(disk))
    }

    /// The disks that must not serve. One that is missing and retired is of no interest any more.
    fn refusals(&self, config: &ControlConfig) -> Vec<RefusedDisk<'_>> {
        let mut refusals = Vec::new();
        for disk in self.own_disks() {
            if let Err(why) = self.check_disk(config, disk) {
                refusals.push(RefusedDisk { disk, why });
            }
        }

        for disk in self.missing_disks() {
            if self
                .disk_record(disk)
                .is_some_and(|record| record.retired.is_none() && record.node == config.node)
            {
                let why = DiskRefusal::Missing { disk: disk.uuid, path: disk.path.clone() };
                refusals.push(RefusedDisk { disk, why });
            }
        }
        refusals
    }

    fn check_disk(&self, config: &ControlConfig, disk: &Disk) -> Result<(), DiskRefusal> {
        // What is on a disk of a group that was founded apart from this one is described by other metadata.
        if let Some(Fetched { record: Some(group), .. }) = &self.stored_group
            && let Some(label) = config.disk_labels.iter().find(|label| label.disk == disk.uuid)
            && !group.owns(label.group)
        {
            return Err(DiskRefusal::OtherGroup { disk: disk.uuid, theirs: label.group });
        }

        let is_accepted = self.disk_record(disk).is_some_and(|record| record.may_be_old);
        let may_be_old = || self.is_opening(disk) || is_accepted || self.old_copies.may_leave(disk);
        match self.judge(config, disk) {
            Err(refusal) if refusal.is_old() && may_be_old() => Ok(()),
            verdict => verdict,
        }
    }

    /// The slices on disks that have gone back in time.
    fn old_slices(&self, config: &ControlConfig) -> BTreeSet<SliceId> {
        let is_old = |disk: &&Disk| {
            !self.is_opening(disk) && self.judge(config, disk).is_err_and(|refusal| refusal.is_old())
        };
        self.own_disks().filter(is_old).flat_map(|disk| &disk.slices).map(|slice| slice.id).collect()
    }

    /// The transaction that follows `Readiness::Ready`. `failed` are the slices that did not open.
    pub fn plan(&self, config: &ControlConfig, live: &Live, failed: &[SliceId]) -> RegistrationTxn {
        let Self {
            record: Some(record), stored_node: Some(stored_node), stored_live: Some(stored_live), ..
        } = self
        else {
            impossible();
            return RegistrationTxn::Outdated;
        };

        let refusals = self.refusals(config);
        if !refusals.iter().map(|refused| &refused.disk.uuid).eq(&self.refused) {
            return RegistrationTxn::Outdated;
        }

        let record = Node { disks: self.disks_to_publish(&refusals, failed), ..record.clone() };
        let mut compares = vec![
            Compare::Exists { key: key::CLUSTER.to_owned() },
            stored_node.unchanged(key::node(config.node)),
            stored_live.unchanged(key::live(config.node)),
        ];
        let mut writes = vec![
            put(key::node(config.node), &record),
            put_leased(key::live(config.node), live, live.session),
        ];
        self.add_claims(config.node, &mut compares, &mut writes);

        let old_disks = self.old_disks_to_recover(config);
        if !old_disks.is_empty() {
            let disks: Vec<DiskUuid> = old_disks.iter().map(|disk| disk.uuid).collect();
            tracing::warn!(?disks, "disks have gone back in time: they are recovered from the others");

            let removal = self.old_copies.removal(&old_disks, config.planted);
            if !removal.is_complete {
                return RegistrationTxn::DropOldCopies(MetaRequest::Txn {
                    compares: removal.compares,
                    writes: removal.writes,
                });
            }

            compares.extend(removal.compares);
            writes.extend(removal.writes);
            if let Some(guard) = self.old_copies.guard() {
                compares.push(guard.compare);
                writes.push(guard.write);
            }
        }

        RegistrationTxn::Register(MetaRequest::Txn { compares, writes })
    }

    fn disks_to_publish(&self, refusals: &[RefusedDisk], failed: &[SliceId]) -> Vec<Disk> {
        let keeps_place = |disk: &&Disk| {
            let refused = refusals.iter().find(|refused| refused.disk.uuid == disk.uuid);
            refused.is_none_or(|refused| refused.why.keeps_its_place())
        };
        let mut disks: Vec<Disk> = self.own_disks().filter(keeps_place).cloned().collect();

        // A slice that has not opened keeps the size that it had, so that no copy moves for that when it is back.
        for slice in disks.iter_mut().flat_map(|disk| &mut disk.slices) {
            let mut previous = self.previous_disks().flat_map(|disk| &disk.slices);
            if failed.contains(&slice.id)
                && let Some(known) = previous.find(|known| known.id == slice.id)
            {
                slice.size_bytes = known.size_bytes;
            }
        }

        let missing = refusals.iter().filter(|refused| matches!(refused.why, DiskRefusal::Missing { .. }));
        disks.extend(missing.map(|refused| refused.disk.clone()));
        disks
    }

    /// Claims the disks that serve for this process, and records their traits.
    fn add_claims(&self, node: NodeId, compares: &mut Vec<Compare>, writes: &mut Vec<Write>) {
        for (&uuid, stored) in &self.stored_disks {
            compares.push(stored.unchanged(key::disk(uuid)));
            let Some(disk) = self.own_disk(uuid).filter(|_| !self.is_refused(uuid)) else { continue };

            if !self.is_opening(disk) {
                let claim =
                    claims::record(node, self.process, disk, &self.generations, stored.record.as_ref());
                writes.push(put(key::disk(uuid), &claim));
            }
            if let Some(Some(traits)) = self.traits.get(&uuid).cloned() {
                compares.push(traits.compare);
                writes.push(traits.write);
            }
        }
    }

    /// The disks that have gone back in time, and serve all the same.
    fn old_disks_to_recover(&self, config: &ControlConfig) -> Vec<&Disk> {
        let old = self.old_slices(config);
        let is_old = |disk: &Disk| disk.slices.iter().any(|slice| old.contains(&slice.id));
        let mut disks: Vec<&Disk> =
            self.own_disks().filter(|disk| is_old(disk) && !self.is_refused(disk.uuid)).collect();

        if config.planted.has(Bug::OldCopyStaysInSync) {
            disks.clear();
        }
        disks
    }
}
