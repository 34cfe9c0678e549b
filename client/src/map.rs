//! What the client knows of the cluster: pools, images, nodes, and for each PG of its pools the epoch and
//! where the primary is reached. Compact, because a pool may have thousands of PGs.
//!
//! # Invariants
//!
//! - The map is the metadata of one revision, as far as it is subscribed to.
//! - Between two calls every PG is resolved: its peers are those of its record's slices, on nodes that are live.

mod classes;
mod host;
mod records;

pub use host::Host;

use crate::index::{NIL, PeerIndex};
use crate::stored_hold::StoredHold;
use classes::DiskClasses;
use placement::connectivity::{NETWORK_VERDICT, NetworkVerdict};
use placement::key::Key;
use placement::layers::{self, Snapshot};
use placement::layout::LAYOUT;
use placement::tenants::{SUSPENDED, TenantSet};
use placement::{FromJson, Hold, Image, Live, Node, PgRecord, Pool, Successor, key};
use reactor::invariant::OrBug;
use records::update;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use wire::control::{Change, KeyValue};
use wire::shard::{Code, DATA_SHARDS, Position};
use wire::subscription::key_and_item;
use wire::{Epoch, HoldNumber, ImageId, Layer, NodeId, PgId, PoolId, Revision, SessionId, SliceId};

/// How `key::successor` ends.
const ADMISSION_SUFFIX: &str = "/successor";

/// Most PGs of a pool that a client keeps a table for. Ten times what a thousand hosts need; a key beyond
/// it is ignored instead of making us allocate by somebody's number.
const PGS_PER_POOL_MAX: u32 = 1 << 18;

pub(crate) const DATA_SHARDS_MAX: usize = *DATA_SHARDS.end() as usize;

/// A member of a PG that may answer reads in place of the primary.
#[derive(Clone, Copy)]
pub(crate) struct Member {
    pub slice: SliceId,
    pub peer: PeerIndex,
}

/// For each data position of a coded PG, a member in sync.
pub(crate) type DataMembers = [Option<Member>; DATA_SHARDS_MAX];

/// The core that serves a slice.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint {
    pub addr: SocketAddr,
    pub node: NodeId,
}

/// Gives the index of the connection to a core.
type PeerOf<'a> = &'a mut dyn FnMut(Endpoint) -> PeerIndex;

/// Which state of an image's records a map has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Revisions {
    image: Revision,
    hold: Revision,
    generation: u64,
}

/// A PG as the client needs it.
#[derive(Clone, Copy)]
pub(crate) struct PgEntry {
    pub epoch: Epoch,
    pub primary: Option<SliceId>,
    /// The primary's place among the peers; `NIL` while there is no primary or its node is not live.
    pub peer: PeerIndex,
    pub reads: ReadRoute,
}

/// Whom the first try of a read asks.
#[derive(Clone, Copy)]
pub(crate) enum ReadRoute {
    Primary,
    /// A copy in sync on the client's host, unless the primary is there or on a faster disk.
    Near(Member),
    /// The data members of a coded pool.
    Shards(Code),
}

const NO_PG: PgEntry = PgEntry { epoch: Epoch(0), primary: None, peer: NIL, reads: ReadRoute::Primary };

/// What a change touched, so that only that is worked on.
#[derive(Clone, Copy, Default)]
pub(crate) struct MapChange {
    /// Nodes, their liveness or the layout: every PG has to be resolved again.
    pub nodes: bool,
    /// Images or pools: open images have to be looked at.
    pub images: bool,
}

