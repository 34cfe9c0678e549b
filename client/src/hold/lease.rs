//! The one lease that keeps all holds of a client alive. Its number is the client's session.
//!
//! A disk's holder needs it only so that others leave the image alone: its hold number protects the data. The holder of a volume also
//! answers from its caches, so it must know until when nobody else can have taken the image.

use super::records::revive;
use crate::context::ClientContext;
use crate::control::{CallId, CallResult};
use crate::image::{OpenImage, OpenImages};
use crate::options::OpenMode;
use reactor::session::{LeaseGrant, LeaseHolder, LeaseTerms, Renewal, RenewalTicket, usable_ms};
use reactor::{Env, Mono, OUTAGE_LOG};
use std::collections::BTreeMap;
use wire::control::{MetaReply, MetaRequest};
use wire::{ImageId, SessionId};

/// How long a silent holder counts as alive, in milliseconds.
pub(super) const LEASE_MS: u64 = 6_000;
const RENEWALS_PER_LEASE: u64 = 3;
/// The timeout of a renewal. Two more are sent before the lease is over.
pub(super) const RENEWAL_TIMEOUT_MS: u64 = LEASE_MS / RENEWALS_PER_LEASE;
/// The lease of a client that holds a volume: how long its file system stands still after its death.
const VOLUME_LEASE_MS: u64 = 2_000;
/// The part of it that the holder relies on, as clocks may run apart.
const VOLUME_SURE_MS: u64 = usable_ms(VOLUME_LEASE_MS);
const VOLUME_RENEWAL_MS: u64 = 300;

enum LeaseCall {
    Renewal(RenewalTicket),
    /// Writes an image's sign of life again.
    Revival,
    /// The same for a volume, which is then held until the end of this grant.
    VolumeRevival(ImageId, LeaseGrant),
}

pub(super) struct HoldLease {
    holder: LeaseHolder,
    calls: BTreeMap<CallId, LeaseCall>,
}

fn terms_for(images: &OpenImages) -> LeaseTerms {
    let wants_volume = images.values().any(|image| image.is_volume && image.mode == OpenMode::Exclusive);
    let ttl_ms = if wants_volume { VOLUME_LEASE_MS } else { LEASE_MS };
    let renew_ms = if images.holds_volume() { VOLUME_RENEWAL_MS } else { ttl_ms / RENEWALS_PER_LEASE };
    LeaseTerms { ttl_ms, renew_ms }
}

/// The volume's sign of life has been in the store since this grant.
fn extend_volume(images: &mut OpenImages, id: ImageId, grant: LeaseGrant) {
    let end = grant.limited_to(VOLUME_LEASE_MS).end();
    for (_, image) in images.iter_mut().filter(|(_, image)| image.id == id) {
        image.held_until = image.held_until.max(end);
    }
}

/// Whether renewals have failed for long enough to look for another node.
pub(crate) fn is_volume_at_risk(images: &OpenImages, now: Mono) -> bool {
    images.values().any(|image| image.is_held_volume() && image.held_until < now.plus_ms(VOLUME_SURE_MS / 2))
}

impl HoldLease {
    pub(super) fn new(session: SessionId) -> Self {
        let terms = LeaseTerms { ttl_ms: LEASE_MS, renew_ms: LEASE_MS / RENEWALS_PER_LEASE };
        Self { holder: LeaseHolder::new(session.0, terms), calls: BTreeMap::new() }
    }

    /// The request that creates or renews the lease, on the terms that the open images need.
    pub(super) fn prepare_request(&mut self, cx: &ClientContext) -> MetaRequest {
        self.holder.set_terms(terms_for(&cx.io.images));
        self.holder.request()
    }

    pub(super) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    pub(super) fn is_due(&self, now: Mono) -> bool {
        now >= self.holder.due()
    }

    pub(super) fn renew(&mut self, env: &mut dyn Env, cx: &mut ClientContext, now: Mono) {
        let request = self.prepare_request(cx);
        let ticket = self.holder.start_renewal(now);
        if let Ok(call) = cx.control.call(env, request, RENEWAL_TIMEOUT_MS) {
            self.calls.insert(call, LeaseCall::Renewal(ticket));
        }
    }

    /// Takes the result of any call, and returns the grant if that was a renewal. What has failed is repeated with the next one.
    pub(super) fn on_reply(
        &mut self,
        now: Mono,
        cx: &mut ClientContext,
        call: CallId,
        result: &CallResult,
    ) -> Option<LeaseGrant> {
        match (self.calls.remove(&call)?, result) {
            (LeaseCall::Renewal(ticket), Ok(reply)) => match self.holder.on_reply(now, ticket, reply) {
                Renewal::Extended(grant) => Some(grant),
                Renewal::Lapsed(grant) => {
                    // No volume is relied on until the store has confirmed it again.
                    for (_, image) in cx.io.images.iter_mut() {
                        image.held_until = image.held_until.min(now);
                    }
                    self.holder.resume(grant);
                    Some(grant)
                }
                Renewal::Failed => None,
            },
            (LeaseCall::VolumeRevival(id, grant), Ok(MetaReply::Applied { .. })) => {
                extend_volume(&mut cx.io.images, id, grant);
                None
            }
            _ => None,
        }
    }

    /// Writes the signs of life again that have gone because the lease had lapsed.
    pub(super) fn revive_holds(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        being_freed: &[ImageId],
    ) {
        let held = cx.io.images.grants().filter(|(id, _)| !being_freed.contains(id));
        let lapsed: Vec<_> = held.filter(|(id, _)| !cx.map.is_kept_alive_by_holder(*id)).collect();
        if !lapsed.is_empty() {
            tracing::info!(target: OUTAGE_LOG, images = lapsed.len(), "this client's lease had ended: it renews its holds");
        }

        for (id, grant) in lapsed {
            if let Ok(call) = cx.call(env, revive(id, grant, cx.identity.session())) {
                self.calls.insert(call, LeaseCall::Revival);
            }
        }
    }

    /// Extends the holds of volumes after a renewal. The store has to confirm one that is new, or may have lapsed.
    pub(super) fn extend_volumes(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        renewal: LeaseGrant,
        being_freed: &[ImageId],
    ) {
        let hold_of = |image: &OpenImage| Some((image.id, image.fence.own_grant()?, image.held_until));
        let volumes =
            cx.io.images.values().filter(|image| image.is_volume && !being_freed.contains(&image.id));
        let volumes: Vec<_> = volumes.filter_map(hold_of).collect();
        for (id, grant, held_until) in volumes {
            if env.now() < held_until && cx.map.is_holder_alive(id) {
                extend_volume(&mut cx.io.images, id, renewal);
            } else if let Ok(call) =
                cx.control.call(env, revive(id, grant, cx.identity.session()), VOLUME_SURE_MS)
            {
                self.calls.insert(call, LeaseCall::VolumeRevival(id, renewal));
            }
        }
    }
}
