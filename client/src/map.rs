//! What the client knows of the cluster: pools, images, nodes, and for each PG of its pools the epoch and
//! where the primary is reached. Compact, because a pool may have thousands of PGs.

use crate::classes::Classes;
use crate::near::Host;
use crate::peer::Peers;
use crate::slab::NIL;
use crate::spread::Holders;
use placement::key::Key;
use placement::layers::{self, Snapshot};
use placement::layout::LAYOUT;
use placement::{Hold, Image, Live, Node, PgRecord, Pool, key};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use wire::control::{Change, KeyValue};
use wire::shard::{Code, Position};
use wire::subscription::key_and_item;
use wire::{Epoch, ImageId, Layer, NodeId, PgId, PoolId, Revision, SessionId, SliceId};

/// Most PGs of a pool that a client keeps a table for. Ten times what a thousand hosts need; a key beyond
/// it is ignored instead of making us allocate by somebody's number.
const PGS_PER_POOL_MAX: u32 = 1 << 18;

/// A PG as the client needs it.
#[derive(Clone, Copy)]
pub(crate) struct PgEntry {
    pub epoch: Epoch,
    pub primary: Option<SliceId>,
    /// The primary's place among the peers; `NIL` while there is no primary or its node is not live.
    pub peer: u32,
    pub reads: Reads,
    /// Mentioned by the snapshot being applied.
    seen: bool,
}

/// Whom the first try of a read asks.
#[derive(Clone, Copy)]
pub(crate) enum Reads {
    Primary,
    /// A copy in sync on the client's host and its peer, unless the primary is there or on a faster disk.
    Near(SliceId, u32),
    /// The data members of a coded pool.
    Shards(Code),
}

const NO_PG: PgEntry =
    PgEntry { epoch: Epoch(0), primary: None, peer: NIL, reads: Reads::Primary, seen: false };

/// What a change touched, so that only that is worked on.
#[derive(Clone, Copy, Default)]
pub(crate) struct Touched {
    /// Nodes, their liveness or the layout: every PG has to be resolved again.
    pub nodes: bool,
    /// Images or pools: open images have to be looked at.
    pub images: bool,
}

#[derive(Default)]
pub(crate) struct ClusterMap {
    nodes: BTreeMap<NodeId, Node>,
    live: BTreeMap<NodeId, Live>,
    pub(crate) host: Option<Host>,
    /// The slices on that host that are in good health.
    near: BTreeSet<SliceId>,
    classes: Classes,
    pools: BTreeMap<PoolId, Pool>,
    images: BTreeMap<ImageId, (Image, Revision)>,
    /// Who holds images, as far as they are open, and whether that client lives.
    holds: BTreeMap<ImageId, (Hold, Revision)>,
    alive: BTreeSet<ImageId>,
    generations: BTreeMap<ImageId, u64>,
    snapshots: BTreeMap<(ImageId, Layer), Snapshot>,
    /// Each PG's members that act and are in sync.
    copies: BTreeMap<PgId, Vec<SliceId>>,
    /// In coded pools, where these are no copies: their positions, and who of them is asked for each.
    shards: BTreeMap<PgId, Vec<(SliceId, Position)>>,
    holders: BTreeMap<PgId, Holders>,
    /// Slices that are failing, or whose nodes are stopping.
    going: BTreeSet<SliceId>,
    /// Slices of live nodes: their core's address and their node.
    slices: BTreeMap<SliceId, (SocketAddr, NodeId)>,
    pgs: BTreeMap<PoolId, Vec<PgEntry>>,
    /// PGs changed since the last `resolve`.
    dirty: Vec<PgId>,
}

/// A value that cannot be parsed changes nothing: a newer cluster may write what this client does not know.
pub(crate) fn set<K: Ord, T: DeserializeOwned, V>(
    map: &mut BTreeMap<K, V>,
    key: K,
    item: Option<&KeyValue>,
    keep: impl FnOnce(T, Revision) -> V,
) {
    match item.map(|item| (serde_json::from_str(&item.value), item.mod_revision)) {
        Some((Ok(value), revision)) => drop(map.insert(key, keep(value, revision))),
        Some((Err(_), _)) => {}
        None => drop(map.remove(&key)),
    }
}

impl ClusterMap {
    pub(crate) fn image(&self, id: ImageId) -> Option<&Image> {
        self.images.get(&id).map(|(image, _)| image)
    }