#[derive(Default)]
pub(crate) struct ClusterMap {
    nodes: BTreeMap<NodeId, Node>,
    live: BTreeMap<NodeId, Live>,
    live_revisions: BTreeMap<NodeId, Revision>,
    verdict: NetworkVerdict,
    host: Option<Host>,
    /// The nodes on that host.
    local: BTreeSet<NodeId>,
    /// The slices on that host that are in good health.
    near: BTreeSet<SliceId>,
    classes: DiskClasses,
    pools: BTreeMap<PoolId, Pool>,
    images: BTreeMap<ImageId, (Image, Revision)>,
    /// Who holds images, as far as they are open, and whether that client lives.
    holds: BTreeMap<ImageId, (StoredHold, Revision)>,
    /// The session behind each sign of life.
    alive: BTreeMap<ImageId, String>,
    /// The hosts that are admitted for migrations, by their keys, each with the revision of its record.
    admitted: BTreeMap<String, (String, Revision)>,
    generations: BTreeMap<ImageId, u64>,
    /// Empty unless somebody subscribes to these records.
    suspended: TenantSet,
    snapshots: BTreeMap<(ImageId, Layer), Snapshot>,
    /// Each PG's members that act and are in sync.
    copies: BTreeMap<PgId, Vec<SliceId>>,
    /// The same for coded pools, each with its position.
    shards: BTreeMap<PgId, Vec<(SliceId, Position)>>,
    /// Which of them is asked for each data position.
    data_members: BTreeMap<PgId, DataMembers>,
    /// Slices that are failing, or whose nodes are stopping.
    departing: BTreeSet<SliceId>,
    /// The slices of live nodes.
    slices: BTreeMap<SliceId, Endpoint>,
    pgs: BTreeMap<PoolId, Vec<PgEntry>>,
    /// PGs changed since the last `resolve`.
    dirty: Vec<PgId>,
}

impl ClusterMap {
    pub(crate) fn set_host(&mut self, host: Host) {
        self.host = Some(host);
    }

    pub(crate) fn revisions(&self, image: ImageId) -> Revisions {
        Revisions {
            image: self.image_revision(image).unwrap_or(Revision(0)),
            hold: self.hold(image).map_or(Revision(0), |(_, revision)| revision),
            generation: self.generation(image),
        }
    }

    pub(crate) fn image(&self, id: ImageId) -> Option<&Image> {
        self.images.get(&id).map(|(image, _)| image)
    }

    /// Whether an image's tenant is known to be suspended or removed.
    pub(crate) fn is_suspended(&self, id: ImageId) -> bool {
        self.image(id).is_some_and(|image| self.suspended.owns(&image.name))
    }

    /// When an image's record was last written.
    pub(crate) fn image_revision(&self, id: ImageId) -> Option<Revision> {
        self.images.get(&id).map(|(_, revision)| *revision)
    }

    /// Who holds an image, or did so last, and since which revision.
    pub(crate) fn hold(&self, id: ImageId) -> Option<(&Hold, Revision)> {
        self.holds.get(&id).map(|(stored, revision)| (&stored.hold, *revision))
    }

    /// The host that is admitted as the destination of an image's migration.
    pub(crate) fn admitted_host(&self, id: ImageId) -> Option<&String> {
        self.admitted.get(&key::successor(id)).map(|(host, _)| host)
    }

    /// When an image's admission was last written.
    pub(crate) fn admission_revision(&self, id: ImageId) -> Option<Revision> {
        self.admitted.get(&key::successor(id)).map(|(_, revision)| *revision)
    }

    /// See `StoredHold::tenure`.
    pub(crate) fn tenure(&self, id: ImageId) -> Option<HoldNumber> {
        self.holds.get(&id)?.0.tenure
    }

    /// A revision since which the store has not lost its leases: a key that is bound to one is this old.
    pub(crate) fn leases_kept_since(&self) -> Option<Revision> {
        self.live_revisions.values().min().copied()
    }

    /// Whether the client that holds an image lives.
    pub(crate) fn is_holder_alive(&self, id: ImageId) -> bool {
        self.alive.contains_key(&id)
    }

    /// Whether an image's sign of life is its holder's own, and no successor's reservation.
    pub(crate) fn is_kept_alive_by_holder(&self, id: ImageId) -> bool {
        self.hold(id)
            .is_some_and(|(hold, _)| !hold.free && self.alive.get(&id) == Some(&hold.session.to_string()))
    }

    /// How often an image's contents were replaced.
    pub(crate) fn generation(&self, id: ImageId) -> u64 {
        self.generations.get(&id).copied().unwrap_or(0)
    }

    /// A snapshot that is open, unless it was removed.
    pub(crate) fn snapshot(&self, image: ImageId, layer: Layer) -> Option<&Snapshot> {
        self.snapshots.get(&(image, layer)).filter(|snapshot| !snapshot.hidden)
    }

