//! When keys were last used.

use crate::observe::mirror::Mirror;
use crate::records::put;
use crate::view::parse;
use placement::access::{KEY_USE_EVERY_MS, KeyUse, key_of, use_of};
use reactor::session::Accepted;
use reactor::{Mono, WallMs};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use wire::access::Caller;
use wire::control::{Compare, MetaRequest};

/// Both maps are by name, and as bounded as keys are.
#[derive(Default)]
pub(crate) struct KeyUses {
    unrecorded: BTreeMap<String, SocketAddr>,
    /// This node writes no record before then, whatever other nodes' clocks make of it.
    quiet: BTreeMap<String, Mono>,
    prune_at: Mono,
}

impl KeyUses {
    /// A peer has connected, or still is.
    pub(super) fn note_use(&mut self, peer: &Accepted) {
        if let Caller::Key(key) = peer.caller() {
            self.unrecorded.insert(key.name.clone(), peer.from());
        }
    }

    /// The next record that is due.
    pub(crate) fn plan(&mut self, mirror: &Mirror, now: Mono, wall: WallMs) -> Option<MetaRequest> {
        if now >= self.prune_at {
            self.prune_at = now.plus_ms(KEY_USE_EVERY_MS);
            self.quiet.retain(|_, until| now < *until);
        }

        while let Some((name, from)) = self.unrecorded.pop_first() {
            let is_quiet = self.quiet.get(&name).is_some_and(|until| now < *until);
            let is_due = mirror
                .get(&use_of(&name))
                .and_then(parse::<KeyUse>)
                .is_none_or(|last| last.at_ms.abs_diff(wall.0) >= KEY_USE_EVERY_MS && !is_quiet);
            if is_due {
                let compares = vec![Compare::Exists { key: key_of(&name) }];
                let writes = vec![put(use_of(&name), &KeyUse { at_ms: wall.0, from })];
                self.quiet.insert(name, now.plus_ms(KEY_USE_EVERY_MS));
                return Some(MetaRequest::Txn { compares, writes });
            }
        }
        None
    }
}
