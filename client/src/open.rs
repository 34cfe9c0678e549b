//! Opening an image: its name leads to its number, its number to its record, and that to the keys which the map has to follow.
//!
//! # Invariants
//!
//! - Each opening ends with exactly one `AdminDone::Opened`, from here or after its claim in `hold`.
//! - An opening has either one call in flight or a subscription.
//! - Pin and fencing token are checked before the image is claimed: it may be somebody else's.

use crate::context::ClientContext;
use crate::control::{CallId, CallResult, Control};
use crate::error::AdminError;
use crate::hold::{HoldClaim, HoldPurpose, Holds};
use crate::image::OpenImage;
use crate::op::{AdminDone, AdminTicket, ImageHandle};
use crate::options::OpenMode;
use crate::pin::{Pin, UserHistory};
use crate::subscriptions::{Subscriber, Subscription};
use crate::zeroes;
use placement::access::MayOpen;
use placement::{FromJson, Image, key, layers, tenants};
use reactor::invariant::{OrBug, impossible};
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::access::Denial;
use wire::control::{KeyValue, MetaReply, MetaRequest};
use wire::query::Query;
use wire::{ImageId, Layer, Revision};

/// What the caller wants to open.
pub(crate) struct OpenRequest<'a> {
    /// `IMAGE[@SNAPSHOT][/PIN]`.
    pub name: &'a str,
    pub mode: OpenMode,
    pub history: UserHistory,
    /// See `hold`.
    pub is_private: bool,
}

/// What an opening waits for, in order.
#[derive(Clone, Copy)]
enum OpenStage {
    /// The number that the name stands for.
    Name,
    /// What a restricted key may do with the image. Nodes check each request anyway: this is for a clear refusal.
    Rights(ImageId),
    /// The layer that the snapshot's name stands for.
    SnapshotName(ImageId),
    /// The image's record.
    Record(ImageId),
    /// The map, with the image's record of at least this revision.
    Map { id: ImageId, revision: Revision },
}

struct Opening {
    ticket: AdminTicket,
    image_name: String,
    snapshot_name: Option<String>,
    snapshot: Option<Layer>,
    pin: Option<Pin>,
    history: UserHistory,
    mode: OpenMode,
    is_private: bool,
    is_at_most_once: bool,
    obeys_suspension: bool,
    deadline: Mono,
    stage: OpenStage,
}

/// A new handle, and what it has to be claimed for before it can be used.
struct NewHandle {
    handle: ImageHandle,
    purpose: Option<HoldPurpose>,
}

fn parse<T>(item: Option<&KeyValue>, parser: impl Fn(&str) -> Option<T>) -> Result<T, AdminError> {
    let item = item.ok_or(AdminError::NotFound)?;
    parser(&item.value).ok_or_else(|| AdminError::Malformed { key: item.key.clone() })
}

impl Opening {
    /// The key that the present stage reads, if any.
    fn key(&self) -> Option<String> {
        match self.stage {
            OpenStage::Name => Some(key::image_name(&self.image_name)),
            OpenStage::Rights(id) => Some(Query::ImageRights.with(id)),
            OpenStage::SnapshotName(id) => {
                Some(layers::snapshot_name_key(id, self.snapshot_name.as_ref().or_bug()?))
            }
            OpenStage::Record(id) => Some(key::image(id)),
            OpenStage::Map { .. } => None,
        }
    }

    /// Takes the answer of the present stage, and goes to the next.
    fn advance(&mut self, cx: &mut ClientContext, reply: &MetaReply) -> Result<(), AdminError> {
        // A read by prefix may bring another key.
        let key = self.key();
        let item = match reply {
            MetaReply::Range { items, .. } => items.iter().find(|item| Some(&item.key) == key.as_ref()),
            _ => None,
        };

        match self.stage {
            OpenStage::Name => {
                let id = parse(item, |json| serde_json::from_str(json).ok())?;
                let needs_rights = cx.control.is_restricted() && self.mode != OpenMode::Maintenance;
                self.stage = if needs_rights { OpenStage::Rights(id) } else { self.stage_after_rights(id) };
            }
            OpenStage::Rights(id) => {
                self.check_rights(&cx.control, item)?;
                self.stage = self.stage_after_rights(id);
            }
            OpenStage::SnapshotName(id) => {
                self.snapshot = Some(parse(item, |layer| layer.parse().ok())?);
                if self.mode.writes() {
                    return Err(AdminError::ReadOnly);
                }
                self.stage = OpenStage::Record(id);
            }
            OpenStage::Record(_) => {
                // The image may have been removed since its name was read.
                let revision = item.ok_or(AdminError::NotFound)?.mod_revision;
                let image = parse(item, |json| Image::from_json(json).ok())?;
                self.mode.admits_at(&image, self.snapshot)?;

                let mut subscription =
                    Subscription::to_image(image.pools(), image.id, self.snapshot, self.mode);
                if self.obeys_suspension {
                    subscription.add(tenants::SUSPENDED);
                }
                cx.subscriptions.insert(Subscriber::Opening(self.ticket), subscription);
                self.stage = OpenStage::Map { id: image.id, revision };
            }
            OpenStage::Map { .. } => impossible(),
        }
        Ok(())
    }

