//! Keys of the metadata store.

use super::*;
use crate::records::layers::parse_snapshot_key;

/// [`Cluster`].
pub const CLUSTER: &str = "/cluster";
/// [`NextId`].
pub const NEXT_ID: &str = "/next-id";
/// Prefix of [`Pool`] keys.
pub const POOLS: &str = "/pools/";
/// Prefix of pool name keys.
pub const POOL_NAMES: &str = "/pool-names/";
/// Prefix of [`Image`] keys.
pub const IMAGES: &str = "/images/";
/// Prefix of image name keys.
pub const IMAGE_NAMES: &str = "/image-names/";
/// Prefix of [`Hold`](crate::Hold) keys.
pub const HOLDS: &str = "/holds/";
/// Prefix of [`Node`] keys.
pub const NODES: &str = "/nodes/";
/// Prefix of [`DiskRecord`] keys.
pub const DISKS: &str = "/disks/";
/// Prefix of [`NewDisk`] keys.
pub const NEW_DISKS: &str = "/new-disks/";
/// Prefix of [`Live`] keys.
pub const LIVE: &str = "/live/";
/// Prefix of [`NodeStats`] keys.
pub const STATS: &str = "/stats/";
/// Prefix of [`PgRecord`] keys.
pub const PGS: &str = "/pg/";
/// Prefix of [`ScrubRecord`] keys.
pub const SCRUBS: &str = "/scrub/";
/// Prefix of [`Drain`] keys.
pub const DRAINS: &str = "/drain/";
/// Prefix of the nodes that are out: placement does without them.
pub const OUT: &str = "/out/";
/// How many voters there are to be again, once there are nodes for them.
pub const VOTERS_WANTED: &str = "/voters-wanted";
/// Only its revision counts: it serialises changes of redundancy, which depend on too many keys to compare them all.
pub const GUARD: &str = "/guard";
/// Tokens that admit hosts.
pub const JOIN_TOKENS: &str = "/join-tokens/";
/// Hosts that were admitted.
pub const JOINED: &str = "/joined/";
/// Nodes that were drained and then removed. They do not register until they are admitted again.
pub const REMOVED: &str = "/removed/";
/// The highest node number given out.
pub const LAST_NODE: &str = "/last-node";
/// [`Settings`].
pub const SETTINGS: &str = "/settings";

