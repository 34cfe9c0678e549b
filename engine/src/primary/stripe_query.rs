//! Answers a `wire::stripe_query`, which spares a client the requests for the empty objects of a stripe.
//!
//! The client takes its discards or block queries of the vacant objects for done, at the instant of the answer. So an object is vacant
//! only if such a request would be answered at once, with success and without any effect. Nothing waits here: whatever is in doubt
//! is not vacant, and the client's own request for it then meets the wait or the refusal.

use super::layered::LayerRoute;
use super::{PgContext, Primary};
use crate::op::{Op, OpKind};
use crate::slab::Key;
use engine_store::SliceStore;
use placement::PG_STRIPE_OBJECTS;
use reactor::invariant::OrBug;
use wire::frame::FLAG_BACKGROUND;
use wire::layers::Referral;
use wire::stripe_query::encode_vacant;
use wire::{Layer, ObjectId, Status};

const _: () = assert!(PG_STRIPE_OBJECTS == u32::BITS as u64);

/// The mask of those objects in the stripe of `member` that meet a condition.
fn select_in_stripe(member: ObjectId, is_wanted: impl Fn(ObjectId) -> bool) -> u32 {
    let first = member.index - member.index % PG_STRIPE_OBJECTS;
    let wanted = (0..PG_STRIPE_OBJECTS).filter(|nth| is_wanted(ObjectId { index: first + nth, ..member }));
    wanted.fold(0, |mask, nth| mask | 1 << nth)
}

/// Refers to the parent for those of the vacant objects that it reaches.
fn referral_of(cx: &PgContext, query: &Op, vacant: u32) -> Option<Referral> {
    // What differs from a snapshot lies in the image's own layers.
    if query.header.since().is_some() {
        return None;
    }

    let layered = cx.shared.cluster_settings.layers.of(query.object().image)?;
    let inherited = vacant & select_in_stripe(query.object(), |object| layered.parent_at(object).is_some());

    // The query's own object may lie past the parent's end.
    let index = query.object().index - query.object().index % PG_STRIPE_OBJECTS;
    (inherited != 0).then(|| layered.referral(ObjectId { index, ..query.object() }, inherited))
}

impl Primary {
    #[cold]
    #[inline(never)]
    pub(super) fn answer_stripe_query(&mut self, cx: &mut PgContext, key: Key) {
        let Some(query) = cx.shared.ops.get(key).or_bug() else { return };
        if query.header.blocks != 0 || !matches!(query.kind, OpKind::Read | OpKind::Zero) {
            return self.conclude(cx, key, Status::Invalid);
        }

        let vacant = match cx.store_ref() {
            Some(store) if store.state().is_ok() && self.is_answered_at_once(cx, key, query) => {
                select_in_stripe(query.object(), |object| self.is_vacant(cx, store, object))
            }
            _ => 0,
        };
        let referral = referral_of(cx, query, vacant);

        let Some(query) = cx.shared.ops.get_mut(key).or_bug() else { return };
        query.version = encode_vacant(vacant);
        cx.shared.refer(key, referral);

        let status = if referral.is_some() { Status::Inherited } else { Status::Ok };
        self.answer_read(cx, key, status, None);
    }

    /// Whether nothing about the image, the client or the PG's record would delay or refuse the requests that a query stands for.
    fn is_answered_at_once(&self, cx: &PgContext, key: Key, query: &Op) -> bool {
        let header = &query.header;
        if !self.serves() || header.flags & FLAG_BACKGROUND != 0 {
            return false;
        }

        // Holes may be erased only once the record says so. The client's discards have that recorded.
        if query.kind == OpKind::Zero
            && (cx.shared.refusal(query).is_some() || Self::absentee_relying_on_holes(cx).is_some())
        {
            return false;
        }

        let settings = &cx.shared.cluster_settings;
        if settings.is_plain(header) {
            return !settings.images.was_removed(header.object.image);
        }

        let has_view = |snapshot| {
            settings
                .layers
                .of(header.object.image)
                .is_some_and(|layered| layered.view(Some(snapshot)).is_ok())
        };
        header.since().is_none_or(has_view)
            && self.route_of(cx, key).is_ok_and(|route| route != LayerRoute::Pause)
    }

    /// Whether no layer has an object here, nothing works on one, and no copy differs, so that no failover can bring one back.
    fn is_vacant(&self, cx: &PgContext, store: &SliceStore, object: ObjectId) -> bool {
        store.stack(object.in_layer(Layer::MAX)).next().is_none()
            && cx.entries_in_stack(object).next().is_none()
            && self.members.lacking(object).is_empty()
            && self.unequal_in_stack(object).next().is_none()
    }
}
