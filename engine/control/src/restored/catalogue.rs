//! The other hosts' catalogues. `meta rebuild` and `meta restore` see the disks of one host, which may have been down for long.
//! So each node compares its own disks' catalogue with what the metadata was made from, before it says what its slices hold.
//! If its own is newer, it writes the difference. The placement groups begin when all nodes have done so.
//!
//! A difference too large for one transaction is written in several. `Source::taking` is set meanwhile. The first and the last are
//! planned from the keys as they are, so any node with that catalogue or a newer one can continue. Those between come from a `Backlog`.
//!
//! *Limit:* planning goes over all keys in one step of the control core. No restored placement group serves at that time.

use super::Backup;
use super::merge::{Merged, record_json};
use super::restore::{NOT_TAKEN, combine, far_above, is_below};
use crate::date::date;
use crate::observe::mirror::Mirror;
use crate::view::View;
use consensus::Group;
use placement::restored::{Age, HELD, Known, RESTORED, Restored, Source};
use placement::{DiskRecord, NextId, key};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use wire::access::{Clients, Policy};
use wire::control::{Compare, MetaRequest, Write};
use wire::{Epoch, GroupId, NodeId, Revision};

/// Keys changed in one transaction. With `/restored` and the comparisons, this and the next stay below the store's bounds.
const TXN_KEYS_MAX: usize = 500;
/// Bytes of keys and values in one transaction.
const TXN_BYTES_MAX: usize = 96 << 10;

/// The newest state of the metadata that a node has found on its disks.
#[derive(PartialEq, Eq, Debug)]
pub struct Catalogue {
    pub(super) backup: Backup,
    age: Age,
    /// It is of restored metadata whose placement groups had begun above this epoch.
    began_above: Option<Epoch>,
}

impl Catalogue {
    pub(crate) fn new(backup: Backup) -> Self {
        let began_above = backup.restored().and_then(|restored| restored.begin_above);
        Self { age: backup.age(), began_above, backup }
    }

    pub(crate) fn newer(known: Option<Arc<Self>>, offered: Arc<Self>) -> Arc<Self> {
        known.filter(|known| !offered.age.is_newer_than(&known.age)).unwrap_or(offered)
    }

    /// Its revision, if it is a state of this group.
    pub(crate) fn revision_in(&self, group: GroupId) -> Option<Revision> {
        (self.backup.group.as_ref()?.identity == group).then_some(self.backup.revision)
    }

    /// Whether the cluster let nobody in without a key.
    pub fn is_closed(&self) -> bool {
        self.backup
            .get::<Policy>(placement::access::ACCESS)
            .is_some_and(|policy| policy.clients == Clients::Keys)
    }

    /// Whether it is of a time before this group, and of its own past.
    pub(crate) fn precedes(&self, group: &Group) -> bool {
        let is_own = self.age.own.groups.first() == Some(&group.identity);
        !is_own && self.age.basis.groups.first().is_none_or(|basis| group.owns(*basis))
    }

    /// Whether it knows of changes to pools or images that the restored metadata lacks.
    pub(crate) fn knows_more(&self, source: &Source) -> bool {
        self.age.is_newer_than(&source.age) && self.age.own.digest != source.age.own.digest
    }

    /// The epoch above which objects were written under an older state than the one that is believed now.
    fn fork(&self, source: &Source) -> Option<Epoch> {
        let believed = &source.age.basis;
        let own = &self.age.basis;
        let epoch = self.began_above.filter(|_| believed.is_after(own) && believed.digest != own.digest)?;
        source.forked_above.is_none_or(|known| epoch < known).then_some(epoch)
    }

    /// The next transaction of its node while the placement groups wait.
    pub(crate) fn plan(
        &self,
        view: &View,
        mirror: &Mirror,
        node: NodeId,
        backlog: &mut Backlog,
    ) -> Option<MetaRequest> {
        let (restored, revision) = view.holdings().unsettled()?;
        backlog.planned.take_if(|txn| !txn.can_commit(mirror));
        if let Some(txn) = &backlog.planned {
            return Some(txn.request());
        }

        let source = restored.source.as_ref()?;
        let is_outdone = source.taking.as_ref().is_some_and(|(_, taken)| taken.is_newer_than(&self.age));
        let mut txn = Txn {
            compares: vec![Compare::ModRevision { key: RESTORED.into(), revision }],
            writes: Vec::new(),
        };

        let is_taken_here =
            source.taking.as_ref().is_some_and(|(by, taken)| *by == node && *taken == self.age);
        if is_taken_here && backlog.is_current(mirror) {
            backlog.fill(&mut txn);
            return Some(txn.request());
        }

        let restored = if self.age.is_newer_than(&source.age) && !is_outdone {
            self.add_difference(view, mirror, node, backlog, &mut txn)?
        } else {
            let source = Source { forked_above: Some(self.fork(source)?), ..source.clone() };
            Restored { source: Some(source), ..restored.clone() }
        };
        if restored.source.as_ref().is_some_and(|source| source.taking.is_none()) {
            // The slices have answered with the records of before in mind.
            txn.writes.push(Write::DeletePrefix { prefix: HELD.into() });
        }
        txn.writes.push(Write::Put { key: RESTORED.into(), value: record_json(&restored), lease: None });
        Some(backlog.planned.insert(txn).request())
    }

