//! Opening an image: its name leads to its number, its number to its pool, and both to the keys to follow.

use crate::core::{ClientCore, Requester};
use crate::error::AdminError;
use crate::hold::{FencingToken, HoldPurpose};
use crate::op::{AdminDone, AdminTicket, ImageHandle};
use crate::options::OpenMode;
use crate::pin::Pin;
use placement::access::{ASK_IMAGE, MayOpen};
use placement::{Handle, Image, ImagePools, key, layers};
use reactor::{Env, Mono};
use wire::access::Denial;
use wire::control::{KeyValue, MetaReply, MetaRequest};
use wire::{ImageId, Layer, Revision};

/// How far an opening has come.
enum Stage {
    /// Asked for the name's key.
    Name,
    /// Asked what a restricted key may do with this image.
    Right(ImageId),
    /// Asked for the name of this image's snapshot.
    SnapshotName(ImageId),
    /// Asked for the image's key.
    Image,
    /// Subscribed to these keys; their values are to come, and the image's of this revision at least.
    Subscribed { id: ImageId, keys: Vec<String>, revision: Revision },
}

/// An image being opened.
pub(crate) struct Opening {
    pub(crate) ticket: AdminTicket,
    /// See `tenants`.
    pub(crate) is_private: bool,
    name: String,
    snapshot_name: Option<String>,
    snapshot: Option<Layer>,
    mode: OpenMode,
    deadline: Mono,
    stage: Stage,
    token: Option<FencingToken>,
    /// What the name ended with.
    pin: Option<Pin>,
}

impl Opening {
    /// The name has led to this image. Returns the key to ask for next.
    fn found(&mut self, id: ImageId) -> String {
        let key;
        (self.stage, key) = match &self.snapshot_name {
            Some(name) => (Stage::SnapshotName(id), layers::snapshot_name_key(id, name)),
            None => (Stage::Image, key::image(id)),
        };
        key
    }
}

/// The item of exactly this key: a range by prefix may bring others.
fn exact<'a>(reply: &'a MetaReply, key: &str) -> Option<&'a KeyValue> {
    match reply {
        MetaReply::Range { items, .. } => items.iter().find(|item| item.key == key),
        _ => None,
    }
}

/// The image, if opening it so makes this client one of its users.
fn used(id: ImageId, snapshot: Option<Layer>, mode: OpenMode) -> Option<Handle> {
    let is_use = !matches!(mode, OpenMode::Maintenance | OpenMode::Removal);
    is_use.then_some(Handle(id, snapshot, mode.writes()))
}

/// The keys that a client follows while it has an image or a snapshot open.
pub(crate) fn keys_of(pools: ImagePools, image: ImageId, snapshot: Option<Layer>) -> Vec<String> {
    let mut keys = vec![
        key::image(image),
        key::hold(image),
        key::pool(pools.data),
        key::pgs_of(pools.data),
        key::NODES.to_owned(),
        key::LIVE.to_owned(),
        placement::layout::LAYOUT.to_owned(),
    ];
    keys.extend(pools.names.into_iter().flat_map(|pool| [key::pool(pool), key::pgs_of(pool)]));
    keys.extend(snapshot.map(|layer| layers::snapshot_key(image, layer)));
    keys
}

impl ClientCore {
    pub(crate) fn start_opening(
        &mut self,
        env: &mut dyn Env,
        name: &str,
        mode: OpenMode,
        token: Option<FencingToken>,
    ) -> AdminTicket {
        let ticket = self.admin_ticket();
        let deadline = env.now().plus_ms(self.options.admin_timeout_ms);
        let (name, pin) = Pin::split(name);
        let (name, snapshot_name) =
            name.split_once('@').map_or((name, None), |(image, snapshot)| (image, Some(snapshot.to_owned())));
        let name = name.to_owned();
        let key = key::image_name(&name);
        self.openings.push(Opening {
            ticket,
            is_private: false,
            name,
            mode,
            snapshot_name,
            snapshot: None,
            deadline,
            stage: Stage::Name,
            token,
            pin,
        });
        self.ask(env, ticket, key);
        ticket
    }

    /// Asks for one key on behalf of an opening.
    fn ask(&mut self, env: &mut dyn Env, ticket: AdminTicket, key: String) {
        // The exact key is the first of its prefix.
        let request = MetaRequest::Range { prefix: key, limit: 1 };
        match self.control.call(env, request, self.options.admin_timeout_ms) {
            Ok(call) => {
                self.requesters.insert(call, Requester::Opening(ticket));
            }
            Err(error) => self.end_opening(ticket, Err(error)),
        }
    }

