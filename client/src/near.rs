//! Reads go to the copy on the client's own host, which answers if it can be sure (`engine::sealed`).
//!
//! A part asks a copy once, and then the primary. After a refusal the image's reads in that PG go to the primary for a while.

use crate::io::Io;
use crate::map::ClusterMap;
use crate::part::Part;
use placement::Node;
use reactor::session::Stage;
use reactor::{ConnId, Env, Mono};
use std::collections::BTreeSet;
use std::net::IpAddr;
use wire::{Header, NodeId, SliceId};

/// How long a copy is left alone that could not answer, in milliseconds: it hears from its primary once in that time.
pub(crate) const PAUSE_MS: u64 = 1_000;
/// Pauses that are kept. Images and PGs that fall on the same one pause together.
pub(crate) const PAUSES: usize = 1024;
/// Changes that the client may begin while a read is on its way. With more the copy refuses it.
const ORIGINS_AHEAD: u64 = 1 << 20;

/// The machine that a client runs on. The default is none of the cluster's.
#[derive(Clone, Debug, Default)]
pub struct Host {
    name: String,
    has_address: Option<fn(IpAddr) -> bool>,
}

impl Host {
    /// The one that nodes call so.
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), has_address: None }
    }

    /// Where no node has its name, the one of the nodes that listen on its addresses.
    pub fn or_with_address(self, has_address: fn(IpAddr) -> bool) -> Self {
        Self { has_address: Some(has_address), ..self }
    }

    /// The nodes that run on it.
    pub(crate) fn among<'a>(&self, nodes: impl Iterator<Item = &'a Node> + Clone) -> BTreeSet<NodeId> {
        let is_named = |node: &Node| !self.name.is_empty() && node.host.eq_ignore_ascii_case(&self.name);
        let listens =
            |node: &Node| self.has_address.zip(node.cores.first()).is_some_and(|(has, addr)| has(addr.ip()));
        let by_name = nodes.clone().any(is_named);
        nodes
            .filter(|node| if by_name { is_named(node) } else { listens(node) })
            .map(|node| node.id)
            .collect()
    }
}

fn pause_of(part: &Part) -> usize {
    let image = part.object.image.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    (image as usize + part.pg.index as usize) % PAUSES
}

impl Io {
    /// Sends a part's try to a copy, if it is the first one, and the copy is connected. Its peer then.
    #[inline]
    pub(crate) fn try_copy(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: u32,
        (slice, peer): (SliceId, u32),
    ) -> Option<u32> {
        if !self.may_ask_copy(env.now(), index) {
            return None;
        }
        self.reach(env, map, peer)?;
        self.parts.get_mut(index)?.copy = Some(slice);
        Some(peer)
    }

    /// True once for a part, unless its copies are left alone.
    #[inline]
    pub(crate) fn may_ask_copy(&mut self, now: Mono, index: u32) -> bool {
        self.parts.get_mut(index).is_some_and(|part| {
            std::mem::take(&mut part.any_copy)
                && self.pauses.get(pause_of(part)).is_some_and(|until| now >= *until)
        })
    }

    /// The connection to a copy. Nobody waits for it: where there is none, one is made for later reads.
    #[inline]
    pub(crate) fn reach(&mut self, env: &mut dyn Env, map: &ClusterMap, peer: u32) -> Option<ConnId> {
        let (stage, node) = self.peers.get_mut(peer).map(|peer| (peer.link.stage(), peer.node))?;
        match stage {
            Stage::Up(conn) => return Some(conn),
            Stage::Down { retry_at } if env.now() >= retry_at => {
                self.peers.connect(env, peer, map.session_of(node))
            }
            _ => {}
        }
        None
    }

    /// A copy could not answer this part.
    pub(crate) fn pause_copy(&mut self, until: Mono, index: u32) {
        if let Some(pause) = self.parts.get(index).and_then(|part| self.pauses.get_mut(pause_of(part))) {
            *pause = until;
        }
    }
}

/// The origins of the changes that a client's reads vouch for. Those since the last one that failed have ended, or do not overlap.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnChanges {
    pub last_failed: u64,
    pub last_origin: u64,
}

/// A read for a copy.
pub(crate) fn for_copy(read: Header, slice: SliceId, own: OwnChanges) -> Header {
    Header { slice, ..read.with_own_changes(own.last_failed, own.last_origin.saturating_add(ORIGINS_AHEAD)) }
}