/// Key of a pool.
pub fn pool(id: PoolId) -> String {
    format!("{POOLS}{:010}", id.0)
}
/// Key of a pool's name.
pub fn pool_name(name: &str) -> String {
    format!("{POOL_NAMES}{name}")
}
/// Key of an image.
pub fn image(id: ImageId) -> String {
    format!("{IMAGES}{:020}", id.0)
}
/// Key of an image's name.
pub fn image_name(name: &str) -> String {
    format!("{IMAGE_NAMES}{name}")
}
/// Key of who holds an image, and prefix of the next two.
pub fn hold(id: ImageId) -> String {
    format!("{HOLDS}{:020}", id.0)
}
/// Key that is there as long as an image's holder lives.
pub fn holder_alive(id: ImageId) -> String {
    format!("{}/alive", hold(id))
}
/// Key of a [`Successor`](crate::Successor).
pub fn successor(id: ImageId) -> String {
    format!("{}/successor", hold(id))
}
/// Key of an image's generation: how often its contents were replaced; no key is 0. It sorts after the four keys of a
/// hold that are read together.
pub fn generation(id: ImageId) -> String {
    format!("{}/was-replaced", hold(id))
}
/// The image that the key of a generation names.
pub fn parse_generation(key: &str) -> Option<ImageId> {
    key.strip_prefix(HOLDS)?.strip_suffix("/was-replaced")?.parse().ok()
}
/// The image that the key of a hold names.
pub fn parse_hold(key: &str) -> Option<ImageId> {
    key.strip_prefix(HOLDS)?.parse().ok()
}
/// The image that the key of a living holder names.
pub fn parse_alive(key: &str) -> Option<ImageId> {
    key.strip_prefix(HOLDS)?.strip_suffix("/alive")?.parse().ok()
}
/// Key of a node.
pub fn node(id: NodeId) -> String {
    format!("{NODES}{:010}", id.0)
}
/// Key of what the cluster knows of a disk.
pub fn disk(id: DiskUuid) -> String {
    format!("{DISKS}{id}")
}
/// The disk that such a key names.
pub fn parse_disk(key: &str) -> Option<DiskUuid> {
    key.strip_prefix(DISKS)?.parse().ok()
}
/// Prefix of the disks that a running node is to take.
pub fn new_disks_of(node: NodeId) -> String {
    format!("{NEW_DISKS}{:010}/", node.0)
}
/// Key of one of them.
pub fn new_disk(node: NodeId, disk: DiskUuid) -> String {
    format!("{}{disk}", new_disks_of(node))
}
/// Key of a node's liveness.
pub fn live(id: NodeId) -> String {
    format!("{LIVE}{:010}", id.0)
}
/// Key of a node's statistics.
pub fn stats(id: NodeId) -> String {
    format!("{STATS}{:010}", id.0)
}
/// Key of a node's drain.
pub fn drain(id: NodeId) -> String {
    format!("{DRAINS}{:010}", id.0)
}
/// Key that marks a node out.
pub fn out(id: NodeId) -> String {
    format!("{OUT}{:010}", id.0)
}
/// Key that marks a node as removed for good.
pub fn removed(id: NodeId) -> String {
    format!("{REMOVED}{:010}", id.0)
}
/// A host that was admitted under this number.
pub fn joined(id: NodeId) -> String {
    format!("{JOINED}{:010}", id.0)
}
/// Prefix of a pool's PG keys.
pub fn pgs_of(pool: PoolId) -> String {
    format!("{PGS}{:010}/", pool.0)
}
/// Key of a further piece of a node's statistics, in a large cluster or for very many PGs: also
/// a [`NodeStats`], to be merged with the others. `parse_node` does not take it.
pub fn stats_part(id: NodeId, part: u32) -> String {
    format!("{}+{part:03}", stats(id))
}
/// Whether a key is such a further piece. Those have nothing but reports on PGs.
pub fn is_stats_part(key: &str) -> bool {
    key.starts_with(STATS) && key.contains('+')
}
/// Key of a PG.
pub fn pg(id: PgId) -> String {
    format!("{PGS}{:010}/{:08}", id.pool.0, id.index)
}
/// Key of a PG's scrubs.
pub fn scrub(id: PgId) -> String {
    format!("{SCRUBS}{:010}/{:08}", id.pool.0, id.index)
}
/// The PG that a PG's key names.
pub fn parse_pg(key: &str) -> Option<PgId> {
    parse_pg_below(PGS, key)
}
/// Reads `POOL.INDEX`, as people and the nodes' reports write a PG.
pub fn parse_pg_name(name: &str) -> Option<PgId> {
    let (pool, index) = name.split_once('.')?;
    Some(PgId { pool: PoolId(pool.parse().ok()?), index: index.parse().ok()? })
}
/// The PG that a key of its scrubs names.
pub fn parse_scrub(key: &str) -> Option<PgId> {
    parse_pg_below(SCRUBS, key)
}
pub(crate) fn parse_pg_below(prefix: &str, key: &str) -> Option<PgId> {
    let (pool, index) = key.strip_prefix(prefix)?.split_once('/')?;
    Some(PgId { pool: pool.parse().ok()?, index: index.parse().ok()? })
}
/// The number at the end of a node, live, stats, drain or out key.
pub fn parse_node(key: &str) -> Option<NodeId> {
    key.rsplit_once('/')?.1.parse().ok()
}

/// What a key of the map is about. Nodes and clients both take changes apart with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Key {
    /// A PG's record.
    Pg(PgId),
    /// A node that is up.
    Live(NodeId),
    /// A node.
    Node(NodeId),
    /// A pool.
    Pool(PoolId),
    /// An image.
    Image(ImageId),
    /// Who holds an image.
    Hold(ImageId),
    /// That holder lives.
    HolderAlive(ImageId),
    /// How often an image's contents were replaced.
    Generation(ImageId),
    /// A snapshot.
    Snapshot(ImageId, wire::Layer),
}

impl Key {
    /// `None` for all other keys. The most frequent ones are tried first.
    pub fn of(key: &str) -> Option<Self> {
        fn number<T: std::str::FromStr>(prefix: &str, key: &str) -> Option<T> {
            key.strip_prefix(prefix)?.parse().ok()
        }
        (parse_pg(key).map(Self::Pg))
            .or_else(|| number(LIVE, key).map(Self::Live))
            .or_else(|| number(NODES, key).map(Self::Node))
            .or_else(|| number(POOLS, key).map(Self::Pool))
            .or_else(|| number(IMAGES, key).map(Self::Image))
            .or_else(|| parse_hold(key).map(Self::Hold))
            .or_else(|| parse_alive(key).map(Self::HolderAlive))
            .or_else(|| parse_generation(key).map(Self::Generation))
            .or_else(|| parse_snapshot_key(key).map(|(image, layer)| Self::Snapshot(image, layer)))
    }
}