    fn stage_after_rights(&self, id: ImageId) -> OpenStage {
        if self.snapshot_name.is_some() { OpenStage::SnapshotName(id) } else { OpenStage::Record(id) }
    }

    fn check_rights(&self, control: &Control, item: Option<&KeyValue>) -> Result<(), AdminError> {
        let denial = match item.and_then(|item| serde_json::from_str(&item.value).ok()) {
            Some(MayOpen::NotItsParent) if self.mode != OpenMode::Removal => Denial::NoRightToParent,
            Some(MayOpen::No) => Denial::NoRight,
            Some(MayOpen::Suspended) => Denial::Suspended,
            Some(MayOpen::Read) if self.mode.writes() && self.snapshot_name.is_none() => Denial::NoRight,
            _ => return Ok(()),
        };
        Err(control.denied(denial))
    }

    /// The image, once the map follows it. A map that lags behind would show a generation that is over.
    fn mapped_image(&self, cx: &ClientContext) -> Option<ImageId> {
        let OpenStage::Map { id, revision } = self.stage else { return None };
        let keys = cx.subscriptions.prefixes_of(Subscriber::Opening(self.ticket)).or_bug()?;
        let is_current =
            cx.control.covers(keys) && cx.map.image_revision(id).is_none_or(|shown| shown >= revision);
        is_current.then_some(id)
    }

    fn create_handle(
        &self,
        cx: &mut ClientContext,
        holds: &Holds,
        id: ImageId,
    ) -> Result<NewHandle, AdminError> {
        if self.obeys_suspension && cx.map.is_suspended(id) {
            return Err(cx.control.denied(Denial::Suspended));
        }

        let found = cx.pin(id, self.snapshot, cx.map.generation(id));
        let is_snapshot = self.snapshot.is_some();
        if let Some(pin) = self.pin {
            pin.admits(found, is_snapshot)?;
        }
        if let Some(token) = self.history.token() {
            token.admits(found, is_snapshot)?;
        }

        let mut image = OpenImage::new(&cx.map, id, self.snapshot, self.mode)?;
        image.is_private = self.is_private;
        image.is_restricted = cx.control.is_restricted();
        image.obeys_suspension = self.obeys_suspension;
        image.is_at_most_once = self.is_at_most_once && self.mode == OpenMode::ReadWrite && !image.is_volume;
        if self.mode == OpenMode::Successor {
            image.fence.become_successor(cx.map.hold(id).map(|(hold, _)| hold));
        }

        let purpose = holds.purpose_for(cx, id, self.mode)?;
        let handle = cx.io.images.insert(image)?;
        Ok(NewHandle { handle, purpose })
    }
}

/// Whom a call is for.
enum OpenCall {
    Stage(AdminTicket),
    /// See `zeroes`.
    Labels(ImageHandle),
}

/// The images that are being opened.
#[derive(Default)]
pub(crate) struct Openings {
    pending: Vec<Opening>,
    calls: BTreeMap<CallId, OpenCall>,
    reads_labels: bool,
    is_at_most_once: bool,
    obeys_suspensions: bool,
}

impl Openings {
    pub(crate) fn enable_zero_detection(&mut self) {
        self.reads_labels = true;
    }

    pub(crate) fn enable_at_most_once(&mut self) {
        self.is_at_most_once = true;
    }

