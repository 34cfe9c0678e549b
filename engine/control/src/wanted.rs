//! Publishes the volumes for whose leaders this node's clients wait, so that services can lead them on demand.

use crate::mirror::Mirror;
use crate::records::{put_leased, while_live};
use crate::view::View;
use meta::wanted::{WANTED_MAX, key_of};
use reactor::{Mono, Retry};
use std::collections::BTreeMap;
use wire::control::MetaRequest;
use wire::{ImageId, NodeId, SessionId};

/// How long a request counts, in milliseconds. A gateway repeats it every second while it waits.
const LASTS_MS: u64 = 5_000;
/// The shortest time between two writes, in milliseconds.
const PAUSE_MS: u64 = 20;

#[derive(Default)]
pub(crate) struct WantedLeaders {
    until: BTreeMap<ImageId, Mono>,
    retry: Retry,
}

impl WantedLeaders {
    /// Notes a request. While some service has warm leaders to spare, it needs no telling.
    pub(crate) fn add(&mut self, view: &View, volume: ImageId, now: Mono) {
        let has_room = self.until.len() < WANTED_MAX || self.until.contains_key(&volume);
        if has_room && view.volume_images().contains(&volume) && view.files.leads_on_demand().any(|only| only)
        {
            self.until.insert(volume, now.plus_ms(LASTS_MS));
        }
    }

    /// The write that is due.
    pub(crate) fn plan(
        &mut self,
        mirror: &Mirror,
        node: NodeId,
        session: SessionId,
        now: Mono,
    ) -> Option<MetaRequest> {
        if !self.retry.is_due(now) {
            return None;
        }
        self.retry.schedule(now.plus_ms(PAUSE_MS));
        self.until.retain(|_, until| now < *until);

        let key = key_of(node);
        if self.until.is_empty() && mirror.get(&key).is_none() {
            return None;
        }
        let write = put_leased(key, &Vec::from_iter(self.until.keys()), session);
        if mirror.reflects(&write) {
            return None;
        }

        self.retry.started();
        Some(MetaRequest::Txn { compares: vec![while_live(node, session)], writes: vec![write] })
    }

    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }
}
