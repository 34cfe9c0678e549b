//! A snapshot that the cluster would remove by itself stays while it is read.
//!
//! Each node lists in `Seen::read` those that its clients have open. The leader remembers them for a while after that, by its
//! monotonic clock, so a reader can move to another node. A temporary snapshot that nobody has read for this long is removed:
//! the command that took it is gone.

use crate::observe::mirror::Mirror;
use crate::periods::READER_GRACE_MS;
use crate::txn::{Keys, snapshots};
use crate::view::LayerMap;
use crate::view::View;
use placement::layers::Snapshot;
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::MetaRequest;
use wire::{ImageId, Layer, Revision};

/// Snapshots that one node lists.
const LISTED_MAX: usize = 2_048;
/// Temporary snapshots removed in one pass.
const REMOVED_MAX: usize = 32;

/// Those of the open snapshots that a node has to list.
pub(crate) fn to_list(
    map: &LayerMap,
    open: impl Iterator<Item = (ImageId, Layer)>,
) -> BTreeSet<(ImageId, Layer)> {
    let expires = |snapshot: &Snapshot| snapshot.temporary || snapshot.period_s.is_some();
    let all: BTreeSet<_> = open.filter(|id| map.snapshot(*id).is_some_and(expires)).collect();
    all.into_iter().take(LISTED_MAX).collect()
}

/// What the leader knows of readers.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReaders {
    now: Mono,
    /// When this node began to lead, and the revision then. It does not know who read older snapshots just before.
    since: Option<(Mono, Revision)>,
    last_read: BTreeMap<(ImageId, Layer), Mono>,
}

impl SnapshotReaders {
    /// Follows what the nodes list. Only the leader does that.
    pub(crate) fn update(&mut self, view: &View, mirror: &Mirror, now: Mono) {
        let map = view.layers();
        let settled = view.settled();
        self.now = now;
        self.since.get_or_insert((now, mirror.revision()));

        self.last_read.retain(|id, at| {
            map.snapshots
                .get(id)
                .is_some_and(|snapshot| snapshot.temporary || now < at.plus_ms(READER_GRACE_MS))
        });
        self.last_read.extend(map.seen.values().flat_map(|seen| &seen.read).map(|id| (*id, now)));

        for (id, snapshot) in map.temporary().iter().filter_map(|id| map.snapshots.get_key_value(id)) {
            let at = self.last_read.entry(*id).or_insert(now);
            // Its command cannot open it before all nodes know of it.
            if mirror.revision_of(&snapshot.key()) > settled {
                *at = now;
            }
        }
    }

    /// Whether a snapshot is being read, or may be.
    pub(crate) fn may_be_read(&self, mirror: &Mirror, snapshot: &Snapshot) -> bool {
        let is_recent = |at: &Mono| self.now < at.plus_ms(READER_GRACE_MS);
        self.last_read.get(&(snapshot.image, snapshot.lineage.layer)).is_some_and(is_recent)
            || self
                .since
                .is_some_and(|(at, then)| is_recent(&at) && mirror.revision_of(&snapshot.key()) <= then)
    }

    /// The removals of temporary snapshots that are due.
    pub(crate) fn abandoned(&self, view: &View, mirror: &Mirror) -> Vec<MetaRequest> {
        let known = self.last_read.keys().filter_map(|id| view.layers().snapshot(*id));
        let due = known.filter(|snapshot| is_temporary(snapshot) && !self.may_be_read(mirror, snapshot));
        let remove = |snapshot: &Snapshot| {
            let image = snapshot.image;
            let layer = snapshot.lineage.layer;
            let request =
                snapshots::remove(&Keys::of(mirror, &snapshots::reads(image, layer)), image, layer).ok()?;
            tracing::info!(%image, snapshot = snapshot.name, "removing a temporary snapshot that nobody reads");
            Some(request)
        };
        due.filter_map(remove).take(REMOVED_MAX).collect()
    }
}

fn is_temporary(snapshot: &Snapshot) -> bool {
    snapshot.temporary && !snapshot.hidden
}