    /// Adds as much of the difference as fits, and returns the value of `/restored` that goes with it.
    fn add_difference(
        &self,
        view: &View,
        mirror: &Mirror,
        node: NodeId,
        backlog: &mut Backlog,
        txn: &mut Txn,
    ) -> Option<Restored> {
        let now = Backup::of_items(mirror.range("/").map(AsRef::as_ref), mirror.revision(), 0)?;
        let mut restored = now.restored()?;
        let mut source = restored.source.take()?;
        let settings = if source.file.is_some() { &now } else { &self.backup };
        let Merged { mut keys, doubts, .. } =
            combine(&self.backup, Some(&now), settings, source.file.unwrap_or_default());
        keep_registered(view, &now, &mut keys);

        // Numbers that were given out since the restore stay valid, unless this catalogue has reached them.
        let mut next = now.next();
        let reached = self.backup.next();
        let above = far_above(reached);
        if reached.pool > restored.new_pools {
            restored.new_pools = above.pool;
        }
        if reached.image > source.new_images {
            source.new_images = above.image;
        }
        next = next.max(Known { pool: restored.new_pools, image: source.new_images });

        // No catalogue has the audit log.
        let stays = |key: &str| is_below(&NOT_TAKEN, key) || key.starts_with(meta::audit::LOG);
        let gone = now.keys.keys().filter(|key| !keys.contains_key(*key) && !stays(key));
        let changed = keys.iter().filter(|(key, value)| now.keys.get(*key) != Some(value));
        let changes = gone.map(|key| (key, None)).chain(changed.map(|(key, value)| (key, Some(value))));

        backlog.changes = changes.map(|(key, value)| KeyChange::new(mirror, key, value.cloned())).collect();
        if !backlog.fill(txn) {
            source.taking = Some((node, self.age.clone()));
            return Some(Restored { source: Some(source), ..restored });
        }

        let next = record_json(&NextId { pool: next.pool, image: next.image });
        txn.add(&KeyChange::new(mirror, key::NEXT_ID, Some(next)));

        let made = date(self.backup.at_ms);
        tracing::info!(%node, %made, "this node's disks have the latest state of the metadata so far: it is taken");
        if source.file.is_none() {
            restored.from = format!("the disks of node {node}, as of {made}");
        }
        restored.of_ms = self.backup.at_ms;
        restored.known_below = self.backup.horizon().known_below;
        restored.doubts.clear();
        restored.add_doubts(doubts);
        Some(Restored { source: Some(Source { age: self.age.clone(), taking: None, ..source }), ..restored })
    }
}

/// The nodes that are up have written their own records since. Of their disks a catalogue can add only their traits, and that
/// one was retired.
fn keep_registered(view: &View, now: &Backup, keys: &mut BTreeMap<String, String>) {
    for node in view.live().keys() {
        let own = key::node(*node);
        keys.extend(now.keys.get(&own).map(|value| (own, value.clone())));
        for traits in view.disks_of(*node).map(placement::layout::disk_key) {
            if let Some(value) = now.keys.get(&traits) {
                keys.entry(traits).or_insert_with(|| value.clone());
            }
        }

        for disk in view.disks_of(*node).map(key::disk) {
            let Some(mut record) = now.get::<DiskRecord>(&disk) else { continue };
            let known = keys.get(&disk).and_then(|value| serde_json::from_str::<DiskRecord>(value).ok());
            record.retired = record.retired.or(known.and_then(|known| known.retired));
            keys.insert(disk, record_json(&record));
        }
    }
}

struct Txn {
    compares: Vec<Compare>,
    writes: Vec<Write>,
}

impl Txn {
    fn add(&mut self, change: &KeyChange) {
        self.compares.push(Compare::ModRevision { key: change.key.clone(), revision: change.read });
        self.writes.push(change.write());
    }

    /// Whether all keys that it compares are as they were read.
    fn can_commit(&self, mirror: &Mirror) -> bool {
        self.compares.iter().all(|compare| {
            matches!(compare, Compare::ModRevision { key, revision } if mirror.revision_of(key) == *revision)
        })
    }

    fn request(&self) -> MetaRequest {
        MetaRequest::Txn { compares: self.compares.clone(), writes: self.writes.clone() }
    }
}

/// Writes or deletes a key that must be as it was read.
struct KeyChange {
    key: String,
    read: Revision,
    value: Option<String>,
}

impl KeyChange {
    fn new(mirror: &Mirror, key: &str, value: Option<String>) -> Self {
        Self { key: key.to_owned(), read: mirror.revision_of(key), value }
    }

    fn write(&self) -> Write {
        let key = self.key.clone();
        match self.value.clone() {
            Some(value) => Write::Put { key, value, lease: None },
            None => Write::Delete { key },
        }
    }
}

/// What the metadata does not have yet of the last plan. With many images, a plan takes seconds.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The plan's own transaction, which is sent again for as long as it can commit. Voters that plan do not answer their leader,
    /// so the first try may find none, and to plan again would depose the next one too.
    planned: Option<Txn>,
    changes: VecDeque<KeyChange>,
}

impl Backlog {
    /// Drops what is done. Returns whether something is left, and nobody has changed the keys of the next transaction.
    fn is_current(&mut self, mirror: &Mirror) -> bool {
        let done = self.changes.iter().take_while(|change| mirror.reflects(&change.write())).count();
        self.changes.drain(..done);

        let mut next = self.changes.iter().take(TXN_KEYS_MAX);
        !self.changes.is_empty() && next.all(|change| mirror.revision_of(&change.key) == change.read)
    }

    /// Adds the first changes, and returns whether all have fitted.
    fn fill(&self, txn: &mut Txn) -> bool {
        let mut bytes = 0;
        for change in &self.changes {
            // The key stands in the comparison and in the write.
            bytes += 2 * change.key.len() + change.value.as_ref().map_or(0, String::len);
            if txn.writes.len() >= TXN_KEYS_MAX || bytes > TXN_BYTES_MAX && !txn.writes.is_empty() {
                return false;
            }
            txn.add(change);
        }
        true
    }
}