    fn end_opening(&mut self, ticket: AdminTicket, result: Result<ImageHandle, AdminError>) {
        if let Some(place) = self.openings.iter().position(|opening| opening.ticket == ticket) {
            self.openings.swap_remove(place);
            self.admin_done.push_back(AdminDone::Opened { ticket, result });
        }
    }

    /// An answer to `ask`.
    pub(crate) fn opening_answered(
        &mut self,
        env: &mut dyn Env,
        ticket: AdminTicket,
        result: Result<MetaReply, AdminError>,
    ) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.end_opening(ticket, Err(error)),
        };
        match self.opening_step(env, ticket, &reply) {
            Ok(()) => self.finish_openings(env),
            Err(error) => self.end_opening(ticket, Err(error)),
        }
    }

    fn opening_step(
        &mut self,
        env: &mut dyn Env,
        ticket: AdminTicket,
        reply: &MetaReply,
    ) -> Result<(), AdminError> {
        let Some(opening) = self.openings.iter_mut().find(|opening| opening.ticket == ticket) else {
            return Ok(());
        };
        let name_key = key::image_name(&opening.name);
        match opening.stage {
            Stage::Name => {
                let item = exact(reply, &name_key).ok_or(AdminError::NotFound)?;
                let id = serde_json::from_str::<ImageId>(&item.value)
                    .map_err(|_| AdminError::Malformed { key: name_key })?;
                // Nodes check each request anyway. This is for a clear refusal.
                let key = if self.control.is_restricted && opening.mode != OpenMode::Maintenance {
                    opening.stage = Stage::Right(id);
                    format!("{ASK_IMAGE}{id}")
                } else {
                    opening.found(id)
                };
                self.ask(env, ticket, key);
            }
            Stage::Right(id) => {
                let item = exact(reply, &format!("{ASK_IMAGE}{id}"));
                let key = match item.and_then(|item| serde_json::from_str(&item.value).ok()) {
                    Some(MayOpen::NotItsParent) if opening.mode != OpenMode::Removal => {
                        return Err(self.control.denied(Denial::NoRightToParent));
                    }
                    Some(MayOpen::No) => return Err(self.control.denied(Denial::NoRight)),
                    Some(MayOpen::Read) if opening.mode.writes() && opening.snapshot_name.is_none() => {
                        return Err(self.control.denied(Denial::NoRight));
                    }
                    _ => opening.found(id),
                };
                self.ask(env, ticket, key);
            }
            Stage::SnapshotName(id) => {
                let key = layers::snapshot_name_key(id, opening.snapshot_name.as_deref().unwrap_or_default());
                let item = exact(reply, &key).ok_or(AdminError::NotFound)?;
                opening.snapshot = Some(item.value.parse().map_err(|_| AdminError::Malformed { key })?);
                if opening.mode.writes() {
                    return Err(AdminError::ReadOnly);
                }
                opening.stage = Stage::Image;
                self.ask(env, ticket, key::image(id));
            }
            Stage::Image => {
                let item = match reply {
                    MetaReply::Range { items, .. } => items.first(),
                    _ => None,
                };
                // Removed between the two questions.
                let item = item.ok_or(AdminError::NotFound)?;
                let image = serde_json::from_str::<Image>(&item.value)
                    .map_err(|_| AdminError::Malformed { key: item.key.clone() })?;
                opening.mode.admits_at(&image, opening.snapshot)?;
                let keys = keys_of(image.pools(), image.id, opening.snapshot);
                opening.stage = Stage::Subscribed { id: image.id, keys, revision: item.mod_revision };
                self.want_keys(env);
            }
            Stage::Subscribed { .. } => {}
        }
        Ok(())
    }

    /// Subscribes to what open images, images being opened and the watch need.
    pub(crate) fn want_keys(&mut self, env: &mut dyn Env) {
        let opening = self.openings.iter().filter_map(|opening| match &opening.stage {
            Stage::Subscribed { id, keys, .. } => Some((used(*id, opening.snapshot, opening.mode), keys)),
            _ => None,
        });
        let open = self.open_keys.values().map(|(id, keys)| (*id, keys)).chain(opening);
        let (mut images, mut keys) = (Vec::new(), Vec::new());
        for (id, more) in open {
            images.extend(id);
            keys.extend(more.iter().cloned());
        }
        keys.extend(self.io.proxy_keys());
        if keys.is_empty() {
            self.io.other_pools.clear();
        }
        keys.extend(self.io.other_pools.iter().flat_map(|pool| [key::pool(*pool), key::pgs_of(*pool)]));
        images.sort_unstable();
        images.dedup();
        self.control.set_images(images);
        if let Some(watch) = &self.watch {
            keys.extend(watch.prefixes.iter().cloned());
        }
        self.control.want(env, keys);
    }

    /// Completes openings whose keys the map now follows.
    pub(crate) fn finish_openings(&mut self, env: &mut dyn Env) {
        let mut at = 0;
        while let Some(opening) = self.openings.get(at) {
            let Stage::Subscribed { id, keys, revision } = &opening.stage else {
                at += 1;
                continue;
            };
            // A map that lags behind would show a generation that is over.
            if !self.control.covers(keys)
                || self.map.image_revision(*id).is_some_and(|shown| shown < *revision)
            {
                at += 1;
                continue;
            }
            let (id, keys) = (*id, keys.clone());
            let Opening { ticket, mode, deadline, snapshot, token, pin, is_private, .. } =
                self.openings.swap_remove(at);
            // Before the image is taken: it may be somebody else's.
            let now = Pin::new(self.cluster().unwrap_or_default(), id, snapshot, self.map.generation(id));
            let result = pin
                .map_or(Ok(()), |pin| pin.admits(now, snapshot.is_some()))
                .and(token.map_or(Ok(()), |token| token.admits(id, now, snapshot.is_some())))
                .and_then(|()| self.usable(id, snapshot, mode));
            let opened = result.as_ref().ok().map(|(handle, aim)| (*handle, *aim));
            if let Some((handle, aim)) = opened {
                self.open_keys.insert(handle, (used(id, snapshot, mode), keys));
                if is_private {
                    self.io.make_private(handle);
                }
                if self.may_detect_zeroes && mode.writes() {
                    self.ask_for_labels(env, id, handle);
                }
                if let Some(aim) = aim {
                    self.start_taking(env, ticket, (id, handle), aim, deadline, token);
                    continue;
                }
            } else {
                self.want_keys(env);
            }
            let result = result.map(|(handle, _)| handle);
            self.admin_done.push_back(AdminDone::Opened { ticket, result });
        }
    }

    /// Opens an image that the map follows; what it has to be taken for before it can be used, if anything.
    pub(crate) fn usable(
        &mut self,
        id: ImageId,
        snapshot: Option<Layer>,
        mode: OpenMode,
    ) -> Result<(ImageHandle, Option<HoldPurpose>), AdminError> {
        let image = self.map.image(id).ok_or(AdminError::NotFound)?;
        mode.admits_at(image, snapshot)?;
        if snapshot.is_some_and(|layer| self.map.snapshot(id, layer).is_none()) {
            return Err(AdminError::NotFound);
        }
        if let Some(missing) = image.pools().iter().find(|pool| self.map.pool(*pool).is_none()) {
            return Err(AdminError::Malformed { key: key::pool(missing) });
        }
        let aim = match mode {
            OpenMode::Exclusive => Some(HoldPurpose::Take),
            OpenMode::TakeOver => Some(HoldPurpose::TakeOver),
            OpenMode::ReadWrite | OpenMode::Import => self.aim_of_sharing(id)?,
            OpenMode::ReadOnly | OpenMode::Maintenance | OpenMode::Removal | OpenMode::Successor => None,
        };
        let handle = self.io.open(&self.map, id, snapshot, mode).ok_or(AdminError::TooManyImages)?;
        if mode == OpenMode::Successor {
            self.io.succeed(handle, self.map.hold(id).map(|(hold, _)| hold));
        }
        Ok((handle, aim))
    }

    /// Ends openings whose time is over.
    pub(crate) fn expire_openings(&mut self, env: &mut dyn Env, now: Mono) {
        let late: Vec<AdminTicket> =
            self.openings.iter().filter(|o| o.deadline <= now).map(|o| o.ticket).collect();
        for ticket in &late {
            let error = self.no_answer();
            self.end_opening(*ticket, Err(error));
        }
        if !late.is_empty() {
            // Nobody is to be taken for a user of an image that was never opened.
            self.want_keys(env);
        }
    }
}
