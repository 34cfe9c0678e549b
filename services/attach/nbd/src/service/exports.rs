//! What the service does for all exports, or for all connections of one: it lists them, counts their use, has clients
//! reconnect that would not learn a new size otherwise, and ends the connections of a device that nobody has open.

use super::{Attach, Phase};
use crate::handshake::Refused;
use crate::listing::Listing;
use crate::proto::{self, answer, option};
use client::{AdminError, ImageUsage};
use reactor::Env;
use wire::control::MetaReply;

impl Attach {
    /// What is done with the images that clients use.
    pub fn usages(&self) -> Vec<ImageUsage> {
        let mut usages = self.client.usages();
        for peer in self.peers.iter().flatten() {
            if let Phase::Using { image, transmission, .. } = &peer.phase
                && let Some(info) = self.client.info(*image)
                && let Some(usage) = usages.iter_mut().find(|usage| usage.id == info.id)
            {
                transmission.show_waiting(usage);
            }
        }
        for (image, waiting) in &self.devices.waiting {
            if let Some(info) = self.client.info(*image)
                && let Some(usage) = usages.iter_mut().find(|usage| usage.id == info.id)
            {
                waiting.show_in(usage);
            }
        }
        usages
    }

    /// Asks for the next page of a list, or gives the handshake all of it.
    pub(super) fn list(&mut self, env: &mut dyn Env, place: u16, listing: Result<Listing, Refused>) {
        let Some(Some(peer)) = self.peers.get_mut(usize::from(place)) else { return };
        if let Some(request) = listing.as_ref().ok().and_then(Listing::request) {
            self.asked.insert(self.client.meta(env, request), peer.conn);
            peer.listing = listing.ok();
        } else if let Phase::Choosing(handshake) = &mut peer.phase {
            handshake.listed(listing.map(Listing::into_names), &mut peer.out.small);
        }
        self.dirty.push_back(place);
    }

    /// Takes a page of a list.
    pub(super) fn list_answered(
        &mut self,
        env: &mut dyn Env,
        place: u16,
        mut listing: Listing,
        reply: Result<MetaReply, AdminError>,
    ) {
        let taken = match reply {
            Ok(MetaReply::Range { items, more, .. }) => listing.answered(&items, more),
            Ok(_) => Err(Refused::Denied("the cluster's answer is not a list".into())),
            Err(why) => Err(Refused::Denied(why.to_string())),
        };
        self.list(env, place, taken.map(|()| listing));
    }

    /// Answers `option::RECONNECT`.
    pub(super) fn reconnect(&mut self, place: u16, name: &str) {
        let id = self.client.usages().into_iter().find(|usage| usage.name == name).map(|usage| usage.id);
        let mut found = false;
        for peer in self.peers.iter_mut().flatten() {
            if let Phase::Using { image, transmission, .. } = &mut peer.phase
                && self.client.info(*image).is_some_and(|info| Some(info.id) == id)
                && self.client.snapshot_of(*image).is_none()
            {
                found |= transmission.end_when_grown();
            }
        }
        if let Some(peer) = self.peer(place) {
            let answer = if found { answer::ACK } else { answer::ERR_UNKNOWN };
            proto::put_answer(&mut peer.out.small, option::RECONNECT, answer, &[]);
        }
        self.dirty.push_back(place);
    }

    /// A client over TCP is not this host's `drystone map`, and only a unix socket has no port.
    fn is_local(&mut self, place: u16) -> bool {
        self.peer(place).is_some_and(|peer| peer.from.port() == 0)
    }

    /// Answers `option::UNUSED`.
    pub(super) fn note_unused(&mut self, place: u16, name: &str) {
        let is_local = self.is_local(place);

        for peer in self.peers.iter().flatten() {
            if is_local
                && peer.mapped_export.as_deref() == Some(name)
                && let Phase::Using { image, .. } = peer.phase
            {
                self.client.spare_admission(image);
            }
        }

        if let Some(peer) = self.peer(place) {
            let answer = if is_local { answer::ACK } else { answer::ERR_POLICY };
            proto::put_answer(&mut peer.out.small, option::UNUSED, answer, &[]);
        }
        self.dirty.push_back(place);
    }

    /// Answers `option::RELEASE`. Requests that have come whole are still carried out.
    pub(super) fn release(&mut self, place: u16, name: &str) {
        let is_local = self.is_local(place);

        for (place, peer) in (0..).zip(&mut self.peers) {
            if let Some(peer) = peer
                && is_local
                && peer.mapped_export.as_deref() == Some(name)
                && let Phase::Using { transmission, .. } = &mut peer.phase
            {
                transmission.end();
                self.dirty.push_back(place);
            }
        }

        if let Some(peer) = self.peer(place) {
            let answer = if is_local { answer::ACK } else { answer::ERR_POLICY };
            proto::put_answer(&mut peer.out.small, option::RELEASE, answer, &[]);
        }
        self.dirty.push_back(place);
    }
}
