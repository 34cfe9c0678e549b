//! The one lease that keeps all holds of a client alive. Its number is the client's session.
//!
//! A disk's holder needs it only so that others leave the image alone: its hold number protects the data. The holder of a volume also
//! answers from its caches, so it must know until when nobody else can have taken the image.

use super::records::revive;
use crate::context::ClientContext;
use crate::control::{CallId, CallResult};
use crate::image::{OpenImage, OpenImages};
use crate::options::OpenMode;
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::ImageId;
use wire::control::{MetaReply, MetaRequest};

/// How long a silent holder counts as alive, in milliseconds.
const LEASE_MS: u64 = 6_000;
const RENEWALS_PER_LEASE: u64 = 3;
/// The timeout of a renewal. Two more are sent before the lease is over.
pub(super) const RENEWAL_TIMEOUT_MS: u64 = LEASE_MS / RENEWALS_PER_LEASE;
/// The lease of a client that holds a volume: how long its file system stands still after its death.
const VOLUME_LEASE_MS: u64 = 2_000;
/// The part of it that the holder relies on, as clocks may run apart.
const VOLUME_SURE_MS: u64 = VOLUME_LEASE_MS * 21 / 25;
const VOLUME_RENEWAL_MS: u64 = 300;

enum LeaseCall {
    Renewal {
        sent: Mono,
    },
    /// Writes an image's sign of life again.
    Revival,
    /// The same for a volume, which is then held for the term of the renewal that was sent at this time.
    VolumeRevival {
        id: ImageId,
        sent: Mono,
    },
}

#[derive(Default)]
pub(super) struct HoldLease {
    due: Mono,
    calls: BTreeMap<CallId, LeaseCall>,
}

fn ttl_ms(images: &OpenImages) -> u64 {
    let wants_volume = images.values().any(|image| image.is_volume && image.mode == OpenMode::Exclusive);
    if wants_volume { VOLUME_LEASE_MS } else { LEASE_MS }
}

/// A renewal that was sent at this time has been granted, and the volume has had no other holder.
fn extend_volume(images: &mut OpenImages, id: ImageId, sent: Mono) {
    for (_, image) in images.iter_mut().filter(|(_, image)| image.id == id) {
        image.held_until = image.held_until.max(sent.plus_ms(VOLUME_SURE_MS));
    }
}

/// Whether renewals have failed for long enough to look for another node.
pub(crate) fn is_volume_at_risk(images: &OpenImages, now: Mono) -> bool {
    images.values().any(|image| image.is_held_volume() && image.held_until < now.plus_ms(VOLUME_SURE_MS / 2))
}

impl HoldLease {
    /// The request that creates or renews the lease.
    pub(super) fn request(cx: &ClientContext) -> MetaRequest {
        MetaRequest::LeaseKeep { lease: cx.identity.session().0, ttl_ms: ttl_ms(&cx.io.images) }
    }

    pub(super) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    pub(super) fn renew_if_due(&mut self, env: &mut dyn Env, cx: &mut ClientContext, now: Mono) {
        if cx.io.images.grants().next().is_some() && now >= self.due {
            self.renew(env, cx, now);
        }
    }

    pub(super) fn renew(&mut self, env: &mut dyn Env, cx: &mut ClientContext, now: Mono) {
        let images = &cx.io.images;
        self.due = now.plus_ms(if images.holds_volume() {
            VOLUME_RENEWAL_MS
        } else {
            ttl_ms(images) / RENEWALS_PER_LEASE
        });

        let request = Self::request(cx);
        if let Ok(call) = cx.control.call(env, request, RENEWAL_TIMEOUT_MS) {
            self.calls.insert(call, LeaseCall::Renewal { sent: now });
        }
    }

    /// Takes the result of any call. If it was a renewal that has succeeded, returns when that was sent.
    pub(super) fn on_reply(
        &mut self,
        cx: &mut ClientContext,
        call: CallId,
        result: &CallResult,
    ) -> Option<Mono> {
        match (self.calls.remove(&call)?, result) {
            (LeaseCall::Renewal { sent }, Ok(_)) => return Some(sent),
            (LeaseCall::VolumeRevival { id, sent }, Ok(MetaReply::Applied { .. })) => {
                extend_volume(&mut cx.io.images, id, sent)
            }
            // What has failed is repeated with the next renewal.
            _ => {}
        }
        None
    }

    /// Writes the signs of life again that have gone because the lease had lapsed.
    pub(super) fn revive_holds(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        let lapsed: Vec<_> = cx.io.images.grants().filter(|(id, _)| !cx.map.is_holder_alive(*id)).collect();
        for (id, grant) in lapsed {
            if let Ok(call) = cx.call(env, revive(id, grant, cx.identity.session())) {
                self.calls.insert(call, LeaseCall::Revival);
            }
        }
    }

    /// Extends the holds of volumes after a renewal. If the lease may have lapsed before it, the store has to confirm each.
    pub(super) fn extend_volumes(&mut self, env: &mut dyn Env, cx: &mut ClientContext, sent: Mono) {
        let hold_of = |image: &OpenImage| Some((image.id, image.fence.own_grant()?, image.held_until));
        let volumes: Vec<_> =
            cx.io.images.values().filter(|image| image.is_volume).filter_map(hold_of).collect();
        for (id, grant, held_until) in volumes {
            if env.now() < held_until && cx.map.is_holder_alive(id) {
                extend_volume(&mut cx.io.images, id, sent);
            } else if let Ok(call) =
                cx.control.call(env, revive(id, grant, cx.identity.session()), VOLUME_SURE_MS)
            {
                self.calls.insert(call, LeaseCall::VolumeRevival { id, sent });
            }
        }
    }
}
