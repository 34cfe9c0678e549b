//! Holds of a client that serves several users. They all go under its one session and lease, which has two consequences:
//!
//! - The store cannot tell two users of one image apart. So a *private* handle shares its hold with no other, and meets them as
//!   another client would: it refuses them, succeeds them, or is fenced by them.
//! - A hold that was taken or not given back during an outage does not lapse while other images keep the lease alive. So the client
//!   looks for such *stray* holds, and gives them back.

use crate::core::{ClientCore, Requester};
use crate::hold::{FencingToken, Held, LEASE_MS};
use crate::io::Io;
use crate::op::{AdminTicket, ImageHandle};
use crate::options::{IMAGES_MAX, OpenMode};
use placement::{Hold, key};
use reactor::Env;
use wire::ImageId;
use wire::control::{MetaReply, MetaRequest};

impl Io {
    pub(crate) fn make_private(&mut self, handle: ImageHandle) {
        if let Some(image) = self.images.index_of(handle.0).and_then(|index| self.images.get_mut(index)) {
            image.is_private = true;
        }
    }

    /// The other handles of the same image with which this one must not share a hold.
    pub(crate) fn rivals(&self, handle: ImageHandle) -> Vec<ImageHandle> {
        let Some(own) = self.images.index_of(handle.0).and_then(|index| self.images.get(index)) else {
            return Vec::new();
        };
        self.images
            .iter()
            .filter(|(_, other)| other.id == own.id && !other.is_lent && (own.is_private || other.is_private))
            .map(|(index, _)| ImageHandle(self.images.key(index)))
            .filter(|other| *other != handle)
            .collect()
    }

    pub(crate) fn is_held_privately(&self, id: ImageId) -> bool {
        self.images.iter().any(|(_, image)| image.id == id && image.is_private && image.is_held())
    }
}

impl ClientCore {
    /// As `reopen`, for a user that shares its hold with no other handle of this client.
    pub fn reopen_private(
        &mut self,
        env: &mut dyn Env,
        name: &str,
        mode: OpenMode,
        token: Option<FencingToken>,
    ) -> AdminTicket {
        let ticket = self.reopen(env, name, mode, token);
        if let Some(opening) = self.openings.iter_mut().find(|opening| opening.ticket == ticket) {
            opening.is_private = true;
        }
        ticket
    }

    /// The store may name this client as the holder of an image that no handle holds.
    pub(crate) fn suspect_stray_hold(&mut self, id: ImageId) {
        if self.io.sharing.is_none() {
            return;
        }
        if self.stray_holds.len() >= IMAGES_MAX {
            self.stray_holds.pop_first();
        }
        self.stray_holds.insert(id);
    }

    fn may_hold(&self, id: ImageId) -> bool {
        self.io.images.iter().any(|(_, image)| image.id == id && image.mode.writes())
    }

    pub(crate) fn ask_for_stray_holds(&mut self, env: &mut dyn Env) {
        let unused: Vec<ImageId> =
            self.stray_holds.iter().copied().filter(|id| !self.may_hold(*id)).collect();
        for id in unused {
            let request = MetaRequest::Range { prefix: key::hold(id), limit: 1 };
            if let Ok(call) = self.control.call(env, request, LEASE_MS / 3) {
                self.requesters.insert(call, Requester::StrayHold(id));
            }
        }
    }

    pub(crate) fn give_back_stray_hold(&mut self, env: &mut dyn Env, id: ImageId, reply: &MetaReply) {
        let MetaReply::Range { items, .. } = reply else { return };
        if self.may_hold(id) {
            return;
        }
        self.stray_holds.remove(&id);

        if let Some(item) = items.iter().find(|item| item.key == key::hold(id))
            && let Ok(hold) = serde_json::from_str::<Hold>(&item.value)
            && hold.session == self.session()
            && !hold.free
        {
            self.io.given_back.push_back((id, Held { number: hold.number, since: item.mod_revision }));
            self.give_back(env);
        }
    }
}