    /// The one copy of a PG on the client's host, else the one that `choice` falls on; unless that is its primary or down.
    /// Copies that are slower than the primary do not count.
    pub(crate) fn other_copy(&self, pg: PgId, choice: u64) -> Option<(SliceId, Endpoint)> {
        let primary = self.pg(pg).primary;
        let is_fast =
            |copy: &&SliceId| primary.is_none_or(|primary| self.classes.may_read(pg.pool, **copy, primary));
        let copies = self.copies.get(&pg)?.iter().filter(is_fast);

        let mut near = copies.clone().filter(|slice| self.near.contains(slice));
        let only = near.next().filter(|_| near.next().is_none());
        let chosen = || copies.clone().nth(choice.checked_rem(copies.clone().count() as u64)? as usize);
        let slice = *only.or_else(chosen)?;
        let endpoint = self.slices.get(&slice).filter(|_| primary != Some(slice))?;
        Some((slice, *endpoint))
    }

    pub(crate) fn data_members(&self, pg: PgId) -> Option<&DataMembers> {
        self.data_members.get(&pg)
    }

    pub(crate) fn pool(&self, id: PoolId) -> Option<&Pool> {
        self.pools.get(&id)
    }

    #[inline]
    pub(crate) fn pg(&self, id: PgId) -> PgEntry {
        self.pgs.get(&id.pool).and_then(|pgs| pgs.get(id.index as usize)).copied().unwrap_or(NO_PG)
    }

    /// Where live nodes' control cores listen.
    pub(crate) fn control_addrs(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.nodes.values().filter(|node| self.live.contains_key(&node.id)).map(|node| node.control)
    }

    pub(crate) fn control_addr(&self, node: NodeId) -> Option<SocketAddr> {
        Some(self.nodes.get(&node)?.control)
    }

    /// The nodes that the cluster continues without, because their links are faulty.
    pub(crate) fn excluded(&self) -> impl Iterator<Item = NodeId> {
        self.verdict.excluded.keys().copied()
    }

    pub(crate) fn is_excluded(&self, node: NodeId) -> bool {
        self.verdict.excluded.contains_key(&node)
    }

    /// Whether a node is on the client's own host.
    pub(crate) fn is_local(&self, node: NodeId) -> bool {
        self.local.contains(&node)
    }

    /// The first core of each node that has disks, is live and is not excluded.
    pub(crate) fn serving_nodes(&self) -> impl Iterator<Item = Endpoint> {
        let serves = |node: &&Node| {
            !node.disks.is_empty() && self.live.contains_key(&node.id) && !self.is_excluded(node.id)
        };
        self.nodes
            .values()
            .filter(serves)
            .filter_map(|node| Some(Endpoint { addr: *node.cores.first()?, node: node.id }))
    }

    /// Those of them by which the client can test its own link: the ones on other hosts, if there are any.
    pub(crate) fn references(&self) -> Vec<Endpoint> {
        let (local, remote): (Vec<_>, Vec<_>) =
            self.serving_nodes().partition(|it| self.local.contains(&it.node));
        if remote.is_empty() { local } else { remote }
    }

    /// The session of a node's running process.
    pub(crate) fn session_of(&self, node: NodeId) -> Option<SessionId> {
        self.live.get(&node).map(|live| live.session)
    }

    /// Replaces everything by a snapshot.
    pub(crate) fn replace(&mut self, items: &[KeyValue], peer_of: PeerOf) -> MapChange {
        self.nodes.clear();
        self.live.clear();
        self.live_revisions.clear();
        self.verdict = NetworkVerdict::default();
        self.classes = DiskClasses::default();
        self.pools.clear();
        self.images.clear();
        self.holds.clear();
        self.alive.clear();
        self.admitted.clear();
        self.generations.clear();
        self.suspended = TenantSet::default();
        self.snapshots.clear();
        self.copies.clear();
        self.shards.clear();
        self.data_members.clear();
        for pgs in self.pgs.values_mut() {
            pgs.fill(NO_PG);
        }

        for item in items {
            self.apply_key(&item.key, Some(item));
        }

        let changed = MapChange { nodes: true, images: true };
        self.resolve(changed, peer_of);
        changed
    }

