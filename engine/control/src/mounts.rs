//! Publishes which file systems this node's clients have mounted, so that every node knows when a mount waits for a leader.

use crate::mirror::Mirror;
use crate::records::{put_leased, while_live};
use meta::mounts::NodeMounts;
use placement::{files, key};
use reactor::{Mono, Retry};
use wire::control::MetaRequest;
use wire::{NodeId, SessionId};

/// The time between two counts of the mounts, in milliseconds. Only a change is written.
const INTERVAL_MS: u64 = 500;

#[derive(Default)]
pub(crate) struct MountPublisher {
    retry: Retry,
}

impl MountPublisher {
    /// The write that is due.
    pub(crate) fn plan(
        &mut self,
        mounts: impl FnOnce() -> NodeMounts,
        mirror: &Mirror,
        node: NodeId,
        session: SessionId,
        now: Mono,
    ) -> Option<MetaRequest> {
        if !self.retry.is_due(now) {
            return None;
        }
        self.retry.schedule(now.plus_ms(INTERVAL_MS));

        let name = meta::mounts::key_of(node);
        let published = mirror.get(&name);
        let has_file_systems = mirror.range(&key::image_name(files::PREFIX)).next().is_some();
        if published.is_none() && !has_file_systems {
            return None;
        }

        let write = put_leased(name, &mounts(), session);
        if mirror.reflects(&write) {
            return None;
        }

        self.retry.started();
        let compares = vec![while_live(node, session)];
        Some(MetaRequest::Txn { compares, writes: vec![write] })
    }

    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }
}