    /// When an image's record was last written.
    pub(crate) fn image_revision(&self, id: ImageId) -> Option<Revision> {
        self.images.get(&id).map(|(_, revision)| *revision)
    }

    /// Who holds an image, or did so last, and since which revision.
    pub(crate) fn hold(&self, id: ImageId) -> Option<(&Hold, Revision)> {
        self.holds.get(&id).map(|(hold, revision)| (hold, *revision))
    }

    /// Whether the client that holds an image lives.
    pub(crate) fn holder_lives(&self, id: ImageId) -> bool {
        self.alive.contains(&id)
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
    pub(crate) fn other_copy(&self, pg: PgId, choice: u64) -> Option<(SliceId, SocketAddr, NodeId)> {
        let primary = self.pg(pg).primary;
        let is_fast =
            |copy: &&SliceId| primary.is_none_or(|primary| self.classes.may_read(pg.pool, **copy, primary));
        let copies = self.copies.get(&pg)?.iter().filter(is_fast);

        let mut near = copies.clone().filter(|slice| self.near.contains(slice));
        let only = near.next().filter(|_| near.next().is_none());
        let chosen = || copies.clone().nth(choice.checked_rem(copies.clone().count() as u64)? as usize);
        let slice = *only.or_else(chosen)?;
        let (addr, node) = self.slices.get(&slice).filter(|_| primary != Some(slice))?;
        Some((slice, *addr, *node))
    }

    pub(crate) fn holders(&self, pg: PgId) -> Option<&Holders> {
        self.holders.get(&pg)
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
        self.nodes.values().filter(|n| self.live.contains_key(&n.id)).map(|n| n.control)
    }

    /// The session of a node's running process.
    pub(crate) fn session_of(&self, node: NodeId) -> Option<SessionId> {
        self.live.get(&node).map(|live| live.session)
    }

    /// Replaces everything by a snapshot.
    pub(crate) fn replace(&mut self, items: &[KeyValue]) -> Touched {
        self.nodes.clear();
        self.live.clear();
        self.classes = Classes::default();
        self.pools.clear();
        self.images.clear();
        self.holds.clear();
        self.alive.clear();
        self.generations.clear();
        self.snapshots.clear();
        self.copies.clear();
        self.shards.clear();
        self.holders.clear();
        for pgs in self.pgs.values_mut() {
            pgs.iter_mut().for_each(|entry| entry.seen = false);
        }
        for item in items {
            self.take(&item.key, Some(item));
        }
        for pgs in self.pgs.values_mut() {
            pgs.iter_mut().filter(|entry| !entry.seen).for_each(|entry| *entry = NO_PG);
        }
        Touched { nodes: true, images: true }
    }

    /// Applies one revision's changes.
    pub(crate) fn apply(&mut self, changes: &[Change]) -> Touched {
        let mut touched = Touched::default();
        for change in changes {
            let (key, item) = key_and_item(change);
            self.take(key, item);
            touched.nodes |=
                key.starts_with(key::NODES) || key.starts_with(key::LIVE) || key.starts_with(LAYOUT);
            touched.images |= [key::IMAGES, key::POOLS, key::HOLDS, layers::SNAPSHOTS]
                .iter()
                .any(|prefix| key.starts_with(prefix));
        }
        touched
    }

    /// Takes over a key's value, or without one its deletion.
    fn take(&mut self, key: &str, item: Option<&KeyValue>) {
        match Key::of(key) {
            Some(Key::Pg(pg)) => {
                match item.and_then(|item| serde_json::from_str::<PgRecord>(&item.value).ok()) {
                    Some(mut record) => {
                        self.set_pg(pg, record.epoch, record.primary);
                        record.acting.retain(|slice| record.in_sync.contains(slice));
                        if record.positions.is_empty() {
                            self.copies.insert(pg, record.acting);
                        } else {
                            let shard = |slice: &SliceId| Some((*slice, *record.positions.get(slice)?));
                            self.shards.insert(pg, record.acting.iter().filter_map(shard).collect());
                        }
                    }
                    None => self.set_pg(pg, Epoch(0), None),
                }
            }
            Some(Key::Live(node)) => set(&mut self.live, node, item, |live, _| live),
            Some(Key::Node(id)) => set(&mut self.nodes, id, item, |node, _| node),
            Some(Key::Pool(id)) => set(&mut self.pools, id, item, |pool, _| pool),
            Some(Key::Image(id)) => set(&mut self.images, id, item, |image, revision| (image, revision)),
            Some(Key::Hold(image)) => set(&mut self.holds, image, item, |hold, revision| (hold, revision)),
            Some(Key::Generation(image)) => set(&mut self.generations, image, item, |count, _| count),
            Some(Key::Snapshot(image, layer)) => {
                set(&mut self.snapshots, (image, layer), item, |snapshot, _| snapshot)
            }
            Some(Key::HolderAlive(image)) if item.is_some() => drop(self.alive.insert(image)),
            Some(Key::HolderAlive(image)) => drop(self.alive.remove(&image)),
            _ => self.classes.take(key, item),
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
            *entry = PgEntry { epoch, primary, peer: NIL, reads: Reads::Primary, seen: true };
        }
        self.copies.remove(&pg);
        self.shards.remove(&pg);
        self.holders.remove(&pg);
        self.dirty.push(pg);
    }

    /// Finds the peers of the PGs that changed, or of all when nodes did.
    pub(crate) fn resolve(&mut self, touched: Touched, peers: &mut Peers) {
        if touched.nodes {
            self.dirty.clear();
            self.slices.clear();
            self.near.clear();
            self.going.clear();
            self.classes.locate(self.nodes.values());
            let here = self.host.as_ref().map(|host| host.among(self.nodes.values())).unwrap_or_default();
            for (node, live) in self.nodes.values().filter_map(|node| Some((node, self.live.get(&node.id)?)))
            {
                for slice in node.disks.iter().flat_map(|disk| &disk.slices) {
                    let is_going =
                        live.leaving || live.failing.contains(&slice.id) || live.failed.contains(&slice.id);
                    if is_going {
                        self.going.insert(slice.id);
                    } else if here.contains(&node.id) {
                        self.near.insert(slice.id);
                    }
                    if let Some(addr) = node.cores.get(usize::from(slice.core)) {
                        self.slices.insert(slice.id, (*addr, node.id));
                    }
                }
            }
            let all: Vec<PgId> = self
                .pgs
                .iter()
                .flat_map(|(pool, pgs)| (0..pgs.len() as u32).map(|index| PgId { pool: *pool, index }))
                .collect();
            for pg in all {
                self.resolve_one(pg, peers);
            }
        } else {
            while let Some(pg) = self.dirty.pop() {
                self.resolve_one(pg, peers);
            }
        }
    }

    fn resolve_one(&mut self, pg: PgId, peers: &mut Peers) {
        let Some(entry) = self.pgs.get_mut(&pg.pool).and_then(|pgs| pgs.get_mut(pg.index as usize)) else {
            return;
        };
        let mut peer_of =
            |slice: SliceId| self.slices.get(&slice).map(|(addr, node)| peers.index_of(*addr, *node));
        entry.peer = entry.primary.and_then(&mut peer_of).unwrap_or(NIL);
        if let Some(code) = self.pools.get(&pg.pool).and_then(|pool| pool.code) {
            let mut holders = Holders::default();
            for &(slice, Position(position)) in self.shards.get(&pg).into_iter().flatten() {
                // While a shard moves, two members have it.
                if let Some(holder) = holders.get_mut(usize::from(position))
                    && position < code.data()
                    && !self.going.contains(&slice)
                    && (holder.is_none() || self.near.contains(&slice))
                {
                    *holder = peer_of(slice).map(|peer| (slice, peer));
                }
            }
            entry.reads = Reads::Shards(code);
            self.holders.insert(pg, holders);
            return;
        }
        let far_primary = entry.primary.filter(|primary| !self.near.contains(primary));
        let is_better = |copy: &&SliceId| {
            self.near.contains(copy)
                && far_primary.is_some_and(|primary| self.classes.may_read(pg.pool, **copy, primary))
        };
        let near = self.copies.get(&pg).into_iter().flatten().find(is_better);
        entry.reads =
            near.and_then(|slice| Some(Reads::Near(*slice, peer_of(*slice)?))).unwrap_or(Reads::Primary);
    }

    /// Whether any PG has its primary, its near copy or a data member at this peer.
    pub(crate) fn refers_to(&self, peer: u32) -> bool {
        self.pgs
            .values()
            .flatten()
            .any(|entry| entry.peer == peer || matches!(entry.reads, Reads::Near(_, near) if near == peer))
            || self.holders.values().flatten().flatten().any(|holder| holder.1 == peer)
    }
}