    /// Applies the difference of two subscriptions. Whoever has waited for the new one looks again, as after a snapshot.
    pub(crate) fn extend(&mut self, changes: &[Change], peer_of: PeerOf) -> MapChange {
        for (key, item) in changes.iter().map(key_and_item) {
            self.apply_key(key, item);
        }

        let changed = MapChange { nodes: true, images: true };
        self.resolve(changed, peer_of);
        changed
    }

    /// Applies one revision's changes.
    pub(crate) fn apply(&mut self, changes: &[Change], peer_of: PeerOf) -> MapChange {
        let mut changed = MapChange::default();
        for change in changes {
            let (key, item) = key_and_item(change);
            self.apply_key(key, item);

            let is_under = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix));
            changed.nodes |= is_under(&[key::NODES, key::LIVE, LAYOUT]);
            changed.images |= is_under(&[key::IMAGES, key::POOLS, key::HOLDS, layers::SNAPSHOTS, SUSPENDED]);
        }

        self.resolve(changed, peer_of);
        changed
    }

    /// Applies a key's value, or without one its deletion.
    fn apply_key(&mut self, key: &str, item: Option<&KeyValue>) {
        match Key::of(key) {
            Some(Key::Pg(pg)) => self.apply_pg(pg, item),
            Some(Key::Live(node)) => {
                update(&mut self.live, node, item, |live, _| live);
                update(&mut self.live_revisions, node, item, |_: serde::de::IgnoredAny, revision| revision);
            }
            Some(Key::Node(id)) => update(&mut self.nodes, id, item, |node, _| node),
            Some(Key::Pool(id)) => update(&mut self.pools, id, item, |pool, _| pool),
            Some(Key::Image(id)) => update(&mut self.images, id, item, |image, revision| (image, revision)),
            Some(Key::Hold(image)) => update(&mut self.holds, image, item, |hold, revision| (hold, revision)),
            Some(Key::Generation(image)) => update(&mut self.generations, image, item, |count, _| count),
            Some(Key::Snapshot(image, layer)) => {
                update(&mut self.snapshots, (image, layer), item, |snapshot, _| snapshot)
            }
            Some(Key::HolderAlive(image)) => match item {
                Some(item) => drop(self.alive.insert(image, item.value.clone())),
                None => drop(self.alive.remove(&image)),
            },
            _ if key.ends_with(ADMISSION_SUFFIX) => {
                update(&mut self.admitted, key.to_owned(), item, |next: Successor, revision| {
                    (next.host, revision)
                })
            }
            _ if self.suspended.apply(SUSPENDED, key, item.is_some()) => {}
            _ if key == NETWORK_VERDICT => {
                self.verdict =
                    item.and_then(|item| NetworkVerdict::from_json(&item.value).ok()).unwrap_or_default();
            }
            _ => self.classes.apply(key, item),
        }
    }

    /// A PG whose record is gone or cannot be parsed has no primary, so its operations wait.
    fn apply_pg(&mut self, pg: PgId, item: Option<&KeyValue>) {
        let Some(mut record) = item.and_then(|item| PgRecord::from_json(&item.value).ok()) else {
            return self.set_pg(pg, Epoch(0), None);
        };
        self.set_pg(pg, record.epoch, record.primary);

        record.acting.retain(|slice| record.in_sync.contains(slice));
        if record.positions.is_empty() {
            self.copies.insert(pg, record.acting);
        } else {
            let shard = |slice: &SliceId| Some((*slice, *record.positions.get(slice)?));
            self.shards.insert(pg, record.acting.iter().filter_map(shard).collect());
        }
    }

    fn set_pg(&mut self, pg: PgId, epoch: Epoch, primary: Option<SliceId>) {
        if pg.index >= PGS_PER_POOL_MAX {
            return;
        }
        let pgs = self.pgs.entry(pg.pool).or_default();
        if pgs.len() <= pg.index as usize {
            pgs.resize(pg.index as usize + 1, NO_PG);
        }
        if let Some(entry) = pgs.get_mut(pg.index as usize) {
            *entry = PgEntry { epoch, primary, peer: NIL, reads: ReadRoute::Primary };
        }

        self.copies.remove(&pg);
        self.shards.remove(&pg);
        self.data_members.remove(&pg);
        self.dirty.push(pg);
    }

    /// Finds the peers of the PGs that changed, or of all when nodes did.
    fn resolve(&mut self, changed: MapChange, peer_of: PeerOf) {
        if !changed.nodes {
            while let Some(pg) = self.dirty.pop() {
                self.resolve_pg(pg, peer_of);
            }
            return;
        }

        self.dirty.clear();
        self.locate_slices();
        let pg_counts: Vec<(PoolId, usize)> = self.pgs.iter().map(|(pool, pgs)| (*pool, pgs.len())).collect();
        for (pool, pg_count) in pg_counts {
            for index in 0..pg_count as u32 {
                self.resolve_pg(PgId { pool, index }, peer_of);
            }
        }
    }

    /// Derives from the nodes' records where each slice is served, and which are near or departing.
    fn locate_slices(&mut self) {
        self.slices.clear();
        self.near.clear();
        self.departing.clear();
        self.classes.locate(self.nodes.values());

        self.local = self.host.as_ref().map(|host| host.local_nodes(self.nodes.values())).unwrap_or_default();
        for node in self.nodes.values() {
            let Some(live) = self.live.get(&node.id) else { continue };
            for slice in node.disks.iter().flat_map(|disk| &disk.slices) {
                if live.leaving || live.failing.contains(&slice.id) || live.failed.contains(&slice.id) {
                    self.departing.insert(slice.id);
                } else if self.local.contains(&node.id) {
                    self.near.insert(slice.id);
                }

                if let Some(addr) = node.cores.get(usize::from(slice.core)) {
                    self.slices.insert(slice.id, Endpoint { addr: *addr, node: node.id });
                }
            }
        }
    }

    fn resolve_pg(&mut self, pg: PgId, peer_of: PeerOf) {
        let primary = self.pg(pg).primary;
        let peer = primary.and_then(|slice| self.member(slice, peer_of)).map_or(NIL, |member| member.peer);

        let reads = if let Some(code) = self.pools.get(&pg.pool).and_then(|pool| pool.code) {
            let members = self.choose_data_members(pg, code, peer_of);
            self.data_members.insert(pg, members);
            ReadRoute::Shards(code)
        } else {
            let near = primary.and_then(|primary| self.near_copy(pg, primary));
            near.and_then(|slice| self.member(slice, peer_of)).map_or(ReadRoute::Primary, ReadRoute::Near)
        };

        if let Some(entry) =
            self.pgs.get_mut(&pg.pool).and_then(|pgs| pgs.get_mut(pg.index as usize)).or_bug()
        {
            entry.peer = peer;
            entry.reads = reads;
        }
    }

    /// `None` if the slice's node is not live.
    fn member(&self, slice: SliceId, peer_of: PeerOf) -> Option<Member> {
        Some(Member { slice, peer: peer_of(*self.slices.get(&slice)?) })
    }

    fn choose_data_members(&self, pg: PgId, code: Code, peer_of: PeerOf) -> DataMembers {
        let mut members = DataMembers::default();
        for &(slice, Position(position)) in self.shards.get(&pg).into_iter().flatten() {
            // While a shard moves, two members have it, and a near one is preferred.
            if let Some(chosen) = members.get_mut(usize::from(position))
                && position < code.data()
                && !self.departing.contains(&slice)
                && (chosen.is_none() || self.near.contains(&slice))
            {
                *chosen = self.member(slice, peer_of);
            }
        }
        members
    }

    /// A copy on the client's host that is better to read from than the primary.
    fn near_copy(&self, pg: PgId, primary: SliceId) -> Option<SliceId> {
        if self.near.contains(&primary) {
            return None;
        }
        let is_better =
            |copy: &SliceId| self.near.contains(copy) && self.classes.may_read(pg.pool, *copy, primary);
        self.copies.get(&pg)?.iter().copied().find(is_better)
    }

    /// Whether any PG has its primary, its near copy or a data member at this peer.
    pub(crate) fn refers_to(&self, peer: PeerIndex) -> bool {
        let is_near = |entry: &PgEntry| matches!(entry.reads, ReadRoute::Near(near) if near.peer == peer);
        self.pgs.values().flatten().any(|entry| entry.peer == peer || is_near(entry))
            || self.data_members.values().flatten().flatten().any(|member| member.peer == peer)
    }
}