    pub(crate) fn obey_suspensions(&mut self) {
        self.obeys_suspensions = true;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    pub(crate) fn start(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        request: &OpenRequest,
    ) -> AdminTicket {
        let ticket = cx.next_ticket();
        let (name, pin) = Pin::split(request.name);
        let of_snapshot = name.split_once('@');
        let image_name = of_snapshot.map_or(name, |(image, _)| image);

        self.pending.push(Opening {
            ticket,
            image_name: image_name.to_owned(),
            snapshot_name: of_snapshot.map(|(_, snapshot)| snapshot.to_owned()),
            snapshot: None,
            pin,
            history: request.history,
            mode: request.mode,
            is_private: request.is_private,
            is_at_most_once: self.is_at_most_once,
            obeys_suspension: self.obeys_suspensions,
            deadline: env.now().plus_ms(cx.options.admin_timeout_ms),
            stage: OpenStage::Name,
        });
        self.read_key(env, cx, ticket, key::image_name(image_name));
        ticket
    }

    fn read_key(&mut self, env: &mut dyn Env, cx: &mut ClientContext, ticket: AdminTicket, key: String) {
        // The exact key is the first of its prefix.
        match cx.call(env, MetaRequest::Range { prefix: key, limit: 1 }) {
            Ok(call) => {
                self.calls.insert(call, OpenCall::Stage(ticket));
            }
            Err(error) => self.fail(cx, ticket, error),
        }
    }

    /// Takes the result of any call, and ignores those of others. An opening may have timed out before its call, and a handle may have
    /// been closed before its labels came.
    pub(crate) fn on_reply(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        holds: &mut Holds,
        call: CallId,
        result: &CallResult,
    ) {
        match (self.calls.remove(&call), result) {
            (Some(OpenCall::Stage(ticket)), Err(error)) => self.fail(cx, ticket, error.clone()),
            (Some(OpenCall::Stage(ticket)), Ok(reply)) => match self.advance(env, cx, ticket, reply) {
                Ok(()) => self.follow_map(env, cx, holds),
                Err(error) => self.fail(cx, ticket, error),
            },
            (Some(OpenCall::Labels(handle)), _) => {
                if let Some(image) = cx.io.images.by_handle_mut(handle) {
                    image.detects_zeroes = result.as_ref().is_ok_and(zeroes::is_enabled_by);
                }
            }
            (None, _) => {}
        }
    }

    fn advance(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        ticket: AdminTicket,
        reply: &MetaReply,
    ) -> Result<(), AdminError> {
        let Some(opening) = self.pending.iter_mut().find(|opening| opening.ticket == ticket) else {
            return Ok(());
        };
        opening.advance(cx, reply)?;

        match opening.key() {
            Some(key) => self.read_key(env, cx, ticket, key),
            None => cx.publish_subscriptions(env),
        }
        Ok(())
    }

    /// Completes the openings whose images the map follows now.
    pub(crate) fn follow_map(&mut self, env: &mut dyn Env, cx: &mut ClientContext, holds: &mut Holds) {
        let mut at = 0;
        while let Some(opening) = self.pending.get(at) {
            if let Some(id) = opening.mapped_image(cx) {
                let opening = self.pending.swap_remove(at);
                self.complete(env, cx, holds, &opening, id);
            } else {
                at += 1;
            }
        }
    }

    fn complete(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        holds: &mut Holds,
        opening: &Opening,
        id: ImageId,
    ) {
        let Opening { ticket, deadline, .. } = *opening;
        let subscription = cx.subscriptions.remove(Subscriber::Opening(ticket));
        let NewHandle { handle, purpose } = match opening.create_handle(cx, holds, id) {
            Ok(created) => created,
            Err(error) => {
                cx.publish_subscriptions(env);
                return cx.report(AdminDone::Opened { ticket, result: Err(error) });
            }
        };
        if let Some(subscription) = subscription.or_bug() {
            cx.subscriptions.insert(Subscriber::Image(handle), subscription);
        }

        if self.reads_labels
            && opening.mode.writes()
            && let Ok(call) = cx.call(env, zeroes::labels_request(id))
        {
            self.calls.insert(call, OpenCall::Labels(handle));
        }

        if let Some(purpose) = purpose {
            let unbroken_since = opening.history.token().and_then(|token| token.first_hold());
            let former_boot = opening.history.token().and_then(|token| token.boot);
            let is_new_user = opening.history == UserHistory::New;
            holds.acquire(
                env,
                cx,
                HoldClaim { ticket, id, handle, purpose, deadline, unbroken_since, former_boot, is_new_user },
            );
        } else {
            cx.report(AdminDone::Opened { ticket, result: Ok(handle) });
        }
    }

    /// Ends an opening with an error, unless it has ended already.
    fn fail(&mut self, cx: &mut ClientContext, ticket: AdminTicket, error: AdminError) {
        if let Some(at) = self.pending.iter().position(|opening| opening.ticket == ticket) {
            self.pending.swap_remove(at);
            cx.subscriptions.remove(Subscriber::Opening(ticket));
            cx.report(AdminDone::Opened { ticket, result: Err(error) });
        }
    }

    /// Ends the openings whose time is over.
    pub(crate) fn expire(&mut self, env: &mut dyn Env, cx: &mut ClientContext, now: Mono) {
        let expired = self.pending.iter().filter(|opening| opening.deadline <= now);
        let expired: Vec<AdminTicket> = expired.map(|opening| opening.ticket).collect();
        if expired.is_empty() {
            return;
        }

        for ticket in expired {
            let error = cx.control.timeout_error();
            self.fail(cx, ticket, error);
        }
        // This client must not count as a user of an image that it has never opened.
        cx.publish_subscriptions(env);
    }
}
